"""Threads for blocking work: results and errors, the limit on their number, and their shutdown."""

import asyncio
import contextvars
import threading
from collections.abc import Callable, Iterator

import pytest

from clusterkit import runtime
from clusterkit.runtime import Threads
from tests.conftest import eventually

DEADLINE = 30.0


def alive(name: str) -> int:
    return sum(thread.name == name for thread in threading.enumerate())


@pytest.fixture
def gate() -> Iterator[threading.Event]:
    """What blocking work waits for; opened when the test is over, however it ends."""
    event = threading.Event()
    yield event
    event.set()


def waits(gate: threading.Event) -> Callable[[], bool]:
    return lambda: gate.wait(DEADLINE)


async def test_results_and_errors_reach_the_caller() -> None:
    threads = Threads(1, "errors")
    assert await threads.run(lambda: 7) == 7
    with pytest.raises(ZeroDivisionError):
        await threads.run(lambda: 1 // 0)
    with pytest.raises(RuntimeError, match="StopIteration"):  # as out of any coroutine
        await threads.run(lambda: next(iter([])))


async def test_work_sees_the_context_of_its_caller() -> None:
    variable = contextvars.ContextVar("variable", default="none")
    variable.set("the caller's")
    assert await Threads(1, "context").run(variable.get) == "the caller's"


async def test_threads_are_bounded_and_end_with_their_work(gate: threading.Event) -> None:
    threads = Threads(3, "bounded")
    jobs = [asyncio.ensure_future(threads.run(waits(gate))) for _ in range(10)]
    await asyncio.sleep(0)
    assert alive("bounded") == 3
    gate.set()
    assert all(await asyncio.gather(*jobs))
    await eventually(lambda: not alive("bounded"), DEADLINE)


async def test_an_idle_thread_takes_the_next_work_until_it_is_closed() -> None:
    threads = Threads(3, "idle", idle=DEADLINE)
    first = await threads.run(threading.get_ident)
    await eventually(lambda: threads._idle, DEADLINE)
    assert await threads.run(threading.get_ident) == first
    assert alive("idle") == 1
    threads.close()
    await eventually(lambda: not alive("idle"), DEADLINE)


async def test_cancelled_work_that_has_not_begun_never_runs(gate: threading.Event) -> None:
    threads, ran = Threads(1, "cancelled"), []
    first = asyncio.ensure_future(threads.run(waits(gate)))
    second = asyncio.ensure_future(threads.run(lambda: ran.append("second")))
    await asyncio.sleep(0)
    second.cancel()
    await asyncio.wait({second})
    gate.set()
    await first
    await threads.run(lambda: ran.append("third"))
    assert ran == ["third"]


async def test_failure_to_start_a_thread_fails_only_that_work(monkeypatch: pytest.MonkeyPatch) -> None:
    threads = Threads(2, "none left")

    def start(_: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    with monkeypatch.context() as patch, pytest.raises(RuntimeError, match="can't start"):
        patch.setattr(threading.Thread, "start", start)
        await threads.run(lambda: 1)
    assert await threads.run(lambda: 2) == 2


async def test_a_numeric_address_needs_no_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(runtime._LOOK_UPS, "start", lambda _: pytest.fail("a thread was asked"))
    assert await runtime.resolve("127.0.0.1", 80) == [("127.0.0.1", 80)]
    assert await runtime.resolve("::1", 80) == [("::1", 80)]


async def test_invalid_hostname_raises_oserror() -> None:
    for name in ("a" * 64 + ".test", ""):
        with pytest.raises(OSError):
            await runtime.resolve(name, 80)
