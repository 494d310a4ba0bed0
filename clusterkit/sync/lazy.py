"""`Lazy`: a node, client or connection of the background loop that opens on first use in each process."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Protocol, cast

from clusterkit.jobs import isolation
from clusterkit.sync import loop


class _Closable(Protocol):
    async def aclose(self) -> None: ...


class Lazy[C: _Closable]:
    """A resource that is opened on first use in each process, and closed at exit. Use it on the background loop only.

    Concurrent users share one attempt to open it. If that fails they all get the error, and the next user tries again.

    During a test with `IsolatedJobs` it opens nothing. `get` then returns the test's node if ``is_member`` is true, and
    otherwise the test's client.
    """

    def __init__(self, open_: Callable[[], Awaitable[C]], *, is_member: bool = False) -> None:
        self._open = open_
        self._is_member = is_member
        self._opening: asyncio.Task[C] | None = None
        self._unregister: Callable[[], None] = lambda: None

    @property
    def is_used(self) -> bool:
        """Whether the resource is open or opening in this process."""
        return self._opening is not None and loop.is_background(self._opening.get_loop())

    @property
    def opened(self) -> C | None:
        """The resource if it is open in this process, and otherwise None. Any thread may read this."""
        task = self._opening
        if task is None or not (task.done() and self.is_used) or task.cancelled() or task.exception():
            return None
        return task.result()

    async def get(self) -> C:
        """Return the resource, opening it first if necessary. A cancelled caller does not interrupt the opening."""
        if isolation.current is not None:
            return cast("C", isolation.current.node if self._is_member else isolation.current.client)
        if self._opening is None or not self.is_used:
            self._opening = loop.spawn(self._attempt(), "open")
            self._opening.add_done_callback(lambda task: task.cancelled() or task.exception())
            self._unregister = loop.close_at_exit(self.aclose)
        return self._opening.result() if self._opening.done() else await asyncio.shield(self._opening)

    async def _attempt(self) -> C:
        try:
            return await self._open()
        except BaseException:
            self._opening = None
            self._unregister()
            raise

    def close_soon(self) -> None:
        """Begin `aclose` from any thread, without waiting for it."""
        if self._opening is not None and self.is_used:
            self._opening.get_loop().call_soon_threadsafe(lambda: loop.spawn(self.aclose(), "close"))

    async def aclose(self) -> None:
        """Close the resource if it is open, or stop opening it."""
        if (opening := self._opening) is None or not self.is_used:
            return
        opening.cancel()
        await asyncio.wait({opening})
        if not opening.cancelled() and opening.exception() is None:
            await opening.result().aclose()
        self._unregister()
