r"""The tables of clusterkit in PostgreSQL, and how they and their functions are found or created.

The tables belong to the schema that the URL names, or else to the first one of the search path, in which the schema of
`clusterkit.services.store.sql.postgres.own_schema` stands in for ``public``. If only a later schema has them, they may
be another application's. A node ignores them if its role may not write them. Otherwise it uses them only if they are
empty or its ring has used them before. For that, each ring leaves the row ``\0\0u<ring>`` in ``clusterkit_entry``,
outside of the change log.

A running node keeps its schema, even if tables appear in an earlier one. A node that starts refuses a schema that its
ring has not used while another schema has the ring's data, unless the schema's comment says that this is intended.

A member adds all optional parts when it opens, whether it will use them or not, because a table that appeared later
would stop logical replication. While it runs, it only brings back those that a restore or a DROP has removed.

This module does not import the driver, because ``clusterkit store ddl`` works without it.
"""

import logging
import re
from functools import lru_cache, partial
from hashlib import sha256
from typing import TYPE_CHECKING, Any, NamedTuple

from clusterkit.errors import ConfigError, StoreError
from clusterkit.services.store.sql.dialect import SCHEMA_VERSION, Unavailable, check_schema
from clusterkit.services.store.sql.job_tables import QUEUE_TABLES, TIME_TABLES, postgres_job_schema
from clusterkit.services.store.sql.plan import REGISTER
from clusterkit.services.store.sql.postgres import disposable_table as disposable
from clusterkit.services.store.sql.postgres.functions import FORMER_LOCK, FUNCTION_NAMES, create_functions
from clusterkit.services.store.sql.postgres.own_schema import (
    CLAIM,
    DEFAULT_AND_SEPARATE,
    HAS_OUTLIVED_PUBLIC,
    HAS_TYPE,
    IS_DEFAULT,
    OWN_SCHEMA,
    SEPARATE,
    TAKE_TURNS,
    UNCLAIM,
    in_default_schema,
)
from clusterkit.services.store.sql.postgres.parts import AS_OWNER, Part
from clusterkit.services.store.sql.postgres.qualified import Qualified, put_first, qualify, quote
from clusterkit.services.store.sql.postgres.sharing import CAN_SHARE, HAS_STANDBY, SHARING
from clusterkit.services.store.sql.records import MEMBER
from clusterkit.services.store.sql.url import PostgresUrl

if TYPE_CHECKING:
    from clusterkit.services.store.sql.postgres.connections import PostgresConnection

logger = logging.getLogger("clusterkit.store")

# The statements are made of constants and quoted names. Keys and values are always parameters.
# ruff: noqa: S608

_NOW = "date_part('epoch', statement_timestamp())"
_TABLE_NAMES = ("clusterkit_meta", "clusterkit_entry", "clusterkit_change", "clusterkit_request")
_OPTIONAL_TABLES = (
    Part(QUEUE_TABLES.names, partial(postgres_job_schema, QUEUE_TABLES)),
    Part(TIME_TABLES.names, partial(postgres_job_schema, TIME_TABLES)),
    Part((disposable.TABLE_NAME,), disposable.create_table),
)
_OPTIONAL_NAMES = tuple(name for part in _OPTIONAL_TABLES for name in part.tables)
_TAKE_TURNS = f"SELECT {TAKE_TURNS};"
_PATH = f"""
    SELECT current_schemas(false)::text[], {IS_DEFAULT},
        ARRAY(
            SELECT nspname::text FROM pg_namespace
            WHERE obj_description(oid, 'pg_namespace') IN ({SEPARATE}, {DEFAULT_AND_SEPARATE})
        ),
        ARRAY(SELECT nspname::text FROM pg_namespace WHERE nspname = ANY($1) AND has_schema_privilege(oid, 'USAGE'))"""
"""The search path, `IS_DEFAULT`, the schemas that are marked as separate, and the usable ones among ``$1``."""
_OBJECTS = f"""
    SELECT nspname::text, name::text, is_usable AND has_schema_privilege(oid, 'USAGE') FROM pg_namespace JOIN (
        SELECT relnamespace, relname, has_table_privilege(oid, 'INSERT') AND has_table_privilege(oid, 'SELECT')
        FROM pg_class WHERE relname IN {_TABLE_NAMES} AND relkind <> 'c'
        UNION ALL SELECT pronamespace, proname, false FROM pg_proc WHERE proname = 'clusterkit_commit'
    ) AS object (namespace, name, is_usable) ON namespace = oid ORDER BY nspname"""
"""The schema and name of our tables and function in the whole database, and whether this role may write each."""
_USED_BY = "\0\0u"
_FOUND_WITHOUT_RING = f"{_USED_BY}\1"
"""The row left by nodes that know no ring yet and name no schema.

All such nodes share this row, so it gives no right to use the tables of a later schema.
"""
_HAS_KEYS = """
    SELECT EXISTS (
        SELECT FROM unnest($1::bytea[]) AS prefix
        WHERE (SELECT true FROM clusterkit_entry WHERE key >= prefix AND key < prefix || decode('ff', 'hex') LIMIT 1)
    )"""
"""Whether a key begins with one of the prefixes ``$1``."""
_HAS_DATA = """
    SELECT EXISTS (SELECT FROM clusterkit_change) OR EXISTS (
        SELECT FROM clusterkit_entry WHERE key < decode('000075', 'hex') OR key >= decode('000076', 'hex')
    )"""
"""Whether anything was written, apart from the rows of `_USED_BY`."""
_NOTE_USE = "INSERT INTO clusterkit_entry VALUES ($1, '', NULL, '') ON CONFLICT DO NOTHING"
"""Leaves the row ``$1`` of a ring."""
# Also the schema of the function that commits, whether it is current, and whether the one that adds is next to it.
_META = f"""
    SELECT schema_version, id, clusterkit_meta.tableoid::bigint AS table, current_database()::text AS database,
        pronamespace::regnamespace::text AS schema, strpos(prosrc, '{FORMER_LOCK}') = 0 AS is_current, EXISTS (
            SELECT FROM pg_proc WHERE proname = 'clusterkit_add' AND pronamespace = function.pronamespace
                AND has_function_privilege(oid, 'EXECUTE')
        ) AS can_add, {CAN_SHARE} AS can_share, {HAS_STANDBY} AS has_standby, ARRAY(
            SELECT relname::text FROM pg_class WHERE relname IN {_OPTIONAL_NAMES}
                AND relnamespace = (SELECT relnamespace FROM pg_class WHERE oid = clusterkit_meta.tableoid)
        ) AS optional_tables
    FROM clusterkit_meta LEFT JOIN pg_proc AS function ON function.oid = to_regproc('clusterkit_commit')"""
# A prepared statement keeps its plan, which must not depend on how small the tables were when it was made.
_PLANNER = """
SET enable_seqscan = off; SET enable_bitmapscan = off; SET enable_hashjoin = off; SET enable_mergejoin = off;
SET enable_material = off; SET jit = off; SET plan_cache_mode = force_generic_plan;
"""
_WARNINGS = "SET client_min_messages = warning;"  # see `PostgresConnection.commit`
_CREATED_MEANWHILE = ("23505", "42P07")
_NOT_ALLOWED = ("42501", "3F000")  # a privilege is missing, or the search path has no schema that exists
_NOT_WRITABLE = ("25006", "42501", "53100", "P0001")  # read-only, without the privilege, full, or a trigger refuses
_CANNOT_ADD = (*_CREATED_MEANWHILE, *_NOT_WRITABLE, "0A000")  # or the server has no unlogged tables


def _schema(prefix: str = "", *, is_repeatable: bool = False) -> str:
    """Return the statements that create the tables of the stores. ``prefix`` is a quoted schema and a dot."""
    if_missing = " IF NOT EXISTS" if is_repeatable else ""
    return f"""
CREATE TABLE{if_missing} {prefix}clusterkit_meta (schema_version integer PRIMARY KEY, id text NOT NULL);
INSERT INTO {prefix}clusterkit_meta VALUES ({SCHEMA_VERSION}, gen_random_uuid()) ON CONFLICT DO NOTHING;
CREATE TABLE{if_missing} {prefix}clusterkit_entry (
    key bytea PRIMARY KEY, version bytea NOT NULL, expires float8, value bytea NOT NULL
) WITH (fillfactor = 85);
CREATE INDEX{if_missing} clusterkit_entry_expires ON {prefix}clusterkit_entry (expires) WHERE expires IS NOT NULL;
CREATE TABLE{if_missing} {prefix}clusterkit_change (
    stamp bigint PRIMARY KEY, written float8 NOT NULL, key bytea NOT NULL, request bytea NOT NULL,
    expired boolean NOT NULL, value bytea
);
CREATE TABLE{if_missing} {prefix}clusterkit_request (stamp bigint PRIMARY KEY, id bytea NOT NULL UNIQUE);
"""


class Use(NamedTuple):
    """The signs in a database that a node's ring has used its tables. ``identity`` is empty if there are no tables."""

    identity: str
    database: str
    has_data: bool
    is_own: bool
    """Whether the ring has used the tables. For a node without a ring, it is True if the tables exist."""
    is_foreign: bool
    """Whether only other rings have used the tables."""


class _Found(NamedTuple):
    """Where the tables are in the search path."""

    first: str
    home: str
    """The schema that has the tables, or is to get them."""
    present: set[str]
    """The objects of clusterkit that ``home`` has."""
    hidden: list[str]
    """Later schemas with tables that the role could use too."""
    others: list[str]
    """All schemas with such tables, unless ``home`` is marked as separate from them."""
    is_default: bool = False
    """Whether ``home`` is the schema that stands in for ``public``."""


class Tables:
    """The tables of one node. ``raw`` is a connection of the driver, whose errors the caller explains.

    ``ring`` is empty for a node that joins its ring later, and None for a client, which keeps no data.
    """

    def __init__(self, url: PostgresUrl, ring: str | None = None) -> None:
        self._url = url
        self._ring = ring
        self._id: str | None = None  # in clusterkit_meta
        self._home = ""  # their schema, once it is known
        self._may_replace = ring is not None  # the functions; False after the server has refused that
        self._may_add = set() if ring is None else {*_OPTIONAL_TABLES, SHARING}  # without those that have failed
        self.can_add = False
        self.can_share = False
        """Whether commits may use `clusterkit.services.store.sql.postgres.sharing`."""
        self.has_standby = False
        """Whether commits wait for a synchronous standby, as of the last `check`."""
        self.identity = ""
        """The identity of the tables, as of the last `check`. A restored copy or a renamed database has another."""
        self.lineage = ""
        """An id that is the same for all copies of the database."""

    async def configure(self, connection: "PostgresConnection") -> None:
        """Set the planner options of a connection, and keep it to the schema of the tables.

        Behind a pooler nothing is set, because other programs would inherit it.
        """
        if connection.is_direct:
            pin = f"SELECT {put_first(self._home, is_local=False)}" if self._home else ""
            only = f"SET search_path = {quote(self._url.schema)}" if self._url.schema else ""
            await connection.raw.execute(_PLANNER + _WARNINGS + (only or pin))
        elif self._home:
            connection.session = Qualified(connection.raw, self._home)

    async def _find(self, raw: Any) -> _Found:
        """Find the schema of the tables. It is empty if the role may not use the schema that they belong to."""
        named = self._url.schema
        path, has_default, separate, usable = await raw.fetchrow(_PATH, [named, OWN_SCHEMA])
        if named:
            path = [named]
        elif has_default and "public" in path:
            path.insert(path.index("public"), OWN_SCHEMA)
        first, objects = next(iter(path), ""), await raw.fetch(_OBJECTS)
        if first in (named, OWN_SCHEMA) and first not in usable:
            return _Found(first, "", set(), [], [])

        homes = {
            schema for schema, name, is_usable in objects if is_usable or (schema == first and name in _TABLE_NAMES)
        }
        home = next((schema for schema in path if schema in homes), first)
        present = {name for schema, name, _ in objects if schema == home}
        tables = {(schema, name) for schema, name, is_usable in objects if is_usable and schema != home}
        others = sorted(
            schema for schema, name in tables if name == "clusterkit_entry" and (schema, "clusterkit_change") in tables
        )
        hidden = [schema for schema in path if schema in others]
        is_default = has_default and home == OWN_SCHEMA
        return _Found(first, home, present, hidden, hidden if home in separate else others, is_default)

    async def find_use(self, raw: Any) -> Use:
        """Return what the tables show about their users, without creating them."""
        found = await self._find(raw)
        if not found.present.issuperset(_TABLE_NAMES):
            return Use("", "", has_data=False, is_own=False, is_foreign=False)
        raw = Qualified(raw, found.home)
        is_own = not self._ring or await _has_keys(raw, *self._rows_of_ring())
        meta = await raw.fetchrow(_META)
        return Use(
            _identity_of(meta),
            meta["database"],
            has_data=await _has_data(raw),
            is_own=is_own,
            is_foreign=not is_own and await _has_keys(raw, _USED_BY),
        )

    async def prepare(self, connection: "PostgresConnection", *, creates: bool = True) -> None:
        """Find the tables, or with ``creates`` make them. Raises `StoreError` and `ConfigError`."""
        named = self._url.schema
        if creates and not named:
            await connection.raw.execute(CLAIM)
        first, home, present, *_ = found = await self._find(connection.raw)
        if named and not home:
            raise ConfigError(f"schema={named} of {self._url} does not exist, or the role may not use it")
        if not home:
            raise StoreError(
                f"the role of {self._url} may not use {repr(first) if first else 'any schema of its search path'}:"
                " let an administrator run what `clusterkit store ddl --grant <role>` prints"
            )
        if not creates and present.isdisjoint(_TABLE_NAMES):
            raise StoreError(
                f"{self._url} has no tables of clusterkit in the schema {home!r}, so no member has used it"
            )
        if found.is_default and not named and await connection.raw.fetchval(f"SELECT {HAS_OUTLIVED_PUBLIC}"):
            raise ConfigError(
                f"the schema 'public' of {self._url} was dropped and created again, but the data of clusterkit is still"
                f" in the schema {OWN_SCHEMA!r}. To start empty, also run DROP SCHEMA {OWN_SCHEMA} CASCADE. To keep"
                " that data, run CREATE TYPE public.clusterkit_meta AS ()"
            )
        if self._ring is not None and found.others:
            await self._check_others(connection.raw, found)
        if not named and home == "public" and not present and OWN_SCHEMA in found.others:
            await self._check_prepared(connection.raw)

        self._home = home
        await self.configure(connection)
        raw = connection.session
        await self._create_missing(raw, present)
        version, self._id, *_ = meta = await raw.fetchrow(_META)
        check_schema(version, self._url)

        # Unless the URL names the schema, the search path may lead to tables that are not this ring's.
        is_borrowed = home != first
        if is_borrowed and not await self._may_borrow(raw):
            raise ConfigError(
                f"{self._url} has no tables of clusterkit in {first!r}, the first schema of its search path. Those in"
                f" {home!r} are in use, and nothing shows that this ring has used them. If they are this application's,"
                f" add schema={home} to the parameters of the URL. For tables of its own, create a schema that is"
                f" in no other application's search path, and name that one. Add schema={first} only after all"
                f" applications that use the tables in {home!r} run with schema={home}, because the new tables would hide them"
            )

        await self._update(raw, meta)
        # Leave the row by which later starts recognize these tables as this ring's.
        if self._ring or (self._ring is not None and not named):
            row = f"{_USED_BY}{self._ring}\0" if self._ring or is_borrowed else _FOUND_WITHOUT_RING
            if not await _has_keys(raw, row):  # so later starts need no write, which might have to wait
                await _execute_unless(_NOT_WRITABLE, raw, _NOTE_USE, row.encode())
        self.identity, self.lineage = _identity_of(meta), sha256(str(self._id).encode()).hexdigest()

    async def _check_others(self, raw: Any, found: _Found) -> None:
        """Raise `ConfigError` if the ring has not used the tables in its schema, but has used those in another one."""
        home, rows = found.home, self._rows_of_ring() + ([] if self._ring else [_FOUND_WITHOUT_RING])
        # A site gets the default schema only while ``public`` has no tables, so those have come later.
        if found.is_default and "public" in found.hidden and await _has_keys(Qualified(raw, "public"), *rows):
            raise ConfigError(
                f"both {home!r} and 'public' of {self._url} have tables that this ring has used, as when a backup is"
                f" restored after a first start. To keep the data in {home!r}, put schema={home} into the parameters"
                f" of the URL. To give that data up for the backup's, run {UNCLAIM}, and restore the backup again"
            )
        if found.present.issuperset(_TABLE_NAMES):
            here = Qualified(raw, home)
            # A node without a ring leaves no row in a schema that it names.
            if await _has_keys(here, *rows) or (not self._ring and self._url.schema and await _has_data(here)):
                return

        # It is one statement, because a database may have a schema for each of many tenants.
        questions = (
            qualify(f"SELECT {number} WHERE ({_HAS_KEYS}) AND ({schema in found.hidden} OR ({_HAS_DATA}))", schema)
            for number, schema in enumerate(found.others)
        )
        if (number := await raw.fetchval(" UNION ALL ".join(questions), [row.encode() for row in rows])) is None:
            return
        schema = found.others[number]
        who = f"ring {self._ring!r}" if self._ring else "a node without a ring, like this one,"
        mark = f"run COMMENT ON SCHEMA {quote(home)} IS {DEFAULT_AND_SEPARATE if found.is_default else SEPARATE}"
        raise ConfigError(
            f"{who} has used the tables of clusterkit in the schema {schema!r} of {self._url}, but its settings now"
            f" lead to {home!r}. To keep its data, put schema={schema} into the parameters of the URL. If this is"
            f" another site, such as staging, or is meant to start without that data, {mark}"
            + (f", and add schema={home}" if schema in found.hidden else "")
        )

    async def _check_prepared(self, raw: Any) -> None:
        """Raise `ConfigError` if nobody has used the tables in `OWN_SCHEMA`. They may have been made for this site."""
        if not await _has_keys(Qualified(raw, OWN_SCHEMA), ""):
            raise ConfigError(
                f"{self._url} has unused tables of clusterkit in the schema {OWN_SCHEMA!r}. To use them, put"
                f" schema={OWN_SCHEMA} into the parameters of the URL. If they are another site's, put schema=public"
            )

    async def _create_missing(self, raw: Any, present: set[str]) -> None:
        missing = [name for name in _TABLE_NAMES if name not in present]
        if 0 < len(missing) < len(_TABLE_NAMES):
            if "clusterkit_meta" in present:  # a later release may have other tables
                check_schema((await raw.fetchrow(_META))[0], self._url)
            raise StoreError(
                f"{self._url} lacks {', '.join(missing)}: restore all tables of clusterkit from one backup, or drop"
                " the others too to start empty",
                reason="damaged",
            )
        if missing and self._home == "public" and (await raw.fetchrow(f"SELECT {HAS_TYPE}"))[0]:
            raise ConfigError(
                f"{self._url} has its tables in the schema {OWN_SCHEMA!r}, and not in 'public'. Put"
                f" schema={OWN_SCHEMA} into the parameters of the URL, or name another schema for a separate site. If"
                " you have dropped that schema on purpose, also run DROP TYPE public.clusterkit_meta"
            )
        if statements := (_schema() if missing else "") + (
            "" if "clusterkit_commit" in present else create_functions()
        ):
            await self._create(raw, "the tables" if missing else "the function clusterkit_commit", statements)

    async def _create(self, raw: Any, what: str, statements: str) -> None:
        # It is one message, so one transaction.
        error = await _execute_unless(_CREATED_MEANWHILE + _NOT_ALLOWED, raw, _TAKE_TURNS + statements)
        if error is not None and error.sqlstate in _NOT_ALLOWED:
            raise StoreError(
                f"cannot create {what} in {self._url}: {self._url.without_secrets(str(error))}. Grant CREATE on a schema"
                " of the search path, or let an administrator run what `clusterkit store ddl` prints"
            )

    async def _update(self, raw: Any, meta: Any) -> None:
        """Add what the database lacks of `ddl`, as far as the role may. A missing table is reported by its users."""
        await self._update_functions(raw, meta)
        await self._update_sharing(raw, meta)
        for part in _OPTIONAL_TABLES:
            if part in self._may_add and set(part.tables) - set(meta["optional_tables"]) and await _add(raw, part):
                self._may_add.discard(part)

    async def _update_functions(self, raw: Any, meta: Any) -> None:
        """Replace outdated functions, which a restore may also bring back.

        If that is not allowed, the node continues with the old functions, which are slower but correct.
        """
        self.can_add = bool(meta["is_current"] and meta["can_add"])
        if self.can_add:
            return
        if meta["schema"] is None:
            await self._create(raw, "the function clusterkit_commit", create_functions())
        elif not self._may_replace:
            return
        elif error := await _execute_unless(_NOT_WRITABLE, raw, _TAKE_TURNS + create_functions(f"{meta['schema']}.")):
            self._may_replace = False
            logger.warning(
                "%s has the functions of an earlier release, and this node cannot replace them (%s). With those, ANALYZE"
                " and VACUUM delay all writes, and increments are slower. Let their owner run what `clusterkit store ddl"
                " --schema %s --grant <role>` prints; it keeps the data",
                *(self._url, self._url.without_secrets(str(error)), meta["schema"]),
            )
            return
        self.can_add = (await raw.fetchrow(_META))["can_add"]

    async def _update_sharing(self, raw: Any, meta: Any) -> None:
        """Create the routines that let commits share a disk sync, if the routines are missing.

        An existing schema or a restored backup may lack the routines. Everything works without them, only more slowly.
        """
        self.has_standby = meta["has_standby"]
        self.can_share = self.can_add and meta["can_share"]
        if self.can_share or not self.can_add or SHARING not in self._may_add:
            return
        error = await _add(raw, SHARING)
        self.can_share = (await raw.fetchrow(_META))["can_share"]
        if not self.can_share and SHARING in self._may_add:
            self._may_add.remove(SHARING)
            logger.warning(
                "this node's writes to %s cannot share a sync with other processes, so they are slower when"
                " many write (%s). Let the owner of the tables run what `clusterkit store ddl --schema %s --grant"
                " <role>` prints; it keeps the data",
                *(self._url, self._url.without_secrets(str(error or "a privilege is missing")), meta["schema"]),
            )

    async def _may_borrow(self, raw: Any) -> bool:
        """Return whether this node may use the tables of a later schema of the search path.

        A client always may. A member may if the tables are empty, or have a row of its ring. A row of one of its locks
        is enough.
        """
        return self._ring is None or not await _has_data(raw) or await _has_keys(raw, *self._rows_of_ring())

    def _rows_of_ring(self) -> list[str]:
        """Return the prefixes of the keys which show that this node's ring has used some tables."""
        prefixes = [f"{_USED_BY}{self._ring}\0"]
        if self._ring:
            prefixes += f"{MEMBER}{self._ring}\0", f"{REGISTER}lock/{self._ring}/"
        return prefixes

    async def check(self, connection: "PostgresConnection") -> None:
        """Raise `StoreError` unless a connection leads to the tables that `prepare` found, or to a copy of them."""
        if self._id is None:
            return
        meta: Any = next(iter(await connection.fetch(_META)), None)
        if meta is None:
            raise Unavailable("clusterkit_meta is empty, perhaps because a restore is running")
        if meta["id"] != self._id:
            raise StoreError(f"{self._url} has become another database since this node started: restart the node")
        self.identity = _identity_of(meta)
        await self._update(connection.session, meta)


async def _add(raw: Any, part: Part) -> Any:
    """Create the objects of ``part`` as the owner of the other tables, or else as the connection's own role.

    Return the server's error if it refuses, and otherwise None.
    """
    error = await _execute_unless(_CANNOT_ADD, raw, _TAKE_TURNS + AS_OWNER + part.add())
    if error is None or part.routines:  # all roles run the routines, so only the owner may define them
        return error
    return await _execute_unless(_CANNOT_ADD, raw, _TAKE_TURNS + part.add())


async def _has_keys(raw: Any, *prefixes: str) -> bool:
    return bool((await raw.fetchrow(_HAS_KEYS, [prefix.encode() for prefix in prefixes]))[0])


async def _has_data(raw: Any) -> bool:
    return bool((await raw.fetchrow(_HAS_DATA))[0])


def _identity_of(meta: Any) -> str:
    # A copy has the same id. One that was restored has another table oid, and one from a template another name.
    text = f"{meta['id']} {meta['table']} {meta['database']}"
    return f"postgresql-{sha256(text.encode()).hexdigest()[:12]}"


def ddl(schema: str = "", role: str = "") -> str:
    """Return the statements that create what is missing, optionally in a given schema, and let a role use it."""
    prefix = f"{quote(schema)}." if schema else ""
    required = Part(_TABLE_NAMES, lambda at: _schema(at, is_repeatable=True) + create_functions(at), FUNCTION_NAMES)
    parts = (required, *_OPTIONAL_TABLES, SHARING)
    statements = [part.create(prefix).strip() for part in parts]
    if role:
        grants = [grant for part in parts for grant in part.privileges(prefix)]
        grants += [f"USAGE ON SCHEMA {quote(schema)}"] if schema else []
        statements += (f"GRANT {grant} TO {quote(role)};" for grant in grants)
    return "\n".join(statements) if schema else in_default_schema("\n".join(statements), role)


async def _execute_unless(states: tuple[str, ...], raw: Any, sql: str, *arguments: Any) -> Any:
    """Run a statement. Return the server's error instead of raising it, if its SQLSTATE is among ``states``."""
    try:
        await raw.execute(sql, *arguments)
    except Exception as error:
        if getattr(error, "sqlstate", None) not in states:
            raise
        return error
    return None


@lru_cache
def translate(sql: str) -> str:
    """Return what the server runs for a statement that may use ``NOW``."""
    return re.sub(r"\bNOW\b", _NOW, sql)
