"""The PostgreSQL dialect, through asyncpg.

Every statement is a transaction of its own, and a commit is one call of a routine on the server. So the write
lock is held only while the server works: a worker that is stopped, busy or cut off delays nobody. Nothing is kept in a
session, apart from prepared statements on direct connections, so a pooler in transaction mode may stand in between.
"""

import logging
import struct
from collections.abc import Callable, Collection, Sequence
from math import inf
from typing import Any, NamedTuple, Self

import asyncpg

from clusterkit.errors import ConfigError, StoreError
from clusterkit.runtime import now
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.sql.additions import arguments_of
from clusterkit.services.store.sql.dialect import LOAD, CommitAttempt, Unavailable
from clusterkit.services.store.sql.plan import Plan
from clusterkit.services.store.sql.postgres import sharing
from clusterkit.services.store.sql.postgres.connections import Connections, PostgresConnection, state_of
from clusterkit.services.store.sql.postgres.functions import ADD, COMMIT, COMMIT_ASSUMED
from clusterkit.services.store.sql.postgres.tables import Tables, Use, translate
from clusterkit.services.store.sql.url import PostgresUrl

logger = logging.getLogger("clusterkit.store")

# By the beginning of SQLSTATE: https://www.postgresql.org/docs/current/errcodes-appendix.html
_UNKNOWN_OUTCOME = ("08", "57P", "58", "XX")  # the connection or the server failed, perhaps after the commit
# A request is known, or an isolation level above READ COMMITTED has shown the function an old snapshot.
_OUTRUN = ("23505", "40001")
_NO_FUNCTION = "42883"
_LOCK_TIMEOUT = "55P03"
_INTERRUPTED = ("57014", "53200")  # cancelled or out of memory, which can happen after a plan was left to others
_LONE = 0.02  # seconds for which a write lock that was free is expected to be free again

_Rows = Sequence[Sequence[Any]]


class _Commit(NamedTuple):
    """The statements for one kind of plan. They have the same parameters."""

    plain: str
    """The statement that needs nothing of `clusterkit.services.store.sql.postgres.sharing`."""
    shared: str
    lone: str
    convert: Callable[[Any], _Rows]
    """Turns the answer of ``shared`` or ``lone`` into the rows of ``plain``."""


def _loaded(answers: Sequence[Sequence[Any]]) -> _Rows:
    return [(*row, None if time is None else struct.unpack("!d", time)[0]) for *row, time in answers]


_COMMIT = _Commit(COMMIT, sharing.SHARE_COMMIT, sharing.LONE_COMMIT, lambda answers: [(answers is not None,)])
_ASSUMED = _Commit(COMMIT_ASSUMED, sharing.SHARE_ASSUMED, sharing.LONE_ASSUMED, _loaded)
_ADD = _Commit(ADD, sharing.SHARE_ADD, sharing.LONE_ADD, lambda answers: [(answers,)])


class PostgresDialect:
    """An open PostgreSQL database; see `clusterkit.services.store.sql.dialect.ServerDialect`. Create it with `open`."""

    def __init__(self, url: PostgresUrl, connect_timeout: float, user: str | None = None) -> None:
        self.device = 0
        self.local_host = ""
        self._url = url
        self._is_direct = False
        self._lone_until = -inf
        self._tidied_until = -inf  # on the database's clock
        self._tables = Tables(url, user)
        self._connections = Connections(url, connect_timeout, self._set_up)
        self.use, self.check = self._connections.use, self._tables.check  # for the disposable stores

    @classmethod
    async def open(
        cls, url: PostgresUrl, connect_timeout: float, user: str | None = None, *, creates: bool = True
    ) -> Self:
        """Connect, and with ``creates`` make missing tables. Raises `StoreError` and `Unavailable`."""
        self = cls(url, connect_timeout, user)
        try:
            if url.former is not None:
                await self._check_former(type(self)(url.former, connect_timeout, user))
            await self._connections.use(lambda connection: self._tables.prepare(connection, creates=creates))
        except BaseException:
            await self.aclose()
            raise
        return self

    async def _find_use(self) -> Use:
        return await self._connections.use(lambda connection: self._tables.find_use(connection.raw))

    async def _check_former(self, former: Self) -> None:
        """Raise `ConfigError` if the ring has no data here yet, but has data in ``former``.

        ``former`` is the other database in which these settings may have left data: see `PostgresUrl.former`.
        """
        try:
            here = await self._find_use()
            if here.is_own and here.has_data:
                return

            try:
                there = await former._find_use()
            except StoreError:  # such as a database that does not exist, or that the role may not use
                return
            except Unavailable as error:  # a pooler also says this about a database that it does not know
                if self._is_direct and former._url.has_servers_of(self._url):
                    raise
                logger.warning(
                    "cannot check whether an earlier release has left this ring's data in %s: %s", former._url, error
                )
                return
        finally:
            await former.aclose()

        # Tables that only other rings have used, or the very same tables, are no reason to refuse.
        if there.has_data and not there.is_foreign and there.identity != here.identity:
            raise ConfigError(
                f"the URL, its service and the PG... variables lead to {self._url}, but clusterkit 0.3 and earlier"
                f" connected to the database {there.database!r} of {former._url}, which has data. To keep using it, put its"
                " host and its name into the URL. To move it, stop all members and copy the tables clusterkit_* with"
                " pg_dump and pg_restore. To do without it, put the host and the name of the new database into the URL"
            )

    @property
    def identity(self) -> str:
        """The identity of the tables, as of the last `identify` or new connection."""
        return self._tables.identity

    @property
    def lineage(self) -> str:
        """A hexadecimal id that all copies of the database share."""
        return self._tables.lineage

    async def identify(self) -> None:
        """Read `identity` again."""
        await self._connections.use(self._tables.check)

    @property
    def can_add(self) -> bool:
        """Whether the database has the function for `add`."""
        return self._tables.can_add

    async def _set_up(self, connection: PostgresConnection) -> None:
        await self._tables.configure(connection)
        await self._tables.check(connection)
        self.local_host, self._is_direct = connection.local_host, connection.is_direct

    async def query(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement that reads."""
        return await self._connections.use(lambda connection: connection.fetch(translate(sql), *arguments))

    async def execute(self, sql: str, *arguments: Any) -> None:
        """Run a statement that writes."""
        await self.query(sql, *arguments)

    async def commit(self, plan: Plan, attempt: CommitAttempt) -> bool:
        """Apply a plan if its guards hold."""
        rows = await self._call(attempt, _COMMIT, (plan.valid_until, *_arguments(plan)), _size_of(plan))
        return bool(rows and rows[0][0])

    async def commit_assumed(
        self, plan: Plan, attempt: CommitAttempt, keys: Collection[str]
    ) -> Sequence[Sequence[Any]]:
        """Commit a ``plan`` that was made without reading, and return no rows.

        If the plan is refused, return the rows of `LOAD` for ``keys`` and for the plan's requests.
        """
        encoded = [key.encode() for key in keys]
        if (rows := await self._call(attempt, _ASSUMED, (encoded, *_arguments(plan)), _size_of(plan))) is None:
            return await self.query(LOAD, encoded, [change.request for change in plan.changes])
        return rows

    async def add(self, additions: Sequence[KeyOperation], attempt: CommitAttempt) -> Sequence[bytes | None] | None:
        """Apply additions to different keys."""
        rows = await self._call(attempt, _ADD, arguments_of(additions))
        return rows[0][0] if rows else None

    async def _call(
        self, attempt: CommitAttempt, commit: _Commit, arguments: Sequence[Any], size: int = 0
    ) -> _Rows | None:
        """Commit a plan whose values have ``size`` bytes. Return None if it was abandoned or outrun."""

        async def call(connection: PostgresConnection) -> _Rows | None:
            if not attempt.begin():
                return None
            if self._tables.can_share and size <= sharing.MAX_SHARED:
                rows = await self._share(connection, attempt, commit, arguments)
                if rows is not None:
                    return rows
            try:
                return await connection.commit(
                    translate(commit.plain), attempt.id, *arguments, has_standby=self._tables.has_standby
                )
            except asyncpg.PostgresError as error:
                attempt.is_rolled_back = not state_of(error).startswith(_UNKNOWN_OUTCOME)
                if error.sqlstate in _OUTRUN:
                    return None
                if error.sqlstate == _NO_FUNCTION:  # after a restore; the next connection creates it again
                    raise Unavailable(str(error)) from None
                raise

        return await self._connections.use(call)

    async def _share(
        self, connection: PostgresConnection, attempt: CommitAttempt, commit: _Commit, arguments: Sequence[Any]
    ) -> _Rows | None:
        """Commit a plan together with other processes, and return the rows that ``commit.plain`` would.

        Return None if the caller has to commit the plan without sharing, because it was certainly not applied.
        """
        has_standby = self._tables.has_standby
        sql = commit.lone if now() < self._lone_until and not has_standby else commit.shared
        try:
            [(outcome, answers)] = await connection.commit(sql, attempt.id, *arguments, has_standby=has_standby)
        except asyncpg.PostgresError as error:
            if state_of(error).startswith(_INTERRUPTED):
                attempt.is_rolled_back = sql == commit.lone or sharing.has_kept_plan(error.context or "")
            else:
                attempt.is_rolled_back = error.sqlstate == _LOCK_TIMEOUT
            if state_of(error).startswith((*_UNKNOWN_OUTCOME, *_INTERRUPTED, _LOCK_TIMEOUT)):
                raise
            return None  # the other statement shows whether the plan is at fault
        self._lone_until = now() + _LONE if outcome == sharing.FREE else -inf
        if outcome == sharing.UNKNOWN:
            raise Unavailable("the process that took a commit over has not finished it")
        return None if outcome == sharing.ALONE else commit.convert(answers)

    async def tidy(self) -> None:
        """Remove the plans that ended statements have left. Only the first call visits the whole table."""
        if self._tables.can_share:
            [(until, has_abandoned)] = await self.query(sharing.FIND_ABANDONED, self._tidied_until)
            if has_abandoned:
                await self.execute(sharing.REMOVE_ABANDONED, self._tidied_until, until)
            self._tidied_until = until

    async def aclose(self) -> None:
        """Close the idle connections now, and the others when their statements have ended."""
        await self._connections.aclose()


def _size_of(plan: Plan) -> int:
    return sum([len(change.value) for change in plan.changes if change.value])


def _arguments(plan: Plan) -> tuple[Sequence[Any] | None, ...]:
    """Return the arguments of ``clusterkit_commit`` from the guards on."""
    latest = {change.key: change for change in plan.changes}  # a statement can update a row only once
    are_kept = [change.value is not None and latest[change.key] is change for change in plan.changes]
    deleted = [key for key, change in latest.items() if change.value is None]
    guards = (list(plan.guards), list(plan.guards.values())) if plan.guards else (None, None)  # quicker than empty
    return *guards, *zip(*plan.changes, strict=True), are_kept, deleted or None
