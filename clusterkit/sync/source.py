"""The base of all blocking wrappers: a way to the node or client of this process, and blocking ``with`` blocks."""

import asyncio
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterator
from contextlib import AbstractAsyncContextManager
from functools import wraps
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, Self, TypeAlias, TypeVar

from clusterkit.client.client import ClusterClient
from clusterkit.core.checks import Duration, check_seconds
from clusterkit.errors import UsageError
from clusterkit.node import Node
from clusterkit.sync import loop
from clusterkit.sync.shared import Moved, SharedNode

T = TypeVar("T")
R = TypeVar("R")
P = ParamSpec("P")
Cluster: TypeAlias = Node | ClusterClient
Source: TypeAlias = Callable[[], Awaitable[Cluster]]
"""Returns the node or client of this process on its event loop, and opens it if necessary."""

_BATCH = 100  # items of a listing that cross between the threads together
_END: Any = object()


class Pinned:
    """The `Source` of one particular node, which runs on the event loop ``home``."""

    def __init__(self, node: Node, home: asyncio.AbstractEventLoop) -> None:
        self.node = node
        self.home = home

    async def __call__(self) -> Node:
        """Return the node."""
        return self.node


class Wrapper(Generic[T]):
    """Stands for an async object of type ``T``, which ``make`` gets from the node or client for each call.

    So a wrapper opens nothing when it is created, and works in every thread and every forked process.
    """

    def __init__(self, source: Source, make: Callable[[Cluster], T]) -> None:
        self._source = source
        self._make = make
        owner = getattr(source, "__self__", None)
        self._owner = owner if isinstance(owner, SharedNode) else None

    async def _target(self) -> T:
        return self._make(await self._source())

    def _wait(self, work: Coroutine[Any, Any, R], *, may_block_loop: bool = False) -> R:
        if self._owner is not None:
            return self._owner.wait(work, may_block_loop=may_block_loop)
        if isinstance(self._source, Pinned) and not loop.is_background(self._source.home):
            return loop.run_on(self._source.home, work, may_block_loop=may_block_loop)
        return loop.run(work, may_block_loop=may_block_loop)

    def _run(self, work: Callable[[T], Awaitable[R]]) -> R:
        async def apply() -> R:
            return await work(await self._target())

        while True:
            try:
                return self._wait(apply())
            except Moved:
                continue

    def _get(self, read: Callable[[T], R]) -> R:
        async def apply() -> R:
            return read(await self._target())

        while True:
            try:
                return self._wait(apply())
            except Moved:
                continue

    def _iterate(self, listing: Callable[[T], AsyncIterator[R]], size: int = _BATCH) -> Iterator[R]:
        """Iterate over a listing, ``size`` items ahead. An error is raised after the items that came before it."""
        items = self._get(listing)
        while True:
            batch, error = self._wait(_next_batch(items, size))
            yield from batch
            if error is not None:
                raise error
            if len(batch) < size:
                return


async def _next_batch(items: AsyncIterator[R], size: int) -> tuple[list[R], Exception | None]:
    batch: list[R] = []
    try:
        while len(batch) < size and (item := await anext(items, _END)) is not _END:
            batch.append(item)
    except Exception as error:  # noqa: BLE001 - `_iterate` raises it
        return batch, error
    return batch, None


def blocking(method: Callable[Concatenate[T, P], Coroutine[Any, Any, R]]) -> Callable[Concatenate[Wrapper[T], P], R]:
    """Make a method of a `Wrapper` from an async method of the class that it stands for, or of a base class."""

    @wraps(method, assigned=("__name__", "__doc__"))
    def call(self: Wrapper[T], /, *args: P.args, **kwargs: P.kwargs) -> R:
        result: R = self._run(lambda target: getattr(target, method.__name__)(*args, **kwargs))
        return result

    return call


M = TypeVar("M", bound=AbstractAsyncContextManager[Any, Any])


class Block(Wrapper[M]):
    """An async context manager as a ``with`` block. It belongs to the process that has entered it."""

    _entered: M | None = None
    _pid = 0

    def __enter__(self) -> Self:
        self._begin(lambda manager: manager.__aenter__())
        return self

    def _begin(self, enter: Callable[[M], Awaitable[object]]) -> bool:
        """Enter, and return True; unless ``enter`` returns False."""
        loop.check_may_block()
        if self._pid == os.getpid():
            raise UsageError(f"{self!r} is in use: create a new one for each `with` block")
        self._pid, self._entered = os.getpid(), None

        async def begin(manager: M) -> None:
            if await enter(manager) is not False:
                self._entered = manager
                if self._owner is not None:
                    self._owner.blocks.add(self)

        try:
            self._run(begin)
        except BaseException as error:  # a Ctrl-C may come when it has just been entered
            Block.__exit__(self, type(error), error, None)
            raise
        return self._entered is not None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        async def leave() -> None:
            if (manager := self._entered) is not None:
                await manager.__aexit__(kind, error, trace)

        if self._pid == os.getpid():
            try:
                self._wait(leave(), may_block_loop=True)
            finally:
                self._pid, self._entered = 0, None
                if self._owner is not None:
                    self._owner.blocks.discard(self)

    @property
    def _current(self) -> M:
        if self._entered is None:
            raise UsageError(f"{self!r} must be used inside its `with` block")
        return self._entered


class Stream(Block[M], Generic[M, R]):
    """A ``with`` block whose value is an iterator. If several threads read it, each item goes to one of them."""

    def __enter__(self) -> Self:
        super().__enter__()
        self._reading = asyncio.Lock()
        return self

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> R:
        if (item := self.get()) is None:
            raise StopIteration
        return item

    def get(self, timeout: Duration | None = None) -> R | None:
        """Return the next item, or None if the stream has ended. Raises `TimeoutError` after ``timeout`` seconds."""
        items: Any = self._current
        if self._pid != os.getpid():
            raise UsageError(f"{self!r} belongs to the process that forked this one: create a new one here")
        seconds = None if timeout is None else check_seconds("timeout", timeout, allow_zero=True, allow_infinite=True)

        async def read() -> R | None:
            async with asyncio.timeout(seconds), self._reading:
                item: R | None = await anext(items, None)
                return item

        return self._wait(read())
