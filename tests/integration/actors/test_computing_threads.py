"""The watchdog names the handlers that compute in threads while the event loop stalls."""

import asyncio
import threading
import time

import pytest

from clusterkit import Config, GenServer, Node, call


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(time, "pthread_getcpuclockid"), reason="needs the CPU time of each thread")
@pytest.mark.parametrize("computes", [True, False])
async def test_a_stall_is_blamed_on_handlers_in_threads_only_if_they_compute(computes, caplog):
    begun, end = threading.Semaphore(0), threading.Event()

    class Renderer(GenServer):
        @call(thread=True, timeout=120)
        def render(self) -> None:
            begun.release()
            while not (end.is_set() if computes else end.wait()):
                pass

    async with Node("render", config=Config(watchdog=0.2)) as node:
        refs = [await node.start(Renderer()) for _ in range(6)]
        calls = asyncio.gather(*(ref.call(Renderer.render) for ref in refs))
        try:
            for _ in refs:
                assert await asyncio.to_thread(begun.acquire, timeout=60)
            caplog.clear()
            async with asyncio.timeout(60):
                while ("6 handlers with thread=True are running" if computes else "blocked for") not in caplog.text:
                    time.sleep(0.6)  # the stall
                    await asyncio.sleep(0.1)
        finally:
            end.set()
            await calls
    assert ("handlers with thread=True" in caplog.text) == computes
