r"""Finds out whether a node can write to its database, by test writes that take the same way as real ones.

Real writes cannot answer that. A real write may fail for a reason of its own, such as a short timeout, and on a full
disk the writes that fit into a used page still succeed. An idle node makes no writes at all. So a failed write only
starts the test, which is repeated until it succeeds. A test write adds rows under ``\0\0w`` that fill a page, and they
expire immediately.
"""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from clusterkit.errors import ClusterError, StoreError
from clusterkit.runtime import Tasks, entropy
from clusterkit.services.store.limits import MAX_VALUE
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.sql.lane import DatabaseLane, QueuedOperation

Run = Callable[[Sequence[QueuedOperation]], Awaitable[Sequence[Outcome]]]

_PREFIX = "\0\0w"
_SIZES = (1_024,) * 8  # bytes; PostgreSQL keeps larger values in another table
_TTL = 0.001  # seconds
_PAUSE = 0.5  # seconds between two tests, unless `WriteCheck.run` asks for one


class WriteCheck:
    """The test writes of one node. They have a lane of their own, so that they do not wait behind a backlog."""

    def __init__(
        self, write: Run, explain: Callable[[str], str], new_request: Callable[[], bytes], timeout: float
    ) -> None:
        self.failure = ""
        """Why the last test failed; empty if it succeeded."""
        self.is_active = False
        """Whether a failed write starts a test. Only a member is asked for its health."""
        self._explain = explain
        self._new_request = new_request
        self._timeout = timeout
        self._tasks = Tasks("write check")
        self._lane = DatabaseLane(write, explain, self._tasks, timeout)
        self._test: asyncio.Task[None] | None = None
        self._is_repeating = False
        self._is_in_doubt = False  # whether a real write has failed since the last successful test
        self._refused_size = 0  # the bytes of the largest batch that the database has refused since then

    def watch(self, run: Run) -> Run:
        """Return a wrapper of ``run`` (which runs a lane's batches) that starts testing writes when a batch fails."""

        async def watched(batch: Sequence[QueuedOperation]) -> Sequence[Outcome]:
            try:
                return await run(batch)
            except BaseException as error:  # a timeout arrives as a cancellation
                if isinstance(error, StoreError):
                    size = sum(len(queued.operation.packed or b"") for queued in batch)
                    self._refused_size = min(max(self._refused_size, size), MAX_VALUE)
                self._is_in_doubt = True
                self._repeat()
                raise

        return watched

    async def run(self, timeout: float) -> str | None:
        """Test now. Return why writes fail, or an empty string; None if the test is merely slower than ``timeout``."""
        if not self.is_active:
            return self.failure
        done, _ = await asyncio.wait({self._start()}, timeout=timeout)
        if done or self.failure:
            return self.failure
        return self._explain("") if self._is_in_doubt else None

    def _start(self) -> asyncio.Task[None]:
        if self._test is None or self._test.done():
            self._test = self._tasks.spawn(self._write(), "test")
        return self._test

    async def _write(self) -> None:
        sizes = [*_SIZES, self._refused_size] if self._refused_size > _SIZES[0] else _SIZES
        requests = {self._new_request(): size for size in sizes}
        puts = [
            KeyOperation("put", 0, _PREFIX + request.hex(), entropy(size), _TTL, request=request)
            for request, size in requests.items()
        ]
        results: list[Any] = await asyncio.gather(*self._lane.add_many(puts, self._timeout), return_exceptions=True)
        self.failure = next((str(result) for result in results if isinstance(result, ClusterError)), "")
        if self.failure:
            self._repeat()
        else:
            self._is_in_doubt, self._refused_size = False, 0

    def _repeat(self) -> None:
        if self.is_active and not self._is_repeating:
            self._is_repeating = True
            self._tasks.spawn(self._test_until_it_works(), "repeat")

    async def _test_until_it_works(self) -> None:
        while self._is_in_doubt or self.failure:
            await self._start()
            await asyncio.sleep(_PAUSE)
        self._is_repeating = False

    async def aclose(self) -> None:
        """Stop testing."""
        self.is_active = False
        await self._tasks.aclose()
        self._lane.close()
