"""Loads values from the source: one load at a time for each key, and a limited number of loads in total.

All callers that want a key, on this node and others, share its load. If one gives up, the load continues for the
others. The key's former owners are asked first, then the source. If the key is invalidated during a load, the current
callers still get its value, but new callers start a new load. Other nodes ask repeatedly while they wait, so they
name the load by its number.

A load that has to queue for a slot is dropped when its last caller has gone, so the queue is never longer than the
number of callers. A load that has begun always finishes, because the source may be doing its work anyway.

A load serves every caller, so it sees the context variables of no request, even if that request created the group.
Each load starts from a copy of the node's context. Of the group's creator, only the Flask application is remembered.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import dataclass, field
from functools import partial
from inspect import isawaitable, iscoroutinefunction
from itertools import count
from typing import Any, NamedTuple, TypeVar

from clusterkit.base.checks import Duration, check_count, check_seconds
from clusterkit.base.foreign_errors import printable
from clusterkit.base.tally import RecentCounts
from clusterkit.base.trackers import isolated
from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.kernel.exceptions import pack_exception
from clusterkit.core.values.typed import ValueType
from clusterkit.errors import LoadFailed, MessageTooLarge, NoSuchServer, UnknownKey, UnsupportedPayload
from clusterkit.runtime import Tasks, Threads, now
from clusterkit.runtime.cancellation import Observed, is_cancelled
from clusterkit.runtime.frameworks import QueryThread, application_context, call_and_clean_up, flask_application
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.cache.invalidations import Invalidation
from clusterkit.services.cache.results import Source
from clusterkit.services.cache.store import CacheEntry, CacheStore, entry_of, missing

logger = logging.getLogger("clusterkit.cache")

T = TypeVar("T")
_LOG_INTERVAL = 10.0  # seconds; while a source is down, every load fails
Loader = Callable[[str], Awaitable[Any] | Any]


class LoadFailure(NamedTuple):
    """The reason why there is no value. Each caller gets its own error object."""

    text: str
    cause: BaseException | None = None

    def error(self) -> LoadFailed:
        """Return a new `LoadFailed` with the text and the cause of this failure."""
        error = LoadFailed(self.text)
        error.__cause__ = self.cause
        return error


@dataclass(slots=True)
class Loaded:
    """An entry (even for a missing key), and where it came from.

    The source "hit" means that this node held the entry. As the result of a load, that is a stale entry.
    """

    entry: CacheEntry
    source: Source
    cause: Exception | None = None
    """For a missing key that was loaded on this node: the loader's error, with its traceback."""


Outcome = Loaded | LoadFailure
_MAX_TEXT = 1_000  # characters of an error's text
_MAX_CAUSE = 4_096  # bytes
_TOO_SLOW = "the loader took longer than"
_NO_THREAD = "earlier calls of the loader, which may need a timeout, have held all its threads for"
_IDLE = 5.0  # seconds until an idle thread exits
_CLOSED = LoadFailure("the cache group was closed")  # other nodes get no reply: they see that the actor stopped
Callback = Callable[[Outcome | int], object]


@dataclass(slots=True)
class Load:
    """One load of a key, with the futures of its local callers and the callbacks that answer other nodes.

    While the load is slow, the callbacks get its ``number`` instead of an outcome, so that their nodes ask again.
    """

    key: str
    number: int
    waiting: list[asyncio.Future[Outcome]] = field(default_factory=list)
    callbacks: list[Callback] = field(default_factory=list)
    timer: ResettableTimer = field(default_factory=ResettableTimer)
    """Set while another node waits, which includes the time between two of its requests."""
    queued: asyncio.Task[Any] | None = None
    """The task of the load, while it waits for its first slot."""
    skips_former: bool = False  # a caller cannot read what other nodes hold
    outcome: Outcome | None = None

    @property
    def is_wanted(self) -> bool:
        """Whether any caller still waits. The latest caller most likely does, so it is checked first."""
        return self.timer.is_set or any(not future.done() for future in reversed(self.waiting))


@dataclass(slots=True)
class LoadCounts:
    """Counters of the loads, and of the reads that this node could not answer from its memory."""

    misses: int = 0
    loads: int = 0
    errors: int = 0
    unknown: int = 0
    handed_over: int = 0
    stale: int = 0
    problems: RecentCounts[str] = field(default_factory=lambda: RecentCounts(limit=2))
    """Failed loads and late reads, for ``clusterkit status``."""


class Slot:
    """The right of one load to use the source: ``async with Slot(free, threads):``.

    A loader that waits for a cache gives up its slot meanwhile. Otherwise loaders that read their own cache could hold
    every slot, and the loads that they wait for would never start. The same can happen between two groups or two nodes,
    so a slot is given up whichever cache and owner is asked.
    """

    def __init__(self, free: asyncio.Semaphore, threads: Threads) -> None:
        self._free = free
        self._threads = threads
        self._is_held = self._is_open = False
        self._waits = 0  # a loader may wait for several keys at a time

    async def __aenter__(self) -> None:
        await self._free.acquire()
        self._is_held = self._is_open = True
        CURRENT_SLOT.set(self)  # each load has its own task

    async def __aexit__(self, *_: object) -> None:
        self._is_open = False
        self._release()

    def _release(self) -> None:
        if self._is_held:
            self._is_held = False
            self._free.release()

    async def lend_during(self, waiting: Awaitable[T]) -> T:
        """Release this loader's slot while it awaits the cache read ``waiting``, and return the result.

        The loader acquires a slot again when the last of its concurrent reads has finished.
        """
        self._waits += 1
        self._threads.limit += 1  # a plain loader keeps its thread while it waits
        self._release()
        try:
            value = await waiting
        except Exception:
            await self._take_back()
            raise
        else:
            await self._take_back()
            return value
        finally:
            self._threads.limit -= 1
            self._waits -= 1

    async def _take_back(self) -> None:
        if self._is_open and self._waits == 1:
            await self._free.acquire()
            if self._is_open and self._waits == 1:
                self._is_held = True
            else:  # the load has finished meanwhile, or is waiting again
                self._free.release()


CURRENT_SLOT: ContextVar[Slot | None] = ContextVar("clusterkit_cache_slot", default=None)
"""The slot of the loader in which the caller runs."""


class Loads:
    """The loads of one node for one group.

    ``ask_former`` returns the entry of a former owner, or None. Up to ``limit`` loads run concurrently, each for up to
    ``timeout`` seconds. A packed value has at most ``max_value`` bytes. After ``slow_after`` seconds, waiting nodes are
    notified that a load is still running. ``is_stopping`` returns whether the program may have closed the source.
    ``parent`` has the node's context.
    """

    def __init__(  # noqa: PLR0913 - keyword options
        self,
        group: str,
        store: CacheStore,
        loader: Loader | None,
        ask_former: Callable[[str], Awaitable[CacheEntry | None]],
        *,
        limit: int,
        timeout: Duration,
        max_value: int,
        slow_after: float,
        value_type: ValueType | None,
        is_stopping: Callable[[], bool],
        parent: Tasks,
    ) -> None:
        self.is_stopping = is_stopping
        self._value_type = value_type
        self.counts = LoadCounts()
        self._group = group
        self._store = store

        # Where values come from, and the limits of a load.
        self.has_loader = loader is not None
        self._loader = loader
        self._warnings = WarningLimit(interval=_LOG_INTERVAL)
        self._is_async = iscoroutinefunction(loader) or iscoroutinefunction(
            getattr(type(loader), "__call__", None)  # noqa: B004 - a loader may be an object with __call__
        )
        self._ask_former = ask_former
        self._timeout = check_seconds("load_timeout", timeout)
        self._max_value = max_value
        self._slow_after = slow_after

        # The loads that are under way.
        self._free = asyncio.Semaphore(check_count("load_limit", limit))
        self._running: dict[str, Load] = {}  # by key: the load that a new caller joins
        self._numbers = count(1)
        self._slow: dict[tuple[str, int], Load] = {}  # by key and number: another node will ask about these again

        self._app = flask_application() or parent.context.copy().run(flask_application)
        self._query_thread = QueryThread()
        self._threads = Threads(limit, f"clusterkit/cache/{group}", idle=_IDLE)
        self._tasks = Tasks(f"cache/{group}", parent)

    async def wait(self, key: str, *, brief: bool, skips_former: bool = False) -> Outcome:
        """Load ``key``, or wait for a load of the key that is already running, and return the outcome.

        With ``brief``, which a node uses for keys that it does not own, the value is kept only for ``hot_ttl``.
        """
        if (stale := self._serve_during_retry(key)) is not None:
            return stale
        future: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        load = self._load(key, brief=brief)
        load.skips_former |= skips_former
        load.waiting.append(future)
        try:
            return await future
        finally:
            if load.queued is not None:  # not immediately, so that a caller that asks again keeps its place
                future.get_loop().call_soon(self._drop_if_unwanted, load)

    def call_back(self, key: str, callback: Callback, number: int, *, brief: bool) -> None:
        """Load ``key`` for another node, and call ``callback`` with the outcome.

        If the other node is repeating its request, ``number`` identifies the load that it is waiting for.
        """
        if (stale := self._serve_during_retry(key)) is not None:
            callback(stale)
            return
        load = self._slow.get((key, number)) or self._load(key, brief=brief)
        if load.outcome is not None:  # it has ended between two requests
            callback(load.outcome)
            return
        if not load.callbacks:
            load.timer.call_later(self._slow_after, self._report_slow, load)
        load.callbacks.append(callback)

    def serve_stale(self, key: str) -> Loaded | None:
        """Return the expired value of a key, if ``stale_if_error`` allows it."""
        if (entry := self._store.find_stale(key, now())) is None:
            return None
        self.counts.stale += 1
        return Loaded(entry, "hit")

    def _serve_during_retry(self, key: str) -> Loaded | None:
        """Return the expired value of ``key`` if its last load has failed and a new load is running, or else None."""
        entry = self._store.find_stale(key, now()) if key in self._running else None
        return self.serve_stale(key) if entry is not None and entry.reload_failed else None

    def forget(self, invalidation: Invalidation) -> None:
        """Forget the running loads of the invalidated keys, so that later callers start new loads."""
        for key in [key for key in self._running if invalidation.covers(key)]:
            del self._running[key]

    async def aclose(self) -> None:
        """Cancel all loads. Their callers get a `LoadFailure`."""
        await self._tasks.aclose()
        self._threads.close()
        while self._slow:
            self._slow.popitem()[1].timer.cancel()

    def _load(self, key: str, *, brief: bool) -> Load:
        load = self._running.get(key)
        if load is None:
            load = self._running[key] = Load(key, next(self._numbers))
            self._tasks.spawn(self._run(key, load, brief=brief), "load", isolated(self._tasks.context))
        return load

    def _report_slow(self, load: Load) -> None:
        callbacks, load.callbacks = load.callbacks, []
        if callbacks:  # their nodes have this long to ask again
            load.timer.call_later(self._slow_after, self._report_slow, load)
            self._slow[load.key, load.number] = load
        else:
            self._slow.pop((load.key, load.number), None)
        for callback in callbacks:
            callback(load.number)
        self._drop_if_unwanted(load)

    def _drop_if_unwanted(self, load: Load) -> None:
        if load.queued is not None and not load.is_wanted:
            load.queued.cancel()
            self._remove(load)  # now, so that no caller joins it before its task has ended

    def _remove(self, load: Load) -> None:
        load.queued = None
        if self._running.get(load.key) is load:
            del self._running[load.key]

    async def _run(self, key: str, load: Load, *, brief: bool) -> None:
        outcome: Outcome = _CLOSED
        try:
            outcome = await self._obtain(key, load, brief=brief)
        finally:
            self._remove(load)
            if (key, load.number) not in self._slow:  # otherwise its timer removes it from there
                load.timer.cancel()
            for future in load.waiting:
                if not future.done():
                    future.set_result(outcome)
            callbacks, load.callbacks = load.callbacks, []
            if outcome is not _CLOSED:
                load.outcome = outcome
                for callback in callbacks:
                    callback(outcome)

    async def _obtain(self, key: str, load: Load, *, brief: bool) -> Outcome:
        """Get a key's entry from a former owner or else from the source, store the entry, and return the outcome."""
        max_age = self._store.limits.hot_ttl if brief else None
        began = self._store.log.seq
        if not load.skips_former and (entry := await self._ask_former(key)) is not None:
            self.counts.handed_over += 1
            self._store.keep(key, entry, began, now(), max_age=max_age)
            return Loaded(entry, "peer")

        # Ask the source. A load that must queue for a slot can be dropped until it has the slot.
        cause = None
        if self._free.locked():
            load.queued = asyncio.current_task()
            self._drop_if_unwanted(load)  # its callers may have left while the former owners were asked
        async with Slot(self._free, self._threads):
            load.queued = None
            began = self._store.log.seq  # an invalidation during the wait does not make the source's value stale
            try:
                entry = await Observed(self._ask_source(key))
            except (KeyError, UnknownKey) as error:
                self.counts.unknown += 1
                entry, cause = missing(_packed_cause(error)), error
            except BaseException as error:  # even a loader's `SystemExit` must not stop the node
                if not isinstance(error, Exception) and (is_cancelled(error) or isinstance(error, KeyboardInterrupt)):
                    raise
                return self._failed(key, error)

        if not (entry.is_missing and self.is_stopping()):  # a closed source may raise KeyError for any key
            self._store.keep(key, entry, began, now(), max_age=max_age)
        return Loaded(entry, "load", cause)

    async def _ask_source(self, key: str) -> CacheEntry:
        loader = self._loader
        if loader is None:
            raise NoSuchServer("no owner of the key can be reached, and this node has no loader")
        self.counts.loads += 1
        problem = _TOO_SLOW if self._is_async else _NO_THREAD

        def call() -> Any:
            nonlocal problem
            problem = _TOO_SLOW
            with application_context(self._app, self._group):
                value = loader(key)
                return value if self._app is None or isawaitable(value) else self._checked(key, value)

        # In Flask, a value is packed while its session is open, because a row may load its fields lazily.
        try:
            async with asyncio.timeout(self._timeout) as limit:
                value: Any = None if self._is_async else await self._threads.run(partial(call_and_clean_up, call))
                if self._is_async or isawaitable(value):
                    with application_context(self._app, self._group):
                        value = await self._query_thread.run(loader(key) if self._is_async else value)
                        return self._checked(key, value)
        except TimeoutError:
            if limit.expired():
                raise TimeoutError(f"{problem} {self._timeout:g} s") from None
            raise
        return value if isinstance(value, CacheEntry) else self._checked(key, value)

    def _checked(self, key: str, value: Any) -> CacheEntry:
        try:
            if self._value_type is not None:
                value = self._value_type.pack(value, self._max_value)
            entry = entry_of(value, self._max_value)
        except MessageTooLarge as error:
            raise UnsupportedPayload(str(error)) from None
        if len(entry.body) > (room := self._max_value - len(key.encode())):
            raise UnsupportedPayload(f"the value has {len(entry.body)} bytes; the maximum is {room}")
        return entry

    def _failed(self, key: str, error: BaseException) -> Outcome:
        self.counts.errors += 1
        self.counts.problems.add("failed to load a value", now(), text=_text_of(error))
        if self._loader is not None and self._warnings.allows(now=now()):
            fields = {"cache": self._group, "key": key}
            text = "the loader of cache %r failed for the key %.200r: %s"
            logger.warning(text, self._group, key, _text_of(error), exc_info=printable(error), extra=fields)
        if (stale := self.serve_stale(key)) is not None:
            stale.entry.reload_failed = True
            return stale
        return LoadFailure(f"{key!r} of cache {self._group!r} could not be loaded: {_text_of(error)}", error)


def _packed_cause(error: Exception) -> bytes:
    """Return a loader's `KeyError` in packed form, or empty bytes for any other error or one that is too large.

    Other nodes and later callers get the error, because it may indicate a bug in the loader instead of a missing key.
    """
    packed = pack_exception(error, trace=False) if isinstance(error, KeyError) else b""
    return packed if len(packed) <= _MAX_CAUSE else b""


def _text_of(error: BaseException) -> str:
    """Describe an error in text that can be sent, even if its class has a broken ``__str__``."""
    name = type(error).__name__
    try:
        text = str(error)
    except Exception:  # noqa: BLE001 - a user's __str__
        return name
    if len(text) > _MAX_TEXT:
        text = f"{text[:_MAX_TEXT]}..."
    return f"{name}: {text}".encode("utf-8", "backslashreplace").decode() if text else name
