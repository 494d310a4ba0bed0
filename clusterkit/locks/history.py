"""The state of locks in a backup: the jobs that are done, and a lower bound for the tokens of fenced locks."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from dataclasses import replace
from typing import TypeVar

from clusterkit.locks.client import LockClient
from clusterkit.locks.places import LockPlace
from clusterkit.locks.record import LockRecord
from clusterkit.locks.session import within

T = TypeVar("T")
_ALL = 2**31 - 1  # registers to list
_PAGE = 100  # registers that are read concurrently


class LockHistory:
    """Reads and restores the records of one ring's locks. ``key`` maps a lock's name to its register."""

    def __init__(
        self, client: Callable[[], Awaitable[LockClient]], place: LockPlace, key: Callable[[str], str], timeout: float
    ) -> None:
        self._timeout = timeout
        self._client = client
        self._place = place
        self._key = key

    async def check(self) -> None:
        """Raise `ConfigError` unless all members use the same safe lock backend."""
        await self._client()
        await self._place.agree()

    async def done_jobs(self) -> AsyncIterator[list[tuple[str, float]]]:
        """Iterate over pages of the jobs that are done, with their Unix times. A page may be empty."""
        registers, prefix = (await self._client()).registers, self._key("")
        keys = await registers.keys(prefix, _ALL)
        for start in range(0, len(keys), _PAGE):
            page = keys[start : start + _PAGE]
            records = [
                LockRecord.unpack(seen.value) for seen in await self._within(asyncio.gather(*map(registers.read, page)))
            ]
            yield [
                (key.removeprefix(prefix), float(record.done))
                for key, record in zip(page, records, strict=True)
                if record.done is not None
            ]

    async def mark_done(self, name: str, done: float) -> None:
        """Record that a job is done, unless that is already recorded."""
        await self._change(name, lambda record, _: record if record.done is not None else replace(record, done=done))

    async def raise_tokens(self, name: str, token: int) -> None:
        """Make all later tokens of a lock higher than this one. Existing requests keep their tokens."""
        await self._change(name, lambda record, version: record.with_tokens_above(token, version))

    async def _change(self, name: str, change: Callable[[LockRecord, int], LockRecord]) -> None:
        registers, key = (await self._client()).registers, self._key(name)
        seen, is_changed = await self._within(registers.read(key)), False
        while not is_changed:
            record = LockRecord.unpack(seen.value)
            if (changed := change(record, seen.version)) == record:
                return
            is_changed, seen = await self._within(registers.change(key, seen, changed.pack(), durable=True))

    def _within(self, operation: Awaitable[T]) -> Awaitable[T]:
        return within(self._timeout, operation)
