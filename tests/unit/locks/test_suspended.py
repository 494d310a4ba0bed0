"""A machine that was suspended has lost its locks: others took them over while it slept."""

import asyncio
import sys
import time

import pytest

from clusterkit.runtime import Tasks
from clusterkit.services.locks.session import LockSession
from tests.support.registers import MemoryRegisters

HOUR = 3_600.0


@pytest.mark.skipif(sys.platform != "linux", reason="the clocks of Linux")
async def test_a_session_is_over_when_the_machine_wakes_up(monkeypatch: pytest.MonkeyPatch) -> None:
    tasks, real = Tasks("test"), time.clock_gettime
    session = LockSession("a", MemoryRegisters(), 600.0, lambda _: None)
    await session.begin(tasks)
    assert session.is_valid
    # During a sleep CLOCK_MONOTONIC stands still, and CLOCK_BOOTTIME goes on.
    monkeypatch.setattr(time, "clock_gettime", lambda clock: real(clock) + HOUR * (clock == time.CLOCK_BOOTTIME))
    assert not session.is_valid
    session.end("the test is over")
    await tasks.aclose()


class LoopAhead(asyncio.SelectorEventLoop):
    """A loop whose clock counts the sleep of the machine, as uvloop's does on macOS, while `time.monotonic` does not."""

    def time(self) -> float:
        return time.monotonic() + HOUR


def test_unrenewed_session_ends_even_if_the_loop_clock_is_ahead() -> None:
    async def wait_for_the_end() -> None:
        tasks, ended, registers = Tasks("test"), asyncio.Event(), MemoryRegisters()
        session = LockSession("a", registers, 0.5, lambda _: ended.set())
        await session.begin(tasks)
        session.use()
        registers.is_silent = True
        async with asyncio.timeout(60.0):
            await ended.wait()
        assert not session.is_valid
        await tasks.aclose()

    with asyncio.Runner(loop_factory=LoopAhead) as runner:
        runner.run(wait_for_the_end())
