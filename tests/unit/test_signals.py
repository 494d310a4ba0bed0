"""`also_at_signal` runs in addition to a server's signal handlers, however they were installed."""

import asyncio
import signal
import threading

import pytest

from clusterkit.base.system.signals import also_at_signal


async def test_a_handler_of_the_event_loop_still_runs() -> None:
    loop = asyncio.get_running_loop()
    calls: list[str] = []
    both = asyncio.Event()

    def call(name: str) -> None:
        calls.append(name)
        if len(calls) == 2:
            both.set()

    loop.add_signal_handler(signal.SIGTERM, call, "server")
    try:
        with also_at_signal(lambda: call("ours")):
            signal.raise_signal(signal.SIGTERM)
            async with asyncio.timeout(20):
                await both.wait()
        assert sorted(calls) == ["ours", "server"]
        calls.clear()
        both.clear()
        signal.raise_signal(signal.SIGTERM)
        signal.raise_signal(signal.SIGTERM)
        async with asyncio.timeout(20):
            await both.wait()
        assert set(calls) == {"server"}
    finally:
        loop.remove_signal_handler(signal.SIGTERM)


async def test_a_handler_that_was_installed_later_stays() -> None:
    former = signal.signal(signal.SIGTERM, lambda *_: None)
    later = lambda *_: None  # noqa: E731
    try:
        with also_at_signal(lambda: None):
            signal.signal(signal.SIGTERM, later)
        assert signal.getsignal(signal.SIGTERM) is later
    finally:
        signal.signal(signal.SIGTERM, former)


@pytest.mark.parametrize("action", [signal.SIG_DFL, signal.SIG_IGN])
async def test_a_default_action_stays(action: signal.Handlers) -> None:
    former = signal.signal(signal.SIGTERM, action)
    try:
        with also_at_signal(lambda: None):
            assert signal.getsignal(signal.SIGTERM) is action
    finally:
        signal.signal(signal.SIGTERM, former)


def test_signal_handler_is_unchanged_outside_the_main_thread() -> None:
    former = signal.signal(signal.SIGTERM, handler := lambda *_: None)
    seen: list[object] = []

    async def enter() -> None:
        with also_at_signal(lambda: None):
            seen.append(signal.getsignal(signal.SIGTERM))

    try:
        thread = threading.Thread(target=lambda: asyncio.run(enter()))
        thread.start()
        thread.join(20)
        assert seen == [handler]
    finally:
        signal.signal(signal.SIGTERM, former)
