"""The connections of one node to PostgreSQL: finding the primary, lending a connection, and closing it.

Rules:

- A connection keeps its place until the server has cancelled its abandoned statement, or has not answered in time.
  Closing the socket is not enough: a server that waits for a lock does not notice that.
- A commit that may be waiting for a synchronous standby is never cancelled, because the server would then show it to
  readers although the standby lacks it. It is left to end by itself.
- Each host has its own timeout. A search begins at the host that worked last, or after the one that failed last. So it
  reaches every host even if its callers have less time than that timeout.
- All connections lead to one server. Finding another server ends the statements that still wait for the former server.
- Opening a connection takes about twenty round trips. While others are in use, it is opened in the background, and a
  statement takes whichever is free first.
- Disposable data has places of its own, so it never queues behind commits. It shares the connections, which the
  roster's polls keep open on a quiet site.
- A connection that was idle for long is never used, because a firewall may have dropped it silently.

Errors of the driver are never chained to ours, and their text is searched for the password. A cancellation passes
through the driver's frames, which hold the password while it connects, so their variables are deleted.
"""

import asyncio
import getpass
import logging
import os
import re
import sys
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any, TypeVar
from urllib.parse import unquote
from weakref import WeakSet

import asyncpg

from clusterkit.base.introspection.frames import places_of
from clusterkit.base.introspection.libraries import cancel_tls_negotiation, local_host_of
from clusterkit.base.redaction import Hidden, clear_variables
from clusterkit.base.system.logs import warn_once
from clusterkit.base.trackers import untraced
from clusterkit.core.transport.dialling_loop import DiallingLoop
from clusterkit.errors import ClusterError, StoreError
from clusterkit.runtime import Tasks, waking_time
from clusterkit.services.store.sql.dialect import READ_ONLY, Unavailable
from clusterkit.services.store.sql.postgres.closed_home import connect_without_home, is_home_closed
from clusterkit.services.store.sql.postgres.places import Places
from clusterkit.services.store.sql.url import PostgresUrl

logger = logging.getLogger("clusterkit.store")

T = TypeVar("T")

_CONNECTIONS = 3  # per node: for reads, for writes and for locks
_IDLE = 10.0  # seconds
_CLOSE = 1.0  # seconds
_NO_DATABASE = re.compile(r"postgresql://([^/@]*)@?/")  # a DSN without its parameters; the group is the user
_GREETING = """
    SELECT pg_backend_pid(), pg_is_in_recovery(), current_setting('transaction_read_only') = 'on',
        date_part('epoch', pg_postmaster_start_time()), $1::bytea[], $2::float8[], $3::boolean[]"""
# By the beginning of SQLSTATE: https://www.postgresql.org/docs/current/errcodes-appendix.html
_WARNING = "01000"
_PASSING = ("08", "40", "53200", "53300", "55P03", "57")
_READ_ONLY = "25006"  # may pass too: a former primary is read-only after a failover
_NOT_ACCEPTING = "55000"  # while connecting: the database has ALLOW_CONNECTIONS false


class PostgresConnection:
    """A connection of the driver.

    It ``is_direct`` if it leads to the server itself, and not to a pooler. Only then does the server keep its prepared
    statements.
    """

    def __init__(self, raw: Any, *, is_direct: bool) -> None:
        self.raw = raw
        self.session = raw
        """The runner of statements. Behind a pooler it is a `services.store.sql.postgres.qualified.Qualified`."""
        self.is_direct = is_direct
        self.local_host = local_host_of(raw)
        self.idle_since = 0.0
        self._prepared: dict[str, Any] = {}
        self._commits = Tasks("commit", logged=False)  # never cancelled; terminating the connection ends them
        self._has_skipped_standby = False
        raw.add_log_listener(self._note_message)

    def _note_message(self, _raw: Any, message: Any) -> None:
        # A commit whose wait is cancelled succeeds with a warning. The text of that depends on the server's language.
        if message.sqlstate == _WARNING and message.server_source_function == "SyncRepWaitForLSN":
            self._has_skipped_standby = True

    async def fetch(self, sql: str, *arguments: Any) -> Sequence[Sequence[Any]]:
        """Run a statement and return its rows."""
        if sql not in self._prepared:
            # The driver sends a statement without a name again each time, in the same round trip as its arguments.
            name = f"clusterkit_{len(self._prepared)}" if self.is_direct else ""
            self._prepared[sql] = await self.session.prepare(sql, name=name)
        return list(await self._prepared[sql].fetch(*arguments))

    async def commit(self, sql: str, *arguments: Any, has_standby: bool) -> Sequence[Sequence[Any]]:
        """Run a statement that commits. Raises `Unavailable` if its wait for the standby was cancelled."""
        self._has_skipped_standby = False
        if has_standby:
            task = self._commits.spawn(self.fetch(sql, *arguments), "fetch", copy_context())
            task.add_done_callback(lambda _: task.cancelled() or task.exception())  # the caller may be gone
            rows = await asyncio.shield(task)
        else:
            rows = await self.fetch(sql, *arguments)
        if self._has_skipped_standby:
            raise Unavailable("a commit was cancelled while it waited for the synchronous standby")
        return rows

    async def close(self, timeout: float) -> None:
        """Wait for a commit that must not be cancelled, or let the driver cancel any other statement, and close."""
        with suppress(Exception):
            async with asyncio.timeout(timeout):
                if self._commits:
                    await asyncio.wait(list(self._commits))
                await self._close_raw()

    async def _close_raw(self) -> None:
        try:
            await self.raw.close()
        finally:  # asyncpg may keep the socket open if its close is cancelled, even after ``terminate``
            transport = getattr(self.raw, "_transport", None)
            if transport is not None and not transport.is_closing():
                transport.abort()


class Connections:
    """A pool. ``set_up`` is awaited before the first use of each connection, and may refuse it."""

    def __init__(
        self, url: PostgresUrl, timeout: float, set_up: Callable[[PostgresConnection], Awaitable[None]]
    ) -> None:
        self._url = url
        self._timeout = url.connect_timeout or timeout
        self._set_up = set_up
        self._first = 0  # the host at which the next search begins
        self._server_start = 0.0  # tells one server from another, also behind one address
        self._all: WeakSet[PostgresConnection] = WeakSet()
        self._idle: list[PostgresConnection] = []
        self._in_use = 0
        self._spare: asyncio.Task[None] | None = None  # opens a connection in the background, one at a time
        self._news = asyncio.Event()  # a connection has become idle, or the task has ended
        self._places = Places(_CONNECTIONS)
        self._closing = Tasks("connections")
        self._is_closed = False
        for warning in url.warnings:
            warn_once(logger, "%s: %s", url.shown, warning)

    async def use(self, work: Callable[[PostgresConnection], Awaitable[T]], places: Places | None = None) -> T:
        """Do something with a connection. After an error or a cancellation, continue with new connections.

        Whatever has cut one connection off, such as a failover, has probably done the same to the idle connections.
        Work that brings its own ``places`` does not wait for other work, and its cancellation closes only its own
        connection.
        """
        places = places or self._places
        came = await places.acquire()
        connection = None
        try:
            self._drop_idle(_IDLE)
            if not self._idle:
                await self._wait_for_idle()
            with untraced():
                if self._idle:
                    connection = self._idle.pop()
                else:
                    await self._set_up(connection := await self._find_primary())
                self._in_use += 1
                try:
                    result = await work(connection)
                finally:
                    self._in_use -= 1
        except BaseException as error:
            if isinstance(error, asyncio.CancelledError):
                places.note_cancelled(came)
            if connection is None:
                places.release()
            else:
                if places is self._places or isinstance(error, Exception):
                    self._cancel_spare()
                    self._drop_idle(0)
                self._discard(connection).add_done_callback(lambda _: places.release())
            if isinstance(error, ClusterError) or not isinstance(error, Exception):
                raise
            # The driver has no error of its own for a connection that is terminated between two steps of a statement.
            was_ended = isinstance(error, AttributeError) and connection is not None and connection.raw.is_closed()
            failure = Unavailable("the connection was closed") if was_ended else self._explain(error)
        else:
            self._keep(connection)
            places.release()
            return result
        raise failure  # outside of the handler, so that it has no context

    def _keep(self, connection: PostgresConnection) -> None:
        connection.idle_since = waking_time()
        self._idle.append(connection)
        self._news.set()
        if self._is_closed:
            self._drop_idle(0)

    async def _wait_for_idle(self) -> None:
        """Return when a connection is idle, or when the caller should open one itself and so get the error."""
        if self._in_use and self._spare is None and not self._is_closed:
            self._spare = self._closing.spawn(self._open_spare(), "open")
            self._spare.add_done_callback(self._spare_ended)
        while self._spare is not None and not self._idle:
            self._news.clear()
            await self._news.wait()

    async def _open_spare(self) -> None:
        try:
            with untraced():
                connection = await self._find_primary()
                try:
                    await self._set_up(connection)
                except BaseException:
                    await asyncio.wait([self._discard(connection)])  # it counts as a connection until then
                    raise
                self._keep(connection)
        except Exception as error:  # noqa: BLE001 - statements share the open connections, or get the error themselves
            reason = self._url.without_secrets(str(error) or type(error).__name__)
            logger.debug("%s: no further connection was opened: %s", self._url.shown, reason)

    def _spare_ended(self, _task: asyncio.Task[None]) -> None:
        self._spare = None
        self._news.set()

    def _cancel_spare(self) -> None:
        if self._spare is not None:
            self._spare.cancel()

    async def _find_primary(self) -> PostgresConnection:
        hosts, first = len(self._url.dsns), self._first
        failures = []
        for index in (*range(first, hosts), *range(first)):
            try:
                async with asyncio.timeout(self._timeout):
                    connection = await self._connect(Hidden(self._url.dsns[index]))
            except BaseException as error:
                if self._first == index:
                    self._first = (index + 1) % hosts
                if not isinstance(error, Exception):
                    raise
                cause = Unavailable(str(error)) if state_of(error) == _NOT_ACCEPTING else error
                failures.append(self._explain(cause, f"host {index + 1}: " if hosts > 1 else ""))
            else:
                self._first = index
                return connection

        # A refusal needs an operator, so it goes before the hosts that are only away.
        refusals = (failure for failure in failures if isinstance(failure, StoreError))
        raise next(refusals, None) or Unavailable("; ".join(map(str, failures)))

    async def _connect(self, dsn: Hidden[str]) -> PostgresConnection:
        raw = await _open(dsn)
        try:
            # asyncpg changes a setting and restores it while it looks the array types up. The transaction keeps a pooler
            # from sending those statements to different server connections. `raw.transaction` would wait for a silent
            # server after a cancellation.
            await raw.execute("BEGIN")
            pid, is_standby, is_read_only, started, *_ = await raw.fetchrow(_GREETING, None, None, None)
            await raw.execute("COMMIT")
            if is_standby or (is_read_only and len(self._url.dsns) > 1):
                kind = "a standby" if is_standby else "read-only"
                raise Unavailable(f"the server is {kind}, and clusterkit needs the primary")
        except BaseException:
            raw.terminate()
            raise

        if started != self._server_start:
            for former in self._all:
                former.raw.terminate()
            self._server_start = started
        self._all.add(connection := PostgresConnection(raw, is_direct=pid == raw.get_server_pid()))
        return connection

    def _explain(self, error: Exception, where: str = "") -> ClusterError:
        text = str(error) or ("no answer" if isinstance(error, TimeoutError) else type(error).__name__)
        text, state = self._url.without_secrets(where + text), state_of(error)
        if state == _READ_ONLY:
            return Unavailable(f"{READ_ONLY}: {text}")
        if state.startswith(_PASSING) or _is_lost(error):
            return Unavailable(text)
        reason = {"53100": "full", "XX001": "damaged", "XX002": "damaged"}.get(state, "unusable")
        return StoreError(f"cannot use database {self._url}: {text}", reason=reason)

    def _drop_idle(self, age: float) -> None:
        """Close the connections that have been idle for ``age`` seconds, and forget all closed ones."""
        limit = waking_time() - age
        for connection in self._idle:
            if connection.idle_since <= limit:
                connection.raw.terminate()
        self._idle = [connection for connection in self._idle if not connection.raw.is_closed()]

    def _discard(self, connection: PostgresConnection) -> asyncio.Task[None]:
        """Close a connection in the background."""
        task = self._closing.spawn(connection.close(0 if self._is_closed else self._timeout), "close")
        task.add_done_callback(lambda _: connection.raw.terminate())
        return task

    async def aclose(self) -> None:
        """Close the idle connections now, and the others when their statements have ended."""
        self._cancel_spare()
        while self._idle:
            self._discard(self._idle.pop())
        self._is_closed = True
        try:
            if self._closing:
                await asyncio.wait(list(self._closing), timeout=_CLOSE)
        finally:
            await self._closing.aclose()


async def _open(dsn: Hidden[str], **options: Any) -> Any:
    try:
        return await _open_with(dsn, **options)
    except PermissionError:
        if not is_home_closed():
            raise
    return await connect_without_home(dsn, partial(_open_with, dsn, **options))


async def _open_with(dsn: Hidden[str], **options: Any) -> Any:
    if user := _user_without_database(dsn):
        # An empty name means the user's database to the server, but not to the driver's search of the password file.
        options["database"] = user
    settings = {} if re.search("[?&]application_name=", dsn.value) else {"application_name": "clusterkit"}
    handled = sys.exception()
    try:
        return await asyncpg.connect(
            dsn.value, timeout=None, statement_cache_size=0, server_settings=settings, loop=DiallingLoop(), **options
        )
    except BaseException as error:
        if isinstance(error, asyncio.CancelledError):
            cancel_tls_negotiation(error)
        clear_variables(error, handled)
        raise


def _user_without_database(dsn: Hidden[str]) -> str:
    """Return the user whom the driver logs in as, if the DSN names no database, and otherwise an empty string."""
    if (match := _NO_DATABASE.fullmatch(dsn.value.partition("?")[0])) is None:
        return ""
    return unquote(match[1]) or os.environ.get("PGUSER") or getpass.getuser()


def _is_lost(error: Exception) -> bool:
    """Return whether an error without SQLSTATE says that the server is away, and not that a setting is wrong."""
    if isinstance(error, FileNotFoundError):  # a stopped server removes its socket; other files are certificates
        return any(place.name.endswith("create_unix_connection") for place in places_of(error))
    if isinstance(error, (ValueError, PermissionError)):  # such as an invalid option or an untrusted certificate
        return False
    return isinstance(error, (Unavailable, OSError, asyncpg.InterfaceError, asyncpg.InternalClientError))


def state_of(error: Exception) -> str:
    """Return the SQLSTATE of an error; empty if the server has not sent it."""
    return str(getattr(error, "sqlstate", None) or "")
