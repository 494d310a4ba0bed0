"""The back ends in real web servers with four workers."""

import asyncio
import json
import os
import signal
import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path

import pytest
from limits.strategies import STRATEGIES
from websockets import ConnectionClosed
from websockets.asyncio.client import connect as connect_websocket

from clusterkit import connect
from clusterkit.contrib.socketio import AsyncManager, Manager
from tests.integration.support.browser import CHROMIUM, chromium
from tests.integration.support.web_servers import TIMEOUT, WORKERS, serve

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("group")]

APPS = "tests.integration.contrib.apps"
CHAT = Path(__file__).parents[3] / "examples" / "django_chat"
UVICORN = ("uvicorn", "--port", "0", *WORKERS, "--lifespan", "off", "--no-access-log")
GUNICORN = ("gunicorn", "--bind", "127.0.0.1:0", "--workers", "4", "--threads", "16", "--preload", "--timeout", "120")


async def request(port, path):
    """Return the status and the body. Each request has its own connection, so that all workers get some."""
    while True:
        with suppress(ConnectionRefusedError):  # the workers are starting
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            break
        await asyncio.sleep(0.05)
    writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
    head, _, body = (await reader.read()).partition(b"\r\n\r\n")
    writer.close()
    await writer.wait_closed()
    return int(head.split()[1]), body


@pytest.mark.parametrize("kind", ["gunicorn in memory", "uvicorn with sqlite"])
async def test_a_limit_of_100_admits_exactly_100_of_1000_concurrent_requests(kind, database, monkeypatch):
    command = (*GUNICORN, f"{APPS}:wsgi_limits")
    if kind == "uvicorn with sqlite":
        monkeypatch.setenv("CLUSTERKIT_DATABASE", database)
        command = (*UVICORN, f"{APPS}:asgi_limits")
    async with serve(*command) as server:
        workers = set()
        for strategy in STRATEGIES:  # the first burst also starts the nodes
            replies = await asyncio.gather(*(request(server.port, f"/{strategy}") for _ in range(1_000)))
            assert Counter(status for status, _ in replies) == {200: 100, 429: 900}, (await server.stop())[1][-5_000:]
            workers |= {body for _, body in replies}
        assert len(workers) > 1


class SocketIoClient:
    """The part of the Socket.IO protocol that the test needs, over a WebSocket."""

    def __init__(self, socket):
        self.socket = socket
        self.events = asyncio.Queue()
        self._replies = asyncio.Queue()
        self._numbers = count()

    async def open(self, stack):
        assert (await self.socket.recv()).startswith("0")
        await self.socket.send("40")
        self.sid = json.loads((await self.socket.recv())[2:])["sid"]
        reading = asyncio.create_task(self._read())
        stack.push_async_callback(asyncio.wait, [reading])
        stack.callback(reading.cancel)
        self.worker, _ = await self._ask("", {})
        return self

    async def _read(self):
        with suppress(ConnectionClosed):
            async for packet in self.socket:
                if isinstance(packet, bytes) or packet == "41":
                    self.events.put_nowait(packet)
                elif packet == "2":
                    await self.socket.send("3")
                elif packet.startswith(("42", "43")):
                    number, _, rest = packet[2:].partition("[")
                    (self.events if packet[1] == "2" else self._replies).put_nowait(json.loads(f"[{rest}"))
                    if packet[1] == "2" and number:
                        await self.socket.send(f'43{number}["pong"]')

    async def _ask(self, method, arguments):
        await self.socket.send(f"42{next(self._numbers)}{json.dumps(['do', method, arguments])}")
        return await self._replies.get()

    async def do(self, method, **arguments):
        return (await self._ask(method, arguments))[1]


@pytest.mark.parametrize("command", [(*UVICORN, f"{APPS}:asgi_socketio"), (*GUNICORN, f"{APPS}:wsgi_socketio")])
async def test_socketio_events_reach_clients_on_different_workers(command):
    async with serve(*command) as server, AsyncExitStack() as stack, asyncio.timeout(TIMEOUT):
        await request(server.port, "/")

        async def new_client():
            url = f"ws://127.0.0.1:{server.port}/socket.io/?EIO=4&transport=websocket"
            socket = await connect_websocket(url, proxy=None, max_size=None, open_timeout=TIMEOUT, close_timeout=0.1)
            stack.push_async_callback(socket.close)
            return await SocketIoClient(socket).open(stack)

        ada = await new_client()
        while (bob := await new_client()).worker == ada.worker:
            await bob.socket.close()

        await ada.do("enter_room", sid=bob.sid, room="kitchen")
        await ada.do("emit", event="hello", data={"a": 1}, to="kitchen")
        assert await bob.events.get() == ["hello", {"a": 1}]
        assert await ada.do("call", event="ping", to=bob.sid, timeout=TIMEOUT) == "pong"
        assert await bob.events.get() == ["ping"]

        async with connect("apps") as client:
            members = await client.members()
            Manager("apps", write_only=True).emit("large", "é" * 400_000)
            assert await ada.events.get() == await bob.events.get() == ["large", "é" * 400_000]
            await AsyncManager("apps", write_only=True).emit("binary", b"\0\xff", room="kitchen")
            assert await bob.events.get() == b"\0\xff"
            assert len(await client.members()) == len(members)

        await ada.do("disconnect", sid=bob.sid)
        assert await bob.events.get() == "41"
        assert ada.events.empty()


async def log_in(browser, server, name):
    page = await browser.open(server.url)
    await page.until("document.readyState == 'complete' && window.login !== undefined")
    await page.run(f"login.elements.name.value = {json.dumps(name)}; login.submit()")
    return page


async def worker_of(page, other_than=None):
    """Wait until a page is connected to a worker, and reconnect while that is ``other_than``."""
    async with asyncio.timeout(TIMEOUT):
        while (worker := await page.until("typeof worker == 'number' && worker")) == other_than:
            await page.run("worker = null; socket.close()")
    return worker


async def say(page, text):
    await page.run(f"text.value = {json.dumps(text)}; form.requestSubmit()")


async def last_line(page, count):
    await page.until(f"messages.children.length == {count}")
    return await page.run("messages.lastChild.textContent")


async def test_the_django_chat_in_two_browsers_survives_a_killed_worker(tmp_path, database, monkeypatch):
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")
    monkeypatch.setenv("CLUSTERKIT_DATABASE", database)
    command = (*UVICORN, "--app-dir", str(CHAT), "chat.asgi:application")
    async with chromium(tmp_path / "browser") as browser:
        async with serve(*command) as server:
            await request(server.port, "/favicon.ico")
            ada, bob = await log_in(browser, server, "<i>Ada"), await log_in(browser, server, "Bob")
            doomed = await worker_of(ada)
            await worker_of(bob, other_than=doomed)
            await say(ada, "<script>document.title = 1</script>")
            assert await last_line(bob, 1) == await last_line(ada, 1) == "<i>Ada <script>document.title = 1</script>"

            os.kill(doomed, signal.SIGKILL)
            await worker_of(ada, other_than=doomed)
            await say(bob, "still there?")
            assert await last_line(ada, 2) == await last_line(bob, 2) == "Bob still there?"
            await say(ada, "yes")
            assert await last_line(bob, 3) == await last_line(ada, 3) == "<i>Ada yes"

            announce = await asyncio.create_subprocess_exec(
                sys.executable, CHAT / "manage.py", "announce", "lobby", "hi"
            )
            assert await announce.wait() == 0
            assert await last_line(ada, 4) == await last_line(bob, 4) == "announcement hi"

        async with serve(*command) as server:  # all workers were killed, and the session is still there
            await request(server.port, "/favicon.ico")
            await ada.do("Page.navigate", url=server.url)
            await ada.until(f"location.port == {server.port} && window.me?.textContent == '<i>Ada'")
