"""The routines through which the commits of different processes share a sync in PostgreSQL.

The write lock of `clusterkit.services.store.sql.postgres.functions` lasts until a commit is durable, so only one
transaction at a time can use a sync. Therefore a writer that would have to wait leaves its plan in the unlogged table
``clusterkit_waiting``, and is a *follower*. The next writer to get the lock is the *leader*: it applies the waiting
plans in its own transaction, and stores their answers. All of this is one call of the procedure ``clusterkit_share``.

Rules:

- A writer that finds the lock free commits as if the table did not exist. The next two take a *seat*, which is an
  advisory lock, and wait to lead without leaving their plans. So two writers, who could share nothing, pay little.
- A seated writer also holds the *bell* of its seat. Followers wait for the bells in shared mode, so a commit wakes them
  all, and neither the next leader nor the next writer in that seat has to wait until they have run.
- An answer becomes visible with the leader's commit, which has been synced by then. That commit may have stopped
  waiting for a synchronous standby. So where there is one, each follower ends with a commit of its own, without the
  write lock.
- A plan is applied only while its statement holds the plan's *ticket*, another advisory lock. So the plan of a
  statement that has ended is never applied after a later commit. `REMOVE_ABANDONED` deletes it. Leaders test a ticket
  in shared mode: a commit releases its locks one by one, so the next leader may still find the ticket with the last.
- A follower says that its plan was not applied only after it has deleted the plan. While it holds the ticket, it
  catches all errors that it can. The caller must doubt only a cancellation and a failure of the server.
- A plan that fails is rolled back alone. Its writer repeats it without sharing, and so gets the error itself.
- Plans are shared only among sessions with the same tables, role and ``synchronous_commit``.
- The durable commit is the one that ends the statement. Unlike one in a procedure, it has no ``statement_timeout``.

If a leader is cancelled or killed before its commit, its answers are rolled back with the changes, and a follower
leads. If its wait for a standby is cancelled, its node sees the server's warning, and takes the outcome as unknown. So
does a follower that times out while a leader has locked its row. A node whose follower has lost its connection records
the attempt's id before it writes again, and leaders skip the plans with recorded ids. After a crash or a failover the
table is empty, and nodes repeat their writes, whose request ids show which were applied.

For 20 ms after it has found the lock free, a node calls the functions directly, which is cheaper. A leader calls the
same functions under the same lock, so such nodes can run alongside it.
"""

from clusterkit.services.store.sql.postgres.functions import SETTINGS, WRITE_LOCK
from clusterkit.services.store.sql.postgres.parts import Part

# The statements are made of constants and quoted names. Keys and values are always parameters.
# ruff: noqa: S608

# The outcomes of `clusterkit_share`:
DONE = "done"  # the plan has been decided, and has an answer
FREE = "free"  # the same, and the write lock was free
ALONE = "alone"  # it was not applied and never will be, so its writer commits it without sharing
UNKNOWN = "unknown"  # it may have been applied

MAX_SHARED = 256 << 10
"""The bytes of a plan's values, or of an answer, beyond which copying them takes longer than a sync."""
_MAX_PLANS = 60  # of one transaction; beyond 64 subtransactions, PostgreSQL slows all readers down
_EARLIER = 0.1  # seconds before its own start from which a leader looks for plans; older ones soon lead themselves
_ABANDONED = 30.0  # seconds; a follower's lock timeouts end much sooner

_TABLE = "clusterkit_waiting"
_FUNCTIONS = ("clusterkit_assume", "clusterkit_lead", "clusterkit_follow")
_PROCEDURE = "clusterkit_share"

# The arguments of `clusterkit_commit`, then those that only other kinds of plan have.
_COMMIT_FIELDS = """attempt bytea, valid_until float8, guard_keys bytea[], guard_versions bytea[],
    new_keys bytea[], new_values bytea[], requests bytea[], expiries float8[], are_expired boolean[],
    are_kept boolean[], deleted_keys bytea[]"""
_FIELDS = f"""kind text, {_COMMIT_FIELDS},
    read_keys bytea[], totals float8[], amounts float8[], ends float8[]"""

_START = "date_part('epoch', statement_timestamp())"
_TERMS = "concat_ws(' ', 'clusterkit_meta'::regclass::oid, current_setting('synchronous_commit'), current_user)"
_SEAT = "x'636b7330'::integer + {}, 'clusterkit_meta'::regclass::oid::integer"
_BELL = "x'636b6230'::integer + {}, 'clusterkit_meta'::regclass::oid::integer"
_TAKE_SEAT = f"""seat := CASE
    WHEN pg_try_advisory_xact_lock({_SEAT.format(1)}) THEN 1
    WHEN pg_try_advisory_xact_lock({_SEAT.format(2)}) THEN 2
END;
IF seat IS NOT NULL THEN
    PERFORM pg_advisory_xact_lock({_BELL.format("seat")});
END IF;"""
_TICKET = "x'636b7469'::integer, {}::bit(32)::integer"
_OWN_ROW = "since = started AND ticket = own_ticket"
_IS_WAITING = f"EXISTS (SELECT FROM {_TABLE} WHERE {_OWN_ROW} AND outcome IS NULL)"
_DURABLE = "current_setting('synchronous_commit') <> 'local' AND current_setting('synchronous_standby_names') <> ''"


def _names(fields: str, prefix: str = "") -> list[str]:
    return [prefix + field.split()[0] for field in fields.split(",")]


def _apply(plan: str, start: str) -> str:
    """Return the statement that applies a plan and sets ``answers``. ``plan`` is the prefix of its fields."""
    attempt, _, *changes = _names(_COMMIT_FIELDS, plan)
    return f"""IF {plan}kind = 'commit' THEN
        answers := CASE WHEN clusterkit_commit(
            {attempt}, {plan}valid_until, {", ".join(changes[:4])},
            {", ".join(changes[4:])}
        ) THEN '{{}}'::bytea[] END;
    ELSIF {plan}kind = 'assume' THEN
        answers := clusterkit_assume(
            {attempt}, {start}, {", ".join(changes[:4])},
            {", ".join(changes[4:])}, {plan}read_keys
        );
    ELSE
        answers := clusterkit_add(
            {attempt}, {plan}new_keys, {plan}guard_keys, {plan}requests, {plan}expiries,
            {plan}totals, {plan}amounts, {plan}ends
        );
    END IF;"""


def _indent(statement: str, levels: int) -> str:
    return statement.replace("\n", "\n" + "    " * levels)


# The time comes first in the key, so that no statement visits the old rows that a long transaction keeps alive.
_TABLE_DEFINITION = f"""{_TABLE} (
    since float8, ticket bigint, terms text, outcome text, answers bytea[],
    {_FIELDS},
    PRIMARY KEY (since, ticket)
) WITH (toast_tuple_target = 8160, vacuum_truncate = false);
"""

# It does what `COMMIT_ASSUMED` does for a statement that began at `started`. A refusal has four bytea for each row.
_ASSUME_DEFINITION = f"""clusterkit_assume(
    {_COMMIT_FIELDS.replace("valid_until", "started")}, read_keys bytea[]
) RETURNS bytea[] {SETTINGS} AS $$
DECLARE
    valid_until float8;
BEGIN
    SELECT coalesce((SELECT min(expires + 0) FROM clusterkit_entry WHERE key = ANY(guard_keys)), 'infinity'), ARRAY(
        SELECT CASE ttl
            WHEN 'infinity' THEN (SELECT expires FROM clusterkit_entry WHERE key = change.key) ELSE started + ttl
        END FROM unnest(new_keys, expiries) WITH ORDINALITY AS change (key, ttl, place) ORDER BY place
    ) INTO valid_until, expiries;
    IF clusterkit_commit(
        attempt, valid_until, guard_keys, guard_versions, new_keys, new_values, requests, expiries, are_expired,
        are_kept, deleted_keys
    ) THEN
        RETURN '{{}}';
    END IF;
    RETURN ARRAY(
        SELECT ARRAY[key, value, version, float8send(expires)] FROM clusterkit_entry WHERE key = ANY(read_keys)
        UNION ALL SELECT ARRAY[NULL, NULL, id, NULL] FROM clusterkit_request WHERE id = ANY(requests)
        UNION ALL SELECT ARRAY[NULL, NULL, NULL, float8send(date_part('epoch', clock_timestamp()))]
    );
END $$;
"""

# The caller has the write lock. `own_ticket` belongs to its own plan, if it has left one.
_LEAD_DEFINITION = f"""clusterkit_lead(own_terms text, own_ticket bigint) RETURNS void {SETTINGS} AS $$
#variable_conflict use_variable
DECLARE
    earliest float8 := {_START} - {_EARLIER};
    plan record;
    answers bytea[];
    outcome text;
    applied integer := 0;
    has_timed_out boolean := false;
BEGIN
    -- A row is locked before its ticket is checked, so that a follower cannot delete a plan that is being applied.
    FOR plan IN
        SELECT * FROM {_TABLE} AS waiting
        WHERE waiting.since >= earliest AND waiting.outcome IS NULL AND waiting.terms = own_terms
            -- Its writer has not given it up. EXISTS would be a join, which can be planned as a full scan.
            AND (SELECT true FROM clusterkit_request WHERE id = waiting.attempt) IS NULL
        ORDER BY waiting.since FOR UPDATE OF waiting SKIP LOCKED
    LOOP
        IF plan.ticket IS DISTINCT FROM own_ticket THEN
            CONTINUE WHEN applied >= {_MAX_PLANS}
                OR pg_try_advisory_xact_lock_shared({_TICKET.format("plan.ticket")});
        END IF;
        IF applied = 0 THEN
            SET CONSTRAINTS ALL IMMEDIATE;  -- or a deferred trigger would refuse all plans for one
        END IF;
        applied := applied + 1;
        BEGIN
            {_indent(_apply("plan.", "plan.since"), 2)}
            outcome := '{DONE}';
            IF plan.kind = 'assume' AND pg_column_size(answers) > {MAX_SHARED} THEN  -- it was refused
                outcome := '{ALONE}';
                answers := NULL;
            END IF;
        EXCEPTION WHEN OTHERS OR assert_failure THEN
            has_timed_out := SQLSTATE = '55P03';
            outcome := '{ALONE}';
            answers := NULL;
        END;
        UPDATE {_TABLE} AS waiting SET outcome = outcome, answers = answers
        WHERE waiting.since = plan.since AND waiting.ticket = plan.ticket;
        EXIT WHEN has_timed_out;  -- at a foreign lock, for which each further plan might wait as long
    END LOOP;
END $$;
"""

# A block that ends with an error releases its locks, which is the only way to do that before the commit.
_FOLLOW_DEFINITION = f"""clusterkit_follow(
    own_terms text, own_ticket bigint, OUT own_outcome text, OUT own_answers bytea[]
) {SETTINGS} AS $$
DECLARE
    started float8 := {_START};
    is_waiting boolean := true;
    seat integer;
    own_requests bytea[];
BEGIN
    BEGIN
        PERFORM pg_advisory_xact_lock({_TICKET.format("own_ticket")});
        FOR bell IN 1 .. 2 LOOP
            BEGIN
                PERFORM pg_advisory_xact_lock_shared({_BELL.format("bell")});
                RAISE SQLSTATE 'CK000';
            EXCEPTION WHEN SQLSTATE 'CK000' THEN
                is_waiting := {_IS_WAITING};
            END;
            EXIT WHEN NOT is_waiting;
        END LOOP;
        IF is_waiting THEN
            {_indent(_TAKE_SEAT, 3)}
            PERFORM pg_advisory_xact_lock({WRITE_LOCK});
            IF NOT {_IS_WAITING} THEN
                RAISE SQLSTATE 'CK000';
            END IF;
            PERFORM clusterkit_lead(own_terms, own_ticket);
        END IF;
    EXCEPTION WHEN OTHERS OR query_canceled THEN
        NULL;  -- the row says what has become of the plan
    END;
    BEGIN
        IF is_waiting THEN  -- if the row is locked, a leader has the plan and has not committed yet
            PERFORM FROM {_TABLE} WHERE {_OWN_ROW} FOR UPDATE NOWAIT;
        END IF;
        DELETE FROM {_TABLE} WHERE {_OWN_ROW} RETURNING coalesce(outcome, '{ALONE}'), answers, requests[1:1]
        INTO STRICT own_outcome, own_answers, own_requests;
        IF own_outcome = '{DONE}' AND {_DURABLE.replace(" AND ", chr(10) + " " * 12 + "AND ")} THEN
            -- Locking a row writes to the WAL, so this commit waits until the standby has all that came before.
            PERFORM FROM clusterkit_request WHERE id = ANY(own_requests || CASE array_ndims(own_answers)
                WHEN 1 THEN own_answers
            END) FOR KEY SHARE;
            IF current_setting('synchronous_commit') = 'off' THEN
                PERFORM set_config('synchronous_commit', 'on', true);
            END IF;
        END IF;
    EXCEPTION WHEN OTHERS THEN
        own_outcome := '{UNKNOWN}';
    END;
END $$;
"""

# A procedure that commits cannot have settings, so the statements that need them are in the functions.
_SHARE_DEFINITION = f"""{_PROCEDURE}(
    {_FIELDS},
    INOUT outcome text, INOUT answers bytea[]
) LANGUAGE plpgsql AS $$
DECLARE
    own_path text := current_setting('search_path');  -- the caller may have set it only for its transaction
    own_terms text;
    seat integer;
    own_ticket bigint;
BEGIN
    IF NOT pg_try_advisory_xact_lock({WRITE_LOCK}) THEN
        IF current_setting('transaction_isolation') <> 'read committed' THEN
            COMMIT;
            SET TRANSACTION ISOLATION LEVEL READ COMMITTED;
            PERFORM set_config('search_path', own_path, true);
        END IF;
        own_terms := {_TERMS};
        PERFORM set_config('lock_timeout', '2s', true);
        {_indent(_TAKE_SEAT, 2)}
        IF seat IS NULL THEN
            PERFORM set_config('synchronous_commit', 'off', true);
            own_ticket := txid_current();
            INSERT INTO {_TABLE} VALUES (
                {_START}, own_ticket, own_terms, NULL, NULL,
                {", ".join(_names(_FIELDS)[:8])},
                {", ".join(_names(_FIELDS)[8:])}
            );
            COMMIT AND CHAIN;
            PERFORM set_config('search_path', own_path, true);
            SELECT * FROM clusterkit_follow(own_terms, own_ticket) INTO outcome, answers;
        END IF;
    END IF;
    IF own_ticket IS NULL THEN
        {_indent(_apply("", _START), 1)}
        outcome := '{FREE}';
        IF own_terms IS NOT NULL THEN
            outcome := '{DONE}';
            PERFORM clusterkit_lead(own_terms, NULL);
        END IF;
    END IF;
    -- Only a warning tells the caller that the wait for the standby was cancelled.
    IF current_setting('client_min_messages') = 'error' THEN
        PERFORM set_config('client_min_messages', 'warning', true);
    END IF;
END $$;
"""

# Each has the parameters of the statement in `clusterkit.services.store.sql.postgres.functions` that it stands for.
_CHANGES = "$3, $4, $5, $6, $7, $8, $9, $10, $11"
SHARE_COMMIT = f"CALL {_PROCEDURE}('commit', $1, $2, {_CHANGES}, NULL, NULL, NULL, NULL, NULL, NULL)"
"""The call that stands for `COMMIT`. Its answer is NULL if the plan is refused."""
SHARE_ASSUMED = f"CALL {_PROCEDURE}('assume', $1, NULL, {_CHANGES}, $2, NULL, NULL, NULL, NULL, NULL)"
SHARE_ADD = (
    f"CALL {_PROCEDURE}('add', $1, NULL, $3, NULL, $2, NULL, $4, $5, NULL, NULL, NULL, NULL, $6, $7, $8, NULL, NULL)"
)

# The procedure costs a tenth of a small commit. These answer as it does, for a writer that expects the lock to be free.
_OUTCOME = f"CASE WHEN pg_try_advisory_xact_lock({WRITE_LOCK}) THEN '{FREE}' ELSE '{DONE}' END"
LONE_COMMIT = f"SELECT {_OUTCOME}, CASE WHEN clusterkit_commit($1, $2, {_CHANGES}) THEN '{{}}'::bytea[] END"
LONE_ASSUMED = f"SELECT {_OUTCOME}, clusterkit_assume($1, {_START}, {_CHANGES}, $2)"
LONE_ADD = f"SELECT {_OUTCOME}, clusterkit_add($1, $2, $3, $4, $5, $6, $7, $8)"

FIND_ABANDONED = f"""
    SELECT NOW - {_ABANDONED}, EXISTS (SELECT FROM {_TABLE} WHERE since >= $1 AND since < NOW - {_ABANDONED})"""
"""The time before which plans count as abandoned, and whether there is one from the time ``$1`` on."""

REMOVE_ABANDONED = f"DELETE FROM {_TABLE} WHERE since >= $1 AND since < $2"
"""Deletes the plans of statements that began from the time ``$1`` to before ``$2``."""

_HOME = "(SELECT relnamespace FROM pg_class WHERE oid = 'clusterkit_meta'::regclass)"
CAN_SHARE = f"""(
    SELECT count(*) FROM pg_class, unnest(ARRAY['SELECT', 'INSERT', 'UPDATE', 'DELETE']) AS privilege
    WHERE oid = to_regclass('{_TABLE}') AND relnamespace = {_HOME} AND has_table_privilege(oid, privilege)
) = 4 AND has_table_privilege(to_regclass('clusterkit_request'), 'UPDATE') IS TRUE AND (
    SELECT count(*) FROM pg_proc WHERE proname IN {(*_FUNCTIONS, _PROCEDURE)} AND pronamespace = {_HOME}
        AND oid IN ({", ".join(f"to_regproc('{name}')" for name in (*_FUNCTIONS, _PROCEDURE))})
        AND has_function_privilege(oid, 'EXECUTE')
        AND (proname <> '{_PROCEDURE}' OR pg_function_is_visible(oid) OR strpos(prosrc, 'own_path') > 0)
        AND (proname <> 'clusterkit_lead' OR strpos(prosrc, 'pg_try_advisory_xact_lock_shared') > 0)
) = {len(_FUNCTIONS) + 1}"""
"""Whether the table and the routines are next to the other tables, and this role may use them.

A ``clusterkit_lead`` that tests tickets in exclusive mode counts as missing, and so is replaced. So does a
``clusterkit_share`` that forgets the search path at a commit, unless its schema is in the session's path.
"""

HAS_STANDBY = _DURABLE
"""Whether a commit of this session waits for a standby."""


def has_kept_plan(context: str) -> bool:
    """Return whether an error of the procedure certainly came from a writer that had not left its plan to others.

    ``context`` is the error's call stack, in which the names of routines are the same in every language. A follower
    applies plans only inside ``clusterkit_follow``. Any other writer's plan is rolled back with its statement.
    """
    is_applying = any(f"clusterkit_{name}(" in context for name in ("commit", "assume", "add", "lead"))
    return is_applying and "clusterkit_follow" not in context


def create_sharing(prefix: str = "") -> str:
    """Return the statements that create the table and the routines. ``prefix`` is a quoted schema and a dot."""
    functions = (_ASSUME_DEFINITION, _LEAD_DEFINITION, _FOLLOW_DEFINITION)
    return (
        f"\nCREATE UNLOGGED TABLE IF NOT EXISTS {prefix}{_TABLE_DEFINITION}"
        + "".join(f"\nCREATE OR REPLACE FUNCTION {prefix}{text}" for text in functions)
        + f"\nCREATE OR REPLACE PROCEDURE {prefix}{_SHARE_DEFINITION}"
    )


SHARING = Part((_TABLE,), create_sharing, (*_FUNCTIONS, _PROCEDURE))
