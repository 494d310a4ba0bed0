"""The functions through which PostgreSQL commits, and the statements that call them.

Commits take turns under an advisory lock, which ``ANALYZE``, ``VACUUM`` and ``REINDEX CONCURRENTLY`` do not conflict
with. All members call the function ``clusterkit_commit``, so replacing it changes their lock too. A database may still
have an outdated version of it, which locks ``clusterkit_meta`` exclusively. A weak lock on that table keeps the
outdated and the current version apart while the function is being replaced.
"""

# The statements are made of constants. Keys and values are always parameters.
# ruff: noqa: S608

FUNCTION_NAMES = ("clusterkit_commit", "clusterkit_add")
FORMER_LOCK = "IN EXCLUSIVE MODE"
"""Only the source of a former ``clusterkit_commit`` contains this."""

SETTINGS = """LANGUAGE plpgsql
-- The plans are kept, and must not depend on how small the tables were when they were made.
SET enable_seqscan = off SET enable_hashjoin = off SET enable_mergejoin = off SET jit = off
SET plan_cache_mode = force_generic_plan
-- Otherwise the statements of callers that have given up would pile up behind a foreign lock.
SET lock_timeout = '2s'"""
WRITE_LOCK = "x'636b6462'::integer, 'clusterkit_meta'::regclass::oid::integer"
"""The arguments that name the advisory lock."""
_LOCK = f"""-- Both locks last until the commit. They do not block readers, pg_dump or maintenance.
    LOCK TABLE clusterkit_meta IN ROW SHARE MODE;
    PERFORM pg_advisory_xact_lock({WRITE_LOCK});
    locked_at := date_part('epoch', clock_timestamp());"""

_COMMIT_DEFINITION = f"""clusterkit_commit(
    attempt bytea, valid_until float8, guard_keys bytea[], guard_versions bytea[],
    new_keys bytea[], new_values bytea[], requests bytea[], expiries float8[], are_expired boolean[],
    are_kept boolean[], deleted_keys bytea[]
) RETURNS boolean {SETTINGS} AS $$
DECLARE
    newest bigint;
    locked_at float8;
BEGIN
    {_LOCK}
    IF cardinality(guard_keys) > 0 THEN
        IF locked_at >= valid_until OR EXISTS (SELECT FROM clusterkit_request WHERE id = attempt) OR EXISTS (
            SELECT FROM unnest(guard_keys, guard_versions) AS guard (key, version)
            WHERE guard.version IS DISTINCT FROM (
                SELECT CASE guard.version WHEN '' THEN guard.version ELSE entry.version END
                FROM clusterkit_entry AS entry WHERE entry.key = guard.key
            )
        ) THEN
            RETURN false;
        END IF;
    END IF;
    newest := coalesce((SELECT stamp FROM clusterkit_change ORDER BY stamp DESC LIMIT 1), 0);
    -- A request that was applied before violates the unique index, which rolls everything back.
    INSERT INTO clusterkit_request SELECT newest + generate_subscripts(requests, 1), unnest(requests);
    INSERT INTO clusterkit_change SELECT newest + generate_subscripts(requests, 1), locked_at,
        unnest(new_keys), unnest(requests), unnest(are_expired), unnest(new_values);
    INSERT INTO clusterkit_entry SELECT key, request, expires, value FROM (
        SELECT unnest(new_keys), unnest(requests), unnest(expiries), unnest(new_values), unnest(are_kept)
    ) AS batch (key, request, expires, value, is_kept) WHERE is_kept
    ON CONFLICT (key) DO UPDATE SET version = excluded.version, expires = excluded.expires, value = excluded.value;
    IF cardinality(deleted_keys) > 0 THEN
        DELETE FROM clusterkit_entry WHERE key = ANY(deleted_keys);
    END IF;
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
    RETURN true;
END $$;
"""

# See `services.store.sql.additions`. It leaves a value alone unless it is certain to get the same result as Python.
# The numbers are in msgpack: https://github.com/msgpack/msgpack/blob/master/spec.md
_ADD_DEFINITION = f"""clusterkit_add(
    attempt bytea, keys bytea[], turns bytea[], requests bytea[], ttls float8[], totals float8[],
    amounts float8[], ends float8[]
) RETURNS bytea[] {SETTINGS} AS $$
DECLARE
    locked_at float8;
    answers bytea[] := array_fill(NULL::bytea, ARRAY[cardinality(keys)]);
    new_keys bytea[]; new_values bytea[]; ids bytea[]; expiries float8[];
    known bytea; former bytea; expiry float8; is_busy boolean;
    tag integer; bits bigint; exponent integer; whole bigint; number float8; amount float8;
BEGIN
    {_LOCK}
    IF EXISTS (SELECT FROM clusterkit_request WHERE id = attempt) THEN
        RETURN answers;
    END IF;
    FOR n IN 1 .. cardinality(keys) LOOP
        SELECT id INTO known FROM clusterkit_request WHERE id >= requests[n] AND id < requests[n] || decode('ffff', 'hex')
        ORDER BY id LIMIT 1;
        SELECT expires > locked_at INTO is_busy FROM clusterkit_entry WHERE key = turns[n];
        answers[n] := coalesce(known, CASE WHEN is_busy THEN ''::bytea END);
        CONTINUE WHEN answers[n] IS NOT NULL;

        SELECT substr(value, 1, 10), expires INTO former, expiry FROM clusterkit_entry WHERE key = keys[n];
        IF NOT FOUND OR expiry <= locked_at THEN
            former := '';
            expiry := locked_at + ttls[n];
        END IF;
        CONTINUE WHEN length(former) > 9;
        tag := get_byte(former || decode('00', 'hex'), 0);
        bits := ('x' || lpad(encode(substr(former, 2), 'hex'), 16, '0'))::bit(64)::bigint;
        exponent := (bits >> 52) & 2047;
        whole := CASE
            WHEN tag < 128 THEN tag
            WHEN tag >= 224 THEN tag - 256
            WHEN tag BETWEEN 204 AND 207 AND bits >= 0 THEN bits
            WHEN tag BETWEEN 208 AND 211 THEN (bits << (72 - 8 * length(former))) >> (72 - 8 * length(former))
        END;
        number := CASE
            WHEN abs(whole::float8) < CASE WHEN totals[n] IS NULL THEN {1 << 52} ELSE {1 << 62} END THEN whole::float8
            WHEN tag = 203 AND bits = 0 THEN 0
            WHEN tag = 203 AND exponent BETWEEN 100 AND 1900 THEN
                sign(bits) * ((bits & {(1 << 52) - 1}) + {1 << 52})::float8 * power(2::float8, exponent - 1075)
        END;
        CONTINUE WHEN number IS NULL;

        whole := whole + totals[n]::bigint;
        IF whole IS NULL THEN
            FOREACH amount IN ARRAY amounts[coalesce(ends[n - 1], 0)::integer + 1 : ends[n]::integer] LOOP
                number := number + amount;
            END LOOP;
        END IF;
        answers[n] := requests[n] || former;
        new_keys := array_append(new_keys, keys[n]);
        ids := array_append(ids, answers[n]);
        expiries := array_append(expiries, expiry);
        new_values := array_append(new_values, CASE
            WHEN whole IS NULL THEN decode('cb', 'hex') || float8send(number)
            WHEN whole BETWEEN -32 AND 127 THEN substr(int8send(whole), 8)
            ELSE decode('d3', 'hex') || int8send(whole)
        END);
    END LOOP;
    IF ids IS NOT NULL THEN
        PERFORM clusterkit_commit(
            attempt, NULL, NULL, NULL, new_keys, new_values, ids, expiries,
            array_fill(false, ARRAY[cardinality(ids)]), array_fill(true, ARRAY[cardinality(ids)]), NULL
        );
    END IF;
    RETURN answers;
END $$;
"""


COMMIT = "SELECT clusterkit_commit($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11)"

ADD = "SELECT clusterkit_add($1, $2, $3, $4, $5, $6, $7, $8)"

# The arguments are those of `COMMIT`, but $2 has the keys to read if the commit is refused. Then it answers as
# `clusterkit.services.store.sql.dialect.LOAD` does, and otherwise with no row. "+ 0" keeps `min` from using the index
# of expiry times.
COMMIT_ASSUMED = """
    WITH attempt (is_committed) AS MATERIALIZED (SELECT clusterkit_commit(
        $1, coalesce((SELECT min(expires + 0) FROM clusterkit_entry WHERE key = ANY($3)), 'infinity'), $3, $4, $5, $6, $7,
        ARRAY(
            SELECT CASE ttl WHEN 'infinity' THEN (SELECT expires FROM clusterkit_entry WHERE key = change.key) ELSE NOW + ttl END
            FROM unnest($5::bytea[], $8::float8[]) WITH ORDINALITY AS change (key, ttl, place) ORDER BY place
        ), $9, $10, $11
    ))
    SELECT * FROM (
        SELECT key, value, version, expires FROM clusterkit_entry WHERE key = ANY($2)
        UNION ALL SELECT NULL, NULL, id, NULL FROM clusterkit_request WHERE id = ANY($7)
        UNION ALL SELECT NULL, NULL, NULL, NOW
    ) AS loaded WHERE NOT (SELECT is_committed FROM attempt)"""


def create_functions(prefix: str = "") -> str:
    """Return the statements that create or replace both functions. ``prefix`` is a quoted schema and a dot."""
    return "".join(f"\nCREATE OR REPLACE FUNCTION {prefix}{text}" for text in (_COMMIT_DEFINITION, _ADD_DEFINITION))
