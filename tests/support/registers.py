"""An in-memory lock backend with fault injection."""

import asyncio
from collections.abc import Awaitable, Callable

from clusterkit.errors import NoQuorum
from clusterkit.services.locks.registers import Versioned


class MemoryRegisters:
    """Registers that all clients of a test share. ``is_silent`` makes changes hang, and ``is_down`` raises `NoQuorum`."""

    def __init__(self) -> None:
        self.state: dict[str, Versioned] = {}
        self.ended: set[str] = set()  # sessions of nodes that are known to be dead
        self.is_silent = False
        self.unanswered: set[str] = set()  # keys whose next change is applied but raises `NoQuorum`
        self.is_down = False
        self.before_read: dict[str, Callable[[], Awaitable[object]]] = {}
        """Callbacks by key. Each runs once, before the next read of its key."""

    async def read(self, key: str) -> Versioned:
        if self.is_down:
            raise NoQuorum("nobody answers")
        if work := self.before_read.pop(key, None):
            await work()
        return self.state.get(key, Versioned(0, None))

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        if self.is_silent:
            await asyncio.Event().wait()
        if self.is_down:
            raise NoQuorum("nobody answers")
        current = self.state.get(key, Versioned(0, None))
        if current.version != seen.version:
            return False, current
        self.state[key] = Versioned(current.version + 1, value)
        if key in self.unanswered:
            self.unanswered.remove(key)
            raise NoQuorum("the answer was lost", executed="maybe")
        return True, self.state[key]

    async def keys(self, prefix: str, most: int) -> list[str]:
        return sorted(key for key in self.state if key.startswith(prefix))[:most]

    def has_ended(self, session: str) -> bool:
        return session in self.ended

    async def begin(self, session: str) -> None:
        pass

    async def end(self, session: str) -> None:
        pass

    async def aclose(self) -> None:
        pass
