"""`IsolatedJobs`: a queue for the tests of code that enqueues. See docs/guides/testing.md.

It is the real queue, on a private node with a temporary database. While it is open, the nodes and clients of this process
lead there and start no worker. Each `IsolatedJobs.run` opens a real worker, and closes it when nothing is left to do.
`clusterkit.testing.eager_jobs` runs jobs when they are enqueued instead.
"""

# ruff: noqa: SLF001 - like a mock, it replaces private parts of the library

import asyncio
import inspect
import secrets
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from itertools import count
from math import inf
from queue import SimpleQueue
from tempfile import TemporaryDirectory
from typing import Any, Self
from unittest.mock import AsyncMock, patch

from clusterkit.client.client import ClusterClient
from clusterkit.client.target import Target
from clusterkit.core.checks import Duration, to_seconds
from clusterkit.errors import ConfigError, JobFailed, UsageError
from clusterkit.jobs.capability import LazyJobs
from clusterkit.jobs.declaring.declarations import order_for
from clusterkit.jobs.declaring.definition import JobType, check_int, job_type
from clusterkit.jobs.dispatch.schedules import Schedules
from clusterkit.jobs.model.info import JobInfo, describe_job
from clusterkit.jobs.model.records import FAILED, FINAL, JOB, WAITING, JobRecord, job_id_of, load
from clusterkit.jobs.producing.handle import JobHandle
from clusterkit.jobs.producing.queue import JobName
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.transactions.drainer import Drainer
from clusterkit.jobs.transactions.sending import depends, may_depend
from clusterkit.jobs.working.worker import Worker
from clusterkit.node import Node
from clusterkit.runtime import wall_time
from clusterkit.sync import loop, shared
from clusterkit.sync.groups import groups
from clusterkit.testing.eager_jobs import EagerJobs, Mode
from clusterkit.testing.job_shortcuts import has_timeout, may_wake, simplified, wake
from clusterkit.testing.outbox_jobs import drain, drain_in_this_thread
from clusterkit.transport.tcp import TcpNetwork

_POLL = 0.005  # seconds between two looks at the queue, for each hundred jobs in it


class IsolatedJobs:
    """Collects the jobs that this process enqueues, and runs them on request. Use it with ``with`` or ``async with``.

    With ``eager``, a job runs before the call that enqueues it returns. With ``propagate``, that call then raises the
    exception of a job that has failed. With ``delayed``, a job's ``delay`` or ``at`` is skipped.
    """

    _current: "IsolatedJobs | None" = None

    def __init__(self, *, eager: bool = False, propagate: bool = True, delayed: bool = True) -> None:
        for name, value in {"eager": eager, "propagate": propagate, "delayed": delayed}.items():
            if not isinstance(value, bool):
                raise ConfigError(f"{name} is {value!r:.80}: it must be True or False")
        self._mode = Mode(propagate, delayed) if eager else None
        self._is_for_suite = False
        self._kinds: dict[str, JobType] = {}
        self._numbers = count()
        self._cookie = secrets.token_hex()
        self._stack = AsyncExitStack()
        self._calls: SimpleQueue[Callable[[], object] | None] | None = None  # for the thread that waits in `run`

    @classmethod
    def _for_suite(cls, **options: bool) -> Self:
        """Return a queue for many tests. One of them may open its own, which takes over until it closes."""
        queue = cls(**options)
        queue._is_for_suite = True
        return queue

    def __enter__(self) -> Self:
        return loop.run(self._open(), may_block_loop=True)

    def __exit__(self, *_: object) -> None:
        loop.run(self._stack.aclose(), may_block_loop=True)

    async def __aenter__(self) -> Self:
        return await loop.arun(self._open())

    async def __aexit__(self, *_: object) -> None:
        await loop.arun(self._stack.aclose())

    async def _open(self) -> Self:
        if self._current is not None and self._current._is_for_suite:
            return await self._take_over(self._current)
        if self._current is not None:
            raise UsageError("an IsolatedJobs is open already, and a process can have only one: use that one")
        async with AsyncExitStack() as stack:
            self._database, self._seed = f"sqlite:///{stack.enter_context(TemporaryDirectory())}/jobs.db", ""
            self._node = await stack.enter_async_context(Node(**self._settings()))
            self._seed, self._queue = self._node.id.address, LazyJobs.of(self._node).get()
            self._queue._sender.is_isolated = True
            self._eager = EagerJobs(self._node, self._settings, self._kind_named, self._mode)
            client = await stack.enter_async_context(ClusterClient(*self._way_in()))
            for owner, name, replacement in self._replacements(client):
                stack.enter_context(patch.object(owner, name, replacement))
            self._stack = stack.pop_all()
        return self

    async def _take_over(self, suite: "IsolatedJobs") -> Self:
        for name in ("_kinds", "_numbers", "_cookie", "_database", "_seed", "_node", "_queue", "_eager"):
            setattr(self, name, getattr(suite, name))
        await self._clear()
        self._stack.enter_context(patch.object(IsolatedJobs, "_current", self))
        self._stack.enter_context(patch.object(self._eager, "mode", self._mode))
        return self

    # -- leading the program here

    def _settings(self) -> dict[str, Any]:
        environ = {"CLUSTERKIT_RING": "test", "CLUSTERKIT_SEEDS": self._seed}
        address = f"test-{next(self._numbers)}@127.0.0.1:0"
        return {"address": address, "cookie": self._cookie, "database": self._database, "environ": environ}

    def _way_in(self) -> tuple[Target, TcpNetwork]:
        return Target(self._seed, (), self._cookie, ""), TcpNetwork(None)

    def _replacements(self, client: ClusterClient) -> list[tuple[object, str, Any]]:
        enter, connect, pack = Node.__aenter__, ClusterClient.open, JobType.pack_arguments

        async def open_node(node: Node) -> Node:
            if node._kernel is None and (node._settings.is_group or node._settings.ring):
                Node.__init__(node, **self._settings())
            elif node._kernel is None:  # the program joins a ring itself, if any
                node._settings = replace(node._settings, database=None, state_dir=None)
                node._prepare(is_tagged=False)
            return await enter(node)

        async def open_client(opened: ClusterClient) -> ClusterClient:
            opened._target, opened._network = self._way_in()
            return await connect(opened)

        async def get_shared(lazy: shared.Lazy[Any]) -> Node | ClusterClient:
            return self._node if any(lazy is group.node for group in groups.by_name.values()) else client

        def pack_arguments(kind: JobType, *call: Any) -> tuple[bytes, bytes]:
            self._learn([kind])
            return pack(kind, *call)

        jobs = property(lambda _: _Relay(self._queue, self._learn, self._eager))
        return [
            (IsolatedJobs, "_current", self),
            (Node, "__aenter__", open_node),
            (ClusterClient, "open", open_client),
            (shared.Lazy, "get", get_shared),
            (shared.SharedNode, "opened", None),  # so that no store reads the file of an open node directly
            (Node, "jobs", jobs),
            (ClusterClient, "jobs", jobs),
            (JobType, "pack_arguments", pack_arguments),
            (Schedules, "review", AsyncMock(return_value=inf)),  # saved schedules do not run either
            (Drainer, "start", lambda _: None),  # it would not use the test's connection
            *self._eager.replacements(),
        ]

    def _learn(self, kinds: Iterable[JobType]) -> None:
        self._kinds |= {kind.name: kind for kind in kinds if kind.function is not None}

    def _learn_declared(self) -> None:
        for group in list(groups.by_name.values()):
            self._learn(kind for slots in group.declared.slots.values() for kind in slots.kinds)

    def _kind_named(self, name: str) -> JobType | None:
        if name not in self._kinds:
            self._learn_declared()
        return self._kinds.get(name)

    # -- for the test

    def _check_open(self) -> None:
        if self._current is not self:
            raise UsageError("this queue is not open: use it inside `with IsolatedJobs() as queue:`")

    def enqueued(self, job: JobName | None = None, *, state: str | None = None) -> list[JobInfo]:
        """Return the jobs of one name or all, in one state or all, the oldest first. It also works in async code."""
        self._check_open()
        drain_in_this_thread(self._queue._sender)

        async def read() -> list[JobInfo]:
            return [info async for info in self._queue.list(job, state=state)]

        return sorted(loop.run(read(), may_block_loop=True), key=lambda info: (info.enqueued_at, info.id))

    def clear(self) -> None:
        """Forget all jobs, and resume those that are paused. It also works in async code."""
        self._check_open()
        loop.run(self._clear(), may_block_loop=True)

    def _clear_for_next_test(self) -> None:
        if self._current is self:  # otherwise the tests of a class or module share a queue of their own
            self.clear()

    async def _clear(self) -> None:
        self._queue._known.clear()  # another test may have a job of the same name
        self._queue._sender.aliases.clear()
        store = self._queue._table.store
        for key in [key async for key, _ in store.items()]:
            await store.delete(key)

    def run(self, *jobs: Callable[..., Any], **options: Any) -> list[JobInfo]:
        """Do what `arun` does, in blocking code. With a concurrency of 1, plain functions run in this thread."""
        self._check_open()
        if asyncio._get_running_loop() is not None:
            raise UsageError("run() would block the event loop of this test: use `await arun()`")
        calls = self._calls = SimpleQueue()
        done = asyncio.run_coroutine_threadsafe(self.arun(*jobs, **options), self._node.kernel.loop)
        done.add_done_callback(lambda _: calls.put(None))
        try:
            while (call := calls.get()) is not None:
                call()
            return done.result()
        finally:
            self._calls = None
            done.cancel()

    async def arun(
        self,
        *jobs: Callable[..., Any],
        delayed: bool = False,
        check: bool = True,
        concurrency: int = 1,
        timeout: Duration = 60,
    ) -> list[JobInfo]:
        """Run all jobs, or those of some functions, until none is left. Return those that have ended, in that order.

        This includes the jobs that they enqueue, and with ``delayed`` those that now wait for their ``delay`` or ``at``,
        or for the ``timeout`` of a wait.
        Retries and sleeps do not wait, limits do not apply, and no job gets its own process. Raises `JobFailed` unless
        ``check`` is false, `TimeoutError`, and `UsageError` for a job whose function is unknown.
        """
        self._check_open()
        self._learn_declared()
        self._learn(chosen := [*map(job_type, jobs)])
        began, concurrency = wall_time(), check_int(concurrency, "concurrency", 1)
        async with Node(**self._settings()) as node:
            queue = LazyJobs.of(node).get()
            await drain(self._queue._sender, queue._table, self._calls)
            early = await _read(queue._table) if delayed else {}
            worker = queue._become_worker()
            if self._calls is not None and concurrency == 1:
                vars(worker.runner.threads)["start"] = self._calls.put
            try:
                async with asyncio.timeout(timeout := to_seconds("timeout", timeout)):
                    records = await self._work(worker, queue._table, {kind.name for kind in chosen}, early, concurrency)
            except TimeoutError:
                await queue.cancel_all()  # this also frees a job that waits for another one in the test's thread
                text = f"the jobs have not ended within {timeout} s. One that waits for a result needs concurrency=2"
                raise TimeoutError(text) from None
        ended = sorted(
            (record.finished, job_id, record) for job_id, record in records.items() if record.finished >= began
        )
        for _, job_id, record in ended:
            if check and record.state == FAILED and not record.parent:
                text = f"job {job_id!r} ({record.name}) failed: {record.error}\n{record.traceback}"
                raise JobFailed(text.strip(), error=record.error, traceback=record.traceback)
        return [describe_job(job_id, record, wall_time()) for _, job_id, record in ended]

    async def _work(
        self, worker: Worker, table: JobTable, names: set[str], early: Collection[str], concurrency: int
    ) -> dict[str, JobRecord]:
        """Run the jobs of some ``names`` or all, and return the records. The ``early`` ones do not wait until they are due.

        It ends when two looks at the queue agree that nothing is left, because one look is no snapshot.
        """
        former = None
        while True:
            await drain(self._queue._sender, table, self._calls)
            records = await _read(table)
            known = set(self._kinds)
            if new := (known & names if names else known) - worker.stats.keys():
                worker.add([simplified(self._kinds[name]) for name in new], concurrency, order_for(concurrency))
            is_busy, asleep = any(record.unsettled for record in records.values()), {}
            for job_id, record in records.items():
                if record.state in FINAL or (names and record.name not in names):
                    continue
                if record.state == WAITING and record.due > wall_time():
                    if may_wake(record, is_early=job_id in early):
                        asleep[job_id] = record
                elif record.name in self._kinds:
                    is_busy = True
                else:
                    raise UsageError(f"the job {record.name!r} was enqueued by name: pass its function to run()")
            if not (is_busy or asleep) and records == former:
                return records
            first = {job_id: record for job_id, record in asleep.items() if not has_timeout(record)} or asleep
            for job_id, record in () if is_busy else first.items():
                await wake(table, job_id, record)
            former = records
            await asyncio.sleep(_POLL * (1 + len(records) // 100))


async def _read(table: JobTable) -> dict[str, JobRecord]:
    return {job_id_of(key): load(JobRecord, key, value) async for key, value in table.store.items(JOB)}


class _Relay:
    """Lets any event loop use a queue or a handle that lives on the background loop. Declaring a worker starts none."""

    def __init__(self, target: object, learn: Callable[[Iterable[JobType]], None], eager: EagerJobs) -> None:
        self._target = target
        self._learn = learn
        self._eager = eager

    def work(self, *jobs: JobName, **_: Any) -> None:
        self._learn(map(job_type, jobs))

    async def cron(self, job: JobName, *_: Any, **__: Any) -> None:
        self.work(job)

    async def declare(self, _: object) -> None:
        """Do nothing: a run reads the declarations of blocking nodes."""

    async def _add(self, method: str, job: JobName, /, *args: Any, **kwargs: Any) -> Any:
        """Enqueue. A job that depends on a transaction stays on this loop, which has the application's connection."""
        kind, options = job_type(job), {} if method == "enqueue" else kwargs
        stays = may_depend(kind, options) and await depends(kind, options)
        work = getattr(self._target, method)(job, *args, **kwargs)
        return self._relayed(await self._eager.after(work if stays else loop.arun(work)))

    def __getattr__(self, name: str) -> Any:
        if name in ("enqueue", "submit", "enqueue_many"):
            return partial(self._add, name)
        value = getattr(self._target, name)
        return (lambda *args, **kwargs: self._relayed(value(*args, **kwargs))) if inspect.ismethod(value) else value

    def _relayed(self, value: Any) -> Any:
        if inspect.iscoroutine(value):
            return self._await(value)
        if inspect.isasyncgen(value):
            return self._iterate(value)
        if isinstance(value, list):
            return [*map(self._relayed, value)]
        return _Relay(value, self._learn, self._eager) if isinstance(value, JobHandle) else value

    async def _await(self, work: Coroutine[Any, Any, Any]) -> Any:
        return self._relayed(await self._eager.after(loop.arun(work)))

    async def _iterate(self, items: Any) -> AsyncIterator[Any]:
        try:
            while (item := await loop.arun(anext(items, None))) is not None:
                yield item
        finally:
            await loop.arun(items.aclose())
