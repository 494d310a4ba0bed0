"""A node trusts its session for a time counted from when it sent the last confirmed renewal."""

import asyncio
from math import inf

import pytest

from clusterkit.runtime import Tasks, now
from clusterkit.services.locks.lease import HOLD, RENEW
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.session import LockSession

LEASE = 10.0
pytestmark = pytest.mark.simulation


class SlowRegister:
    """One register whose answers take some time; from ``silent_from`` on it does not answer."""

    def __init__(self, delay: float) -> None:
        self.delay = delay
        self.silent_from = inf
        self.seen = Versioned(0, None)
        self.renewed: list[float] = []  # when each change was sent

    async def read(self, key: str) -> Versioned:
        return self.seen

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        if now() >= self.silent_from:
            await asyncio.Event().wait()
        self.renewed.append(now())
        self.seen = Versioned(seen.version + 1, value)
        await asyncio.sleep(self.delay)
        return True, self.seen

    async def keys(self, prefix: str, most: int) -> list[str]:
        return []

    def has_ended(self, session: str) -> bool:
        return False

    async def begin(self, session: str) -> None:
        pass

    async def end(self, session: str) -> None:
        pass

    async def aclose(self) -> None:
        pass


@pytest.mark.parametrize("delay", [0.0, 0.2 * LEASE])
async def test_lease_counts_from_sending_the_renewal_not_from_the_reply(delay: float) -> None:
    register, tasks, ended = SlowRegister(delay), Tasks("test"), asyncio.Event()
    session = LockSession("a", register, LEASE, lambda _: ended.set())
    await session.begin(tasks)
    session.use()
    await asyncio.sleep(5 * LEASE)
    assert session.is_valid
    register.silent_from = now()
    await ended.wait()
    assert now() == pytest.approx(register.renewed[-1] + HOLD * LEASE)
    assert "could not renew its lease of 10 s" in session.lost
    await tasks.aclose()


async def test_a_session_that_another_node_has_ended_is_lost() -> None:
    register, tasks, ended = SlowRegister(0.0), Tasks("test"), asyncio.Event()
    session = LockSession("a", register, LEASE, lambda _: ended.set())
    await session.begin(tasks)

    async def change(*_: object, **__: object) -> tuple[bool, Versioned]:
        return False, Versioned(99, None)

    register.change = change  # type: ignore[method-assign]
    await ended.wait()
    assert now() == pytest.approx(RENEW * LEASE)
    assert "took over its locks" in session.lost
    await tasks.aclose()


async def test_an_unused_session_ends() -> None:
    register, tasks, ended = SlowRegister(0.0), Tasks("test"), asyncio.Event()
    session = LockSession("a", register, LEASE, lambda _: ended.set())
    await session.begin(tasks)
    await ended.wait()
    assert now() < 3 * LEASE
    await asyncio.sleep(1.0)
    assert register.seen.value is None
    await tasks.aclose()
