"""The handle of a job that depends on a transaction, and so enters the store later or never."""

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing, suppress
from typing import Any, TypeVar

from clusterkit.base.checks import Duration
from clusterkit.errors import UnknownJob
from clusterkit.jobs.declaring.definition import check_stored_seconds
from clusterkit.jobs.model.info import JobInfo
from clusterkit.jobs.model.records import TENTATIVE, JobRecord
from clusterkit.jobs.producing.handle import JobHandle
from clusterkit.jobs.transactions.django import check_committed
from clusterkit.runtime import now

R_co = TypeVar("R_co", covariant=True)

# Nothing says that a transaction was rolled back, so a wait for its job needs a limit. In seconds:
SHORT_WAIT, LONG_WAIT = 5.0, 60.0
_CAUSES = "its transaction is still open or was rolled back, no worker has taken it from the outbox, or it has expired"


class PendingHandle(JobHandle[R_co]):
    """A `JobHandle` whose methods first wait for the job to arrive."""

    __slots__ = ("_connections",)

    def __init__(self, connections: Sequence[Any], *args: Any) -> None:
        super().__init__(*args)
        self._connections = connections  # see `Added.connections`

    async def _arrives(self, timeout: float) -> bool:
        check_committed(self.id, self._connections)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout), aclosing(self._watches.follow(self.id, wants_all=True)) as records:
                async for record in records:
                    if record is not None and record.state != TENTATIVE:
                        return True
        return False

    async def result(self, timeout: Duration | None = None) -> R_co:
        """Wait for the job and return its result.

        If ``timeout`` is None, the job must arrive in the queue within a minute.
        """
        seconds, began = None if timeout is None else check_stored_seconds("timeout", timeout), now()
        if await self._arrives(seconds or LONG_WAIT):
            return await super().result(seconds and max(0.1, round(seconds - (now() - began), 1)))
        if seconds is None:
            raise self._unknown()
        raise TimeoutError(f"job {self.id!r} has not arrived in the queue within {seconds} s: {_CAUSES}")

    async def watch(self) -> AsyncGenerator[JobInfo]:
        """Yield the state of the job when it arrives, and after each change."""
        await self._arrives(LONG_WAIT)
        async with aclosing(super().watch()) as states:
            async for state in states:
                yield state

    async def cancel(self) -> bool:
        """Cancel the job when it has arrived."""
        await self._arrives(SHORT_WAIT)
        return await super().cancel()

    async def _read(self) -> JobRecord:
        await self._arrives(SHORT_WAIT)
        return await super()._read()

    def _unknown(self) -> UnknownJob:
        return UnknownJob(f"job {self.id!r} is not in the queue: {_CAUSES}")
