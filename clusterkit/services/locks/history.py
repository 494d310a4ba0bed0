"""The history of locks: finished run-once jobs, and how high their fencing tokens have been."""

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress
from itertools import batched
from typing import Protocol

from clusterkit.errors import NoQuorum, StoreError
from clusterkit.runtime import gather_all
from clusterkit.services.locks.client import LockClient
from clusterkit.services.locks.record import LockRecord
from clusterkit.services.locks.registers import ALL_KEYS, Registers, Versioned, ring_in
from clusterkit.services.locks.session import within

AT_ONCE = 100
"""How many registers are read or changed concurrently."""
RESTORED = "restored/"
"""With a ring's id, the key of a register that has a value once the history in an archive was imported."""


async def remember(registers: Registers, key: str, *, done: float | None = None, token: int = 0) -> None:
    """Durably make a lock's later tokens higher than ``token``, and mark its job as ``done`` unless it already is."""
    seen, is_changed = await registers.read(key), False
    while not is_changed:
        record = LockRecord.unpack(seen.value)
        if (changed := record.remembering(done, token, seen.version)) == record:
            return
        is_changed, seen = await registers.change(key, seen, changed.pack(), durable=True)


class _Locks(Protocol):
    """The methods of `clusterkit.services.locks.locks.Locks` that are used here."""

    async def client(self) -> LockClient: ...
    async def prepare(self, *, is_backup: bool) -> LockClient: ...
    def keys(self, name: str) -> list[str]: ...


class LockHistory:
    """Lets a backup read and restore the history of a node's locks. No step takes more than ``timeout`` seconds."""

    def __init__(self, locks: _Locks, agree: Callable[[], Awaitable[None]], timeout: float) -> None:
        self._locks = locks
        self._agree = agree
        self._timeout = timeout
        self._is_importing = False

    async def check(self) -> None:
        """Raise `ConfigError` unless all members use the same safe lock backend."""
        await self._locks.client()
        await self._agree()

    async def done_jobs(self) -> AsyncIterator[list[tuple[str, float]]]:
        """Yield the completed run-once jobs in pages of (name, Unix time of completion). A page may be empty."""
        with suppress(NoQuorum, StoreError):  # a database that accepts no writes can still be exported
            await self._locks.prepare(is_backup=True)
        registers = (await self._locks.client()).registers
        found: set[str] = set()
        for prefix in self._locks.keys(""):
            for keys in batched(await registers.keys(prefix, ALL_KEYS), AT_ONCE, strict=False):
                states = await within(self._timeout, gather_all(map(registers.read, keys)))
                times = {key.removeprefix(prefix): _done(seen) for key, seen in zip(keys, states, strict=True)}
                page = [(name, float(done)) for name, done in times.items() if done is not None and name not in found]
                found.update(name for name, _ in page)
                yield page

    async def mark_done(self, name: str, done: float) -> None:
        """Record that a run-once job was completed at the Unix time ``done``, unless it is already marked as done."""
        await self._change(name, lambda registers, key: remember(registers, key, done=done))

    async def raise_tokens(self, name: str, token: int) -> None:
        """Make all later fencing tokens of a lock higher than ``token``. Existing requests keep their tokens."""
        await self._change(name, lambda registers, key: remember(registers, key, token=token))

    async def finish_import(self) -> None:
        """If an import has changed the history, admit the members that remember another backend."""
        if self._is_importing:
            registers, key = (await self._locks.client()).registers, RESTORED + ring_in(self._locks.keys("")[-1])
            seen = await within(self._timeout, registers.read(key))
            await within(self._timeout, registers.change(key, seen, b"1", durable=False))
            self._is_importing = False

    async def _change(self, name: str, change: Callable[[Registers, str], Awaitable[None]]) -> None:
        registers = (await self._locks.prepare(is_backup=True)).registers
        self._is_importing = True
        for key in self._locks.keys(name):
            await within(self._timeout, change(registers, key))


def _done(seen: Versioned) -> float | None:
    return LockRecord.unpack(seen.value).done
