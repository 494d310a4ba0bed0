"""Storages for the ``limits`` package, and so for Flask-Limiter and slowapi.

Importing this module registers ``clusterkit://GROUP`` and ``async+clusterkit://GROUP``. Each limit is one key, and each hit
is one atomic update of it, so all three strategies are exact across workers.
"""

import re
import time
from collections.abc import Callable
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from limits import storage
from limits.aio import storage as async_storage
from limits.errors import StorageError

from clusterkit.base.redaction import hides_variables
from clusterkit.contrib.access import Access, Work
from clusterkit.contrib.disposable import CheckedAccess, open_store
from clusterkit.contrib.pieces import store_key
from clusterkit.contrib.windows import Exceeded, MovingWindow, SlidingWindow, acquire_moving, acquire_sliding
from clusterkit.errors import ClusterError, ConfigError
from clusterkit.runtime import wall_time
from clusterkit.services.store.store import Store
from clusterkit.sync.servers import runs_web_server


def _store_of(uri: str, options: dict[str, Any], *, is_blocking: bool) -> CheckedAccess:
    """Return the store that a URI names. Options come from its query and from keywords, which take precedence."""
    parts = urlsplit(uri)
    if not parts.netloc or parts.path.strip("/") or ":" in parts.netloc or "@" in parts.netloc:
        raise ConfigError("the URI of a clusterkit storage names only a group, as in 'clusterkit://shop'")
    query: dict[str, Any] = dict(parse_qsl(parts.query, keep_blank_values=True))
    if "seeds" in query:
        query["seeds"] = query["seeds"].split(",")
    for flag in query.keys() & {"fsync", "disposable"}:
        query[flag] = {"true": True, "false": False}.get(query[flag].lower(), query[flag])
    if re.fullmatch(r"[0-9]+(_[0-9]+)*", query.get("max_size", "")):
        query["max_size"] = int(query["max_size"])
    options = query | options
    name, fsync, role = options.pop("store", "limits"), options.pop("fsync", True), options.pop("role", None)
    disposable, max_size = options.pop("disposable", False), options.pop("max_size", None)
    if max_size is not None and disposable is False:
        raise ConfigError("max_size needs disposable=true: other rate limits are never evicted")
    access = Access(parts.netloc, role, runs_web_server, may_block_loop=is_blocking, **options)
    return open_store(access, name, fsync, disposable, max_size)


class _StorageBase:
    """The methods that both storages share. It comes before the library's classes among their base classes.

    In `Storage`, each method returns its result. In `AsyncStorage` it returns an awaitable, and ``limits`` wraps it in
    an async method.
    """

    @hides_variables
    def __init__(self, uri: str, wrap_exceptions: bool = False, **options: Any) -> None:
        super().__init__(uri, wrap_exceptions=wrap_exceptions)  # type: ignore[call-arg]
        self._limits = limits = _store_of(uri, options, is_blocking=not isinstance(self, AsyncStorage))
        self._run: Callable[[Work[Any]], Any] = limits.arun if isinstance(self, AsyncStorage) else limits.run

    @property
    def base_exceptions(self) -> type[Exception]:
        """The errors that ``wrap_exceptions`` wraps."""
        return ClusterError

    def incr(self, key: str, expiry: int, amount: int = 1) -> Any:
        """Add to a fixed window, and return its count."""
        self._limits.access.serving.begin()
        return self._run(lambda store: store.increment(store_key(_FIXED + key), amount, ttl=expiry))

    def get(self, key: str) -> Any:
        """Return the count of a fixed window."""
        return self._run(partial(_count, key))

    def get_expiry(self, key: str) -> Any:
        """Return the Unix time at which a fixed window ends."""
        return self._run(partial(_expiry, key))

    def acquire_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> Any:
        """Add to a moving window if the amount fits, and return whether it does."""

        def hit(state: Any) -> list[Any]:
            return acquire_moving(state, wall_time(), limit, expiry, amount)

        self._limits.access.serving.begin()
        return self._run(partial(_acquire, _MOVING + key, hit, expiry))

    def get_moving_window(self, key: str, limit: int, expiry: int) -> Any:  # noqa: ARG002
        """Return the time of the oldest hit in a moving window, and its count."""
        return self._run(partial(_moving, key, expiry))

    def acquire_sliding_window_entry(self, key: str, limit: int, expiry: int, amount: int = 1) -> Any:
        """Add to a sliding window counter if the amount fits, and return whether it does."""

        def hit(state: Any) -> list[Any]:
            return acquire_sliding(state, wall_time(), limit, expiry, amount)

        self._limits.access.serving.begin()
        return self._run(partial(_acquire, _SLIDING + key, hit, 2 * expiry))

    def get_sliding_window(self, key: str, expiry: int) -> Any:
        """Return the count and the remaining seconds of the previous and of the current period."""
        return self._run(partial(_sliding, key, expiry))

    def clear_sliding_window(self, key: str, expiry: int) -> Any:  # noqa: ARG002
        """Reset one limit."""
        return self.clear(key)

    def clear(self, key: str) -> Any:
        """Reset one limit."""
        keys = [store_key(strategy + key) for strategy in (_FIXED, _MOVING, _SLIDING)]
        return self._run(lambda store: store.delete_many(keys))

    def reset(self) -> Any:
        """Reset all limits, and return how many there were."""
        return self._limits.aclear() if isinstance(self, AsyncStorage) else self._limits.clear()


class Storage(_StorageBase, storage.Storage, storage.MovingWindowSupport, storage.SlidingWindowCounterSupport):
    """The blocking storage for rate limits, with a URI such as ``clusterkit://shop``.

    It takes the settings of a `Node`, and ``store`` ("limits"), ``disposable``, ``max_size``, ``fsync`` and ``role``.

    A moving window with more than 3,600 hits merges neighbouring ones, which then leave the window up to 1/1,800 of its
    length late.
    """

    STORAGE_SCHEME = ["clusterkit"]  # noqa: RUF012 - as the base class declares it

    def check(self) -> bool:
        """Return whether the store answers."""
        try:
            self.get("")
        except ClusterError, StorageError:
            return False
        return True


class AsyncStorage(
    _StorageBase, async_storage.Storage, async_storage.MovingWindowSupport, async_storage.SlidingWindowCounterSupport
):
    """``async+clusterkit://shop``, with the options and the data of `Storage`. It may be used from any event loop."""

    STORAGE_SCHEME = ["async+clusterkit"]  # noqa: RUF012 - as the base class declares it

    async def check(self) -> bool:
        """Return whether the store answers."""
        try:
            await self.get("")
        except ClusterError, StorageError:
            return False
        return True


# -- the work on the store. Each strategy has its own keys, so that a deploy may change the strategy.

_FIXED, _MOVING, _SLIDING = "fixed/", "moving/", "sliding/"


def _time_in(seconds: float) -> float:
    return time.time() + seconds  # noqa: TID251 - the clock that `limits` compares it with, which a test may have frozen


async def _count(key: str, store: Store) -> int:
    return int(await store.get(store_key(_FIXED + key), 0))


async def _expiry(key: str, store: Store) -> float:
    item = await store.item(store_key(_FIXED + key))
    return _time_in(item.ttl or 0.0)


async def _acquire(key: str, hit: Callable[[Any], Any], ttl: float, store: Store) -> bool:
    try:
        await store.update(store_key(key), hit, ttl=ttl)
    except Exceeded:
        return False
    return True


async def _moving(key: str, expiry: int, store: Store) -> tuple[float, int]:
    state, now = await store.get(store_key(_MOVING + key)), wall_time()
    oldest, count = MovingWindow.at(state, now, expiry).usage(now)
    return _time_in(oldest - now), count


async def _sliding(key: str, expiry: int, store: Store) -> tuple[int, float, int, float]:
    state, now = await store.get(store_key(_SLIDING + key)), wall_time()
    return SlidingWindow.at(state, now, expiry).usage(now, expiry)
