"""A member with a table of many rows, and an actor that reports what a scan does to the rest of the member."""

import asyncio
import time

from clusterkit import GenServer, MemberDown, MemberSuspect, Node, Shard, call


class Numbers(Shard[int]):
    @call
    async def total(self) -> int:
        return sum(self.rows.values())

    @call
    async def increase(self) -> None:
        for key in self.rows:
            self.rows[key] += 1


class IndexedNumbers(Numbers):
    _total = 0

    def row_added(self, key: str, value: int) -> None:
        self._total += value

    def row_removed(self, key: str, value: int) -> None:
        self._total -= value

    @call
    async def total(self) -> int:
        return self._total


class Bystander(GenServer):
    """Holds a lock, and notes the longest stall of the event loop and the members that were suspected."""

    def __init__(self) -> None:
        self.stall, self.events, self.lock = 0.0, [], None

    @call(timeout=600)
    async def fill(self, start: int, stop: int) -> None:
        for first in range(start, stop, 2_000):
            await self.node.store("numbers").put_many({f"row {n}": 1 for n in range(first, min(first + 2_000, stop))})

    @call
    async def begin(self, is_indexed: bool) -> None:
        self.node.shards(IndexedNumbers if is_indexed else Numbers, "numbers")
        for kind in (MemberSuspect, MemberDown):
            self.node.ring.on(kind, lambda event: self.events.append(f"{type(event).__name__} {event.member.name}"))
        self.create_task(self._hold())
        while self.lock is None:
            await asyncio.sleep(0.01)

    async def _hold(self) -> None:
        async with self.node.lock(self.node.id.name) as self.lock:
            while True:
                before = time.monotonic()
                await asyncio.sleep(0.01)
                self.stall = max(self.stall, time.monotonic() - before - 0.01)

    @call
    async def look(self) -> tuple[float, list[str]]:
        """Return the longest stall and the events since the last call. Raises if the lock was lost."""
        self.lock.check()
        seen, self.stall, self.events = (self.stall, self.events), 0.0, []
        return seen


async def serve(address: str, *seeds: str) -> None:
    async with Node(address) as node:
        await node.start(Bystander(), name="bystander")
        await node.ring.join("numbers", seeds)
        print(node.id.name, "has joined", flush=True)
        await node.run_until_signal()
