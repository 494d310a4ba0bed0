"""`clusterkit.web` in real frameworks and servers."""

import asyncio
import json
import os
import re
import signal
from contextlib import AbstractAsyncContextManager, AsyncExitStack, aclosing
from pathlib import Path

import httpx
import pytest
from websockets.asyncio.client import connect
from websockets.exceptions import ConnectionClosed

from clusterkit import web
from tests.conftest import eventually
from tests.integration.support.web_servers import TIMEOUT, WebServer, isolate_group, listen, pids, serve

LOOPS = {"fastapi": "uvloop", "starlette": "asyncio", "litestar": "uvloop", "django": "asyncio"}
"""Which event loop the application of each framework runs on."""


isolate_group = pytest.fixture(autouse=True)(isolate_group)


def has_ended(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return True
    return False


def start(framework: str) -> AbstractAsyncContextManager[WebServer]:
    application = f"tests.integration.web.web_apps:use_{framework}"
    return serve("uvicorn", "--port", "0", "--loop", LOOPS[framework], "--factory", application)


async def test_a_stream_has_subscribed_when_it_sends_its_first_line(start_node) -> None:
    news = (await start_node("a")).topic("news")
    async with aclosing(web.event_stream(news.subscribe())) as stream:
        assert (await anext(stream)).startswith("retry:")
        assert list((await news.publish("hello")).reached) == ["a"]
        assert "hello" in await anext(stream)


@pytest.mark.timeout(3 * TIMEOUT)
async def test_applications_of_all_frameworks_share_a_topic_and_stop_with_browsers_connected() -> None:
    async with AsyncExitStack() as stack, asyncio.timeout(2 * TIMEOUT):
        started = await asyncio.gather(*(stack.enter_async_context(start(each)) for each in LOOPS))
        servers = dict(zip(LOOPS, started, strict=True))
        streams = [await stack.enter_async_context(listen(f"{each.url}/news")) for each in servers.values()]
        async with httpx.AsyncClient(trust_env=False, timeout=TIMEOUT) as client:
            for framework, server in servers.items():
                text = f"<b>{framework}</b>\n%22"
                answer = await client.post(f"{server.url}/news", params={"text": text})
                assert re.findall(r"shop-\d", answer.text) == ["shop-1", "shop-2", "shop-3", "shop-4"]
                events = [await anext(stream) for stream in streams]
                assert [json.loads(event["data"]) for event in events] == [text] * 4
        fastapi = f"ws://127.0.0.1:{servers['fastapi'].port}"
        socket = await stack.enter_async_context(connect(f"{fastapi}/chat", proxy=None))
        idle = await stack.enter_async_context(connect(f"{fastapi}/listen", proxy=None))
        await socket.send("over the socket")
        assert [await socket.recv(), await idle.recv()] == ["over the socket", "message"]

        stopped = await asyncio.gather(*(server.stop() for server in servers.values()))
        for code, log in stopped:
            assert code == -signal.SIGTERM, log
            assert "Application shutdown complete" in log
            assert not re.search("Traceback|ERROR", log), log
        for connection in (socket, idle):
            with pytest.raises(ConnectionClosed):
                await connection.recv()


@pytest.mark.timeout(3 * TIMEOUT)
@pytest.mark.slow
async def test_gunicorn_replaces_a_killed_worker_by_one_of_the_same_name() -> None:
    command = ("gunicorn", "-b", "127.0.0.1:0", "-w", "2", "-k", "uvicorn.workers.UvicornWorker")
    async with serve(*command, "tests.integration.web.web_apps:use_fastapi()") as server:
        first = await pids(server, 2)
        assert first.keys() == {"shop-1", "shop-2"}
        os.kill(first["shop-1"], signal.SIGKILL)
        async with asyncio.timeout(TIMEOUT):
            while (now := await pids(server, 2))["shop-1"] == first["shop-1"]:
                await asyncio.sleep(0.05)
        assert now["shop-2"] == first["shop-2"]
        async with listen(f"{server.url}/news"):
            code, log = await server.stop()
        assert (code, "Traceback" in log) == (0, False), log


@pytest.mark.slow
@pytest.mark.timeout(3 * TIMEOUT)
async def test_a_reload_does_not_wait_for_browsers(tmp_path: Path) -> None:
    source = tmp_path / "source.py"
    source.touch()
    command = ("uvicorn", "--port", "0", "--reload", "--reload-dir", str(tmp_path), "--factory")
    async with serve(*command, "tests.integration.web.web_apps:use_fastapi") as server:
        before = await pids(server, 1)
        async with listen(f"{server.url}/news") as events:
            reading = asyncio.ensure_future(anext(events, None))
            while not reading.done():  # uvicorn misses a change that comes before its first look at the file
                source.touch()
                await asyncio.wait([reading], timeout=20.0)
            assert reading.result() is None
        await eventually(lambda: has_ended(before["shop-1"]), TIMEOUT)  # it accepts until uvicorn's next tick
        after = await pids(server, 1)
        assert after.keys() == before.keys() == {"shop-1"}
        assert after != before
        assert (await server.stop())[0] in (0, -signal.SIGTERM)
