SELECT pg_catalog.set_config('search_path', '', false);
CREATE FUNCTION public.clusterkit_add(attempt bytea, keys bytea[], turns bytea[], requests bytea[], ttls double precision[], totals double precision[], amounts double precision[], ends double precision[]) RETURNS bytea[]
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET lock_timeout TO '2s'
    AS $$
DECLARE
    locked_at float8;
    answers bytea[] := array_fill(NULL::bytea, ARRAY[cardinality(keys)]);
    new_keys bytea[]; new_values bytea[]; ids bytea[]; expiries float8[];
    known bytea; former bytea; expiry float8; is_busy boolean;
    tag integer; bits bigint; exponent integer; whole bigint; number float8; amount float8;
BEGIN
    -- Both locks last until the commit. They do not block readers, pg_dump or maintenance.
    LOCK TABLE clusterkit_meta IN ROW SHARE MODE;
    PERFORM pg_advisory_xact_lock(x'636b6462'::integer, 'clusterkit_meta'::regclass::oid::integer);
    locked_at := date_part('epoch', clock_timestamp());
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
            WHEN abs(whole::float8) < CASE WHEN totals[n] IS NULL THEN 4503599627370496 ELSE 4611686018427387904 END THEN whole::float8
            WHEN tag = 203 AND bits = 0 THEN 0
            WHEN tag = 203 AND exponent BETWEEN 100 AND 1900 THEN
                sign(bits) * ((bits & 4503599627370495) + 4503599627370496)::float8 * power(2::float8, exponent - 1075)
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
CREATE FUNCTION public.clusterkit_commit(attempt bytea, valid_until double precision, guard_keys bytea[], guard_versions bytea[], new_keys bytea[], new_values bytea[], requests bytea[], expiries double precision[], are_expired boolean[], are_kept boolean[], deleted_keys bytea[]) RETURNS boolean
    LANGUAGE plpgsql
    SET enable_seqscan TO 'off'
    SET enable_hashjoin TO 'off'
    SET enable_mergejoin TO 'off'
    SET jit TO 'off'
    SET plan_cache_mode TO 'force_generic_plan'
    SET lock_timeout TO '2s'
    AS $$
DECLARE
    newest bigint;
    locked_at float8;
BEGIN
    -- Both locks last until the commit. They do not block readers, pg_dump or maintenance.
    LOCK TABLE clusterkit_meta IN ROW SHARE MODE;
    PERFORM pg_advisory_xact_lock(x'636b6462'::integer, 'clusterkit_meta'::regclass::oid::integer);
    locked_at := date_part('epoch', clock_timestamp());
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
CREATE TABLE public.clusterkit_change (
    stamp bigint NOT NULL,
    written double precision NOT NULL,
    key bytea NOT NULL,
    request bytea NOT NULL,
    expired boolean NOT NULL,
    value bytea
);
CREATE TABLE public.clusterkit_entry (
    key bytea NOT NULL,
    version bytea NOT NULL,
    expires double precision,
    value bytea NOT NULL
)
WITH (fillfactor='85');
CREATE TABLE public.clusterkit_meta (
    schema_version integer NOT NULL,
    id text NOT NULL
);
CREATE TABLE public.clusterkit_request (
    stamp bigint NOT NULL,
    id bytea NOT NULL
);
INSERT INTO public.clusterkit_change VALUES (1, 1798512325.495903, '\x636f756e7465727300766973697473', '\xe71d6726d22c3131000000000001', false, '\xd300000000000000c8');
INSERT INTO public.clusterkit_change VALUES (2, 1798512325.498983, '\x636f756e7465727300766973697473', '\xe71d6726d22c3131000000000003d300000000000000c8', false, '\xd3000000000000012c');
INSERT INTO public.clusterkit_change VALUES (3, 1798512325.50035, '\x636f756e74657273007368617265', '\xe71d6726d22c3131000000000005', false, '\xcb3fd0000000000000');
INSERT INTO public.clusterkit_change VALUES (4, 1798512325.501284, '\x636f756e74657273006c61726765', '\xe71d6726d22c3131000000000007', false, '\xcf8000000000000000');
INSERT INTO public.clusterkit_change VALUES (5, 1798512325.504147, '\x636f756e74657273006c61726765', '\xe71d6726d22c313100000000000b', false, '\xcf8000000000000001');
INSERT INTO public.clusterkit_entry VALUES ('\x00007573686f7000', '\x', NULL, '\x');
INSERT INTO public.clusterkit_entry VALUES ('\x636f756e7465727300766973697473', '\xe71d6726d22c3131000000000003d300000000000000c8', NULL, '\xd3000000000000012c');
INSERT INTO public.clusterkit_entry VALUES ('\x636f756e74657273007368617265', '\xe71d6726d22c3131000000000005', NULL, '\xcb3fd0000000000000');
INSERT INTO public.clusterkit_entry VALUES ('\x636f756e74657273006c61726765', '\xe71d6726d22c313100000000000b', NULL, '\xcf8000000000000001');
INSERT INTO public.clusterkit_meta VALUES (1, '13eef2b8-b5d9-4492-ab92-0d14c8d43c39');
INSERT INTO public.clusterkit_request VALUES (1, '\xe71d6726d22c3131000000000001');
INSERT INTO public.clusterkit_request VALUES (2, '\xe71d6726d22c3131000000000003d300000000000000c8');
INSERT INTO public.clusterkit_request VALUES (3, '\xe71d6726d22c3131000000000005');
INSERT INTO public.clusterkit_request VALUES (4, '\xe71d6726d22c3131000000000007');
INSERT INTO public.clusterkit_request VALUES (5, '\xe71d6726d22c313100000000000b');
ALTER TABLE ONLY public.clusterkit_change
    ADD CONSTRAINT clusterkit_change_pkey PRIMARY KEY (stamp);
ALTER TABLE ONLY public.clusterkit_entry
    ADD CONSTRAINT clusterkit_entry_pkey PRIMARY KEY (key);
ALTER TABLE ONLY public.clusterkit_meta
    ADD CONSTRAINT clusterkit_meta_pkey PRIMARY KEY (schema_version);
ALTER TABLE ONLY public.clusterkit_request
    ADD CONSTRAINT clusterkit_request_id_key UNIQUE (id);
ALTER TABLE ONLY public.clusterkit_request
    ADD CONSTRAINT clusterkit_request_pkey PRIMARY KEY (stamp);
CREATE INDEX clusterkit_entry_expires ON public.clusterkit_entry USING btree (expires) WHERE (expires IS NOT NULL);
