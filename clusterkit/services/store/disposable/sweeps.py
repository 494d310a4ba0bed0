"""`Sweeps`: eviction in the background, for the tables that learn their size only by reading all their entries."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping

from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, rng
from clusterkit.services.store.disposable.table import Value

logger = logging.getLogger("clusterkit.store")

OVERHEAD = 100  # bytes that an entry counts in addition to its value, and to its key in the table and in an index
KEPT_SHARE = 0.75  # of the size, after a sweep
_STEP_SHARE = 0.05  # of the size, which a process writes between two sweeps
_WRITE_WAIT, _CLOSE_WAIT = 10.0, 2.0  # seconds for which a write, and the closing of the node, wait for a sweep


def size_of(key: str, value: Value | None) -> int:
    """Return the number of bytes that an entry counts towards the size limit of its store."""
    return OVERHEAD + 2 * len(key) + (len(value) if isinstance(value, bytes) else 0)


class Sweeps:
    """Runs ``sweep`` whenever this process has written 5 % of ``size``, the limit of the store ``name``."""

    def __init__(self, name: str, size: int, sweep: Callable[[], Awaitable[None]]) -> None:
        self._name, self._sweep = name, sweep
        self._step = size * _STEP_SHARE
        self._bytes_left = self._step * rng("disposable").random()  # so that short-lived processes do their share
        self._tasks = Tasks("disposable")
        self._is_closed = False

    async def wrote(self, values: Mapping[str, Value | None]) -> None:
        """Count the bytes of a write, and start a sweep if one is due.

        If the previous sweep is still running at that point, first wait for it, for a limited time.
        """
        self._bytes_left -= sum(map(size_of, values, values.values(), strict=False))
        if self._bytes_left < 0:
            await self._wait(_WRITE_WAIT)
            if self._bytes_left < 0 and not self._tasks and not self._is_closed:
                self._bytes_left = self._step
                self._tasks.spawn(self._run(), "sweep")

    async def _wait(self, timeout: float) -> None:
        if self._tasks:
            await asyncio.wait(list(self._tasks), timeout=timeout)

    async def _run(self) -> None:
        try:
            await self._sweep()
        except (ClusterError, OSError) as error:
            logger.warning("old entries stay in the disposable store %r for now: %s", self._name, error)

    async def aclose(self) -> None:
        """Let a running sweep finish, for a limited time."""
        self._is_closed = True
        try:
            await self._wait(_CLOSE_WAIT)
        finally:
            await self._tasks.aclose()
