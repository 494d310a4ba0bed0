"""The limit on concurrent loads. A loader that waits for a cache gives up its slot meanwhile.

Otherwise loaders that read their own cache could hold every slot, and the loads that they wait for would never start.
The same can happen between two groups or two nodes, so a slot is given up whichever cache and owner is asked.
"""

import asyncio
from collections.abc import Awaitable
from contextvars import ContextVar
from typing import TypeVar

from clusterkit.runtime import Threads

T = TypeVar("T")


class Slot:
    """The right of one load to use the source: ``async with Slot(free, threads):``."""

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
        """Await a value of a cache without the slot, and take a slot again when the loader's last wait is over."""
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
