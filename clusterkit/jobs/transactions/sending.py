"""The producer's side: which transaction a new job depends on, and how it gets there.

A job is always checked and packed during the call, in the caller's thread and context. So errors reach the caller, hooks see
its trace, and later changes of the arguments do not count. The application's connection is used there too. Only the
`Sender` runs on the event loop of the queue.
"""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from importlib import import_module
from itertools import count
from typing import Any, NamedTuple, Protocol, TypeAlias, TypeVar, cast

from clusterkit import hooks
from clusterkit.errors import ClusterError, ConfigError, RemoteError, UsageError
from clusterkit.jobs.declaring.definition import JobType
from clusterkit.jobs.declaring.keys import KeyNeedsThread
from clusterkit.jobs.declaring.preparing import prepare, with_keys
from clusterkit.jobs.model.django_tasks import task_in
from clusterkit.jobs.model.outbox import OUTBOX, Row, new_row
from clusterkit.jobs.model.records import FORMAT, JobRecord
from clusterkit.jobs.running.django import in_request_thread
from clusterkit.jobs.storage.adding import add_all_prepared
from clusterkit.jobs.storage.table import BATCH, JobTable
from clusterkit.jobs.transactions import django, postgres
from clusterkit.jobs.transactions.committing import Mover
from clusterkit.jobs.transactions.drivers import Driver, driver_of, outside_transaction
from clusterkit.runtime import Tasks, entropy

T = TypeVar("T")
Options = TypeVar("Options", bound=Mapping[str, Any])
Call: TypeAlias = tuple[Sequence[Any], Mapping[str, Any]]
Prepared: TypeAlias = list[tuple[str, JobRecord]]

LOCATE = "outbox"
"""The query with which a client asks for `Sender.locate`."""
_NO_TRANSACTION = object()  # as ``connection``: the caller has looked
_PAUSE = 0.02  # seconds between two announcements of one process
_REMEMBERED = 86_400.0  # seconds for which `status` knows that an outbox of Django is in use

_numbers = count()  # they keep the order of rows between which the clock has not advanced


class Request(NamedTuple):
    """The jobs of one call of ``enqueue``, ``submit`` or ``enqueue_many``."""

    kind: JobType
    calls: Sequence[Call]
    options: Mapping[str, Any]


class Sender:
    """The part of a queue that serves jobs in transactions.

    ``reserve`` returns the ids for a request, ``group`` the name of the ring, and ``ask`` asks the member of a client.
    """

    def __init__(
        self,
        table: JobTable,
        tasks: Tasks,
        loop: asyncio.AbstractEventLoop | None,
        reserve: Callable[[Request], list[str]],
        group: Callable[[], str],
        ask: Callable[..., Awaitable[Any]] | None,
    ) -> None:
        self.loop = loop or asyncio.get_running_loop()
        self.group = group
        self.max_payload = table.max_payload
        self.is_isolated = False
        """For tests, whose queue is not in the application's PostgreSQL: such jobs are stored immediately."""
        self.aliases: set[str] = set()
        """The databases of Django into which rows were inserted."""
        self._table = table
        self._mover = Mover(table, self.loop)
        self._tasks = tasks
        self._reserve = reserve
        self._ask = ask
        self._address: postgres.Address | None = None
        self._news: dict[str, None] = {}  # the outboxes that have yet to be announced
        self._is_announcing = self._is_closed = False

    async def begin(self, request: Request) -> tuple["Sender", list[str]]:
        """Return itself and the ids of some new jobs."""
        return self, self._reserve(request)

    async def store(self, jobs: Prepared) -> None:
        """Enqueue prepared jobs now."""
        await add_all_prepared(self._table, jobs)

    async def address(self, outdated: postgres.Address | None = None) -> postgres.Address:
        """Return where the table is. The workers learn of it before any row exists, since the producer may die."""
        if self._address is None or self._address is outdated:
            address = await self.locate()
            await self._announce(postgres.NAME)
            self._address = address
        return self._address

    async def locate(self) -> postgres.Address:
        """Find or create the table in PostgreSQL. A client lets its member do that."""
        if self._ask is None:
            return await postgres.set_up(getattr(self._table.store._backend, "database", None))  # noqa: SLF001
        with suppress(TypeError, RemoteError):  # an earlier release takes it for a query of its index
            return postgres.Address(*await self._ask(LOCATE, []))
        raise ConfigError("the member of this client is of a release that has no outbox: upgrade it")

    async def _announce(self, name: str) -> None:
        await self._table.store.put(OUTBOX + name, [FORMAT], ttl=None if name == postgres.NAME else _REMEMBERED)

    def committed(self, alias: str, row_ids: Sequence[str] = ()) -> None:
        """Move some rows that the calling thread has committed to a database of Django, and announce any others."""
        if row_ids and not self._is_closed:
            self._mover.move(alias, row_ids)
        self.announce_soon(django.PREFIX + alias)

    def announce_soon(self, name: str) -> None:
        """Tell the workers to look at an outbox, from any thread. If that is lost, they look a moment later anyway."""
        with suppress(RuntimeError):  # the loop is closed
            self.loop.call_soon_threadsafe(self._add_news, name)

    def _add_news(self, name: str) -> None:
        self._news[name] = None
        if not (self._is_announcing or self._is_closed):
            self._is_announcing = True
            self._tasks.spawn(self._announce_news(), "announce")

    async def _announce_news(self) -> None:
        try:
            while self._news:
                del self._news[name := next(iter(self._news))]
                with suppress(ClusterError):
                    await self._announce(name)
                await asyncio.sleep(_PAUSE)
        finally:
            self._is_announcing = False

    def close(self) -> None:
        """Announce nothing more."""
        self._is_closed = True

    # -- from other threads and event loops

    def block(self, work: Callable[["Sender"], Awaitable[T]]) -> T:
        """Implement `Reach`."""
        if self._is_closed or not self.loop.is_running():
            raise UsageError("the node or client has stopped: keep it open until the transaction has ended")
        return asyncio.run_coroutine_threadsafe(_apply(work, self), self.loop).result()

    async def visit(self, work: Callable[["Sender"], Awaitable[T]]) -> T:
        """Implement `Visit`."""
        if asyncio.get_running_loop() is self.loop:
            return await work(self)
        return await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(_apply(work, self), self.loop))


async def _apply(work: Callable[[Sender], Awaitable[T]], sender: Sender) -> T:
    return await work(sender)


class Reach(Protocol):
    """How blocking code uses a sender."""

    def __call__(self, work: Callable[[Sender], Awaitable[T]], /) -> T:
        """Block until the work has ended on the sender's event loop."""


class Visit(Protocol):
    """How a coroutine uses a sender."""

    async def __call__(self, work: Callable[[Sender], Awaitable[T]], /) -> T:
        """Await the work on the sender's event loop."""


def may_depend(kind: JobType, options: Mapping[str, Any]) -> bool:
    """Return whether a new job may depend on a transaction. After `decide`, it does."""
    if (connection := options.get("connection")) is not None:
        return connection is not _NO_TRANSACTION
    if not (kind.options.on_commit or kind.options.in_transaction):
        return False
    if django.handler() is None:
        django.warn_of_absence(
            kind.name, "enqueue_in_transaction" if kind.options.in_transaction else "enqueue_on_commit"
        )
        return False
    return True


def _has_transaction(kind: JobType) -> bool:
    if kind.options.in_transaction:
        return django.transaction_for(kind.options.in_transaction) is not None
    django.check_autocommit()
    return bool(django.open_transactions())


def decide(kind: JobType, options: Options, backend: str = "") -> Options:
    """Look at the transactions of this thread, and return options with which the queue need not look again.

    It warns once if the author of the job, or of the Tasks ``backend`` with this alias, has not said what should happen.
    """
    if options.get("connection") is not None or django.handler() is None:
        return options
    if kind.options.on_commit or kind.options.in_transaction:
        return options if _has_transaction(kind) else cast("Options", {**options, "connection": _NO_TRANSACTION})
    if kind.options.on_commit is None and backend:
        django.warn_once(f"a task of TASKS[{backend!r}]", "its OPTIONS")
    elif kind.options.on_commit is None and kind.function is not None:
        django.warn_once(f"the job {kind.name!r}", "its @job")
    return options


async def depends(kind: JobType, options: Mapping[str, Any]) -> bool:
    """Return whether a job that `may_depend` on a transaction does. Async code has its ORM calls' transactions."""
    if options.get("connection") is not None:
        return True
    if threading.current_thread().name.startswith("clusterkit/"):
        return False  # this is the loop of `clusterkit.sync`, and Django's thread may be waiting for it
    return bool(await _in_djangos_thread(_has_transaction, kind))


def _in_djangos_thread(function: Callable[..., Any], *args: Any) -> Any:
    return import_module("asgiref.sync").sync_to_async(function)(*args)


async def send(sender: Sender, request: Request) -> list[str]:
    """Enqueue jobs that depend on a transaction, on any event loop. Return their ids."""
    connection = request.options.get("connection")
    if connection is None or django.is_connection(connection):
        return list(await _in_djangos_thread(send_blocking, sender.block, request))
    driver = driver_of(connection)
    try:
        return await _through_driver(driver, sender.visit, request)
    except KeyNeedsThread:
        keyed = await in_request_thread(partial(with_keys, *request))
        return await _through_driver(driver, sender.visit, request._replace(options=keyed))


def send_blocking(reach: Reach, request: Request, then: Callable[[list[str]], object] = lambda _: None) -> list[str]:
    """Do what `send` does in blocking code. With Django, ``then`` gets the ids when the jobs are certain to run."""
    connection, options = request.options.get("connection"), request.kind.options
    if connection is not None and not django.is_connection(connection):
        return _through_blocking_driver(driver_of(connection), reach, request)
    if connection is None and options.in_transaction:
        connection = django.transaction_for(options.in_transaction)
    if connection is not None:
        return _through_django(connection, reach, request, then)
    sender, ids = reach(lambda sender: sender.begin(request))
    jobs = _prepare(sender, request, ids)

    def store() -> None:
        try:
            reach(lambda sender: sender.store(jobs))
        except ClusterError as error:
            error.add_note(f"The transaction is committed, but its job {request.kind.name!r} may not be enqueued.")
            raise
        then(ids)

    django.after_commits(store)
    return ids


def _prepare(sender: Sender, request: Request, ids: list[str]) -> Prepared:
    kind, calls, options = request
    job_id, task = (ids[0], task_in(kind.name, calls[0][0])) if len(ids) == 1 else ("", "")
    with hooks.sending(hooks.Work("job", kind.name, id=job_id, task=task)) as headers:
        records = [prepare(kind, *call, headers, sender.max_payload, options) for call in calls]
    return list(zip(ids, records, strict=True))


def _pages(jobs: Prepared) -> list[list[Row]]:
    rows = [new_row(job_id, record, (next(_numbers) % 2**32).to_bytes(4) + entropy(8)) for job_id, record in jobs]
    return [rows[start : start + BATCH] for start in range(0, len(rows), BATCH)]


@dataclass
class _Commit:
    """The work after the commit for one call. The calls of a transaction share ``row_ids``, so the first moves all rows."""

    sender: Sender
    alias: str
    row_ids: list[str]
    then: Callable[[], object]

    def __call__(self) -> None:
        if row_ids := self.row_ids.copy():
            self.row_ids.clear()
            self.sender.committed(self.alias, row_ids)
        self.then()


def _through_django(connection: Any, reach: Reach, request: Request, then: Callable[[list[str]], object]) -> list[str]:
    django.check_installed(connection)
    if not (connection.in_atomic_block or django.is_manual(connection)):
        raise outside_transaction()
    django.check_table(connection)
    sender, ids = reach(lambda sender: sender.begin(request))
    sender.aliases.add(alias := connection.alias)
    pages = _pages(_prepare(sender, request, ids))
    for rows in pages:
        django.insert(alias, sender.group(), rows)
    if connection.in_atomic_block:
        callbacks = (entry[1] for entry in reversed(connection.run_on_commit))
        earlier = (one.row_ids for one in callbacks if isinstance(one, _Commit) and one.sender is sender)
        row_ids = next(earlier, [])
        row_ids += [row.id for rows in pages for row in rows]
        django.on_commit(connection, _Commit(sender, alias, row_ids, partial(then, ids)))
    else:  # Django does not report a manual commit
        sender.committed(alias)
        then(ids)
    return ids


async def _through_driver(driver: Driver, visit: Visit, request: Request) -> list[str]:
    if not await driver.is_in_transaction():
        raise outside_transaction()
    sender, ids = await visit(lambda sender: sender.begin(request))
    jobs = _prepare(sender, request, ids)
    if sender.is_isolated:
        await visit(lambda sender: sender.store(jobs))
        return ids
    address = await visit(Sender.address)
    if address.problem_in(await driver.fetch(address.probe())):
        address = await visit(partial(Sender.address, outdated=address))
        if problem := address.problem_in(await driver.fetch(address.probe())):
            raise ConfigError(problem)
    for rows in _pages(jobs):
        await driver.insert(address.table, rows)
    sender.announce_soon(postgres.NAME)  # no driver reports its commit, so the workers look several times
    return ids


def _through_blocking_driver(driver: Driver, reach: Reach, request: Request) -> list[str]:
    async def visit(work: Callable[[Sender], Awaitable[T]]) -> T:
        return reach(work)

    if driver.is_async:
        raise TypeError(
            "connection= is async: use it with `await node.jobs.submit(...)` of clusterkit.Node or connect()"
        )
    try:
        _through_driver(driver, visit, request).send(None)
    except StopIteration as stop:
        return list(stop.value)
    raise AssertionError("a blocking connection has suspended")
