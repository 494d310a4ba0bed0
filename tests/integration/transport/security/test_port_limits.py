"""The Portal, the HTTP servers and the metrics endpoint keep serving despite many, silent or slow clients."""

import asyncio
import re
import resource
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import ExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import psutil
import pytest

import clusterkit.metrics
from clusterkit import LocalStore
from clusterkit.cli.run import http
from clusterkit.metrics import serving
from clusterkit.portal import Portal, PortalClient, limits
from clusterkit.portal.frames import HEADER, MAX_LENGTH
from clusterkit.portal.messages import pack, proto
from clusterkit.runtime import in_thread
from tests.certificates import Authority
from tests.conftest import NodeFactory, eventually
from tests.integration.cli.test_cli import environment

pytestmark = pytest.mark.slow

TIMEOUT = 60.0  # seconds
GET = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n"
PING = pack(proto.PingRequest(id=1))

Connect = Callable[..., socket.socket]


@pytest.fixture
def connect() -> Iterator[Connect]:
    """Connect to a port of this machine, and send some bytes."""
    with ExitStack() as stack:

        def connect(port: int, data: bytes = b"") -> socket.socket:
            client = stack.enter_context(socket.create_connection(("127.0.0.1", port), TIMEOUT))
            with suppress(ConnectionError):
                client.sendall(data)
            return client

        yield connect


async def receive(client: socket.socket) -> bytes:
    with suppress(ConnectionError):
        return await in_thread(lambda: client.recv(4096))
    return b""


async def dribble(client: socket.socket) -> bytes:
    """Send a byte now and then until the server closes the connection; return what it has answered."""
    answer = asyncio.create_task(receive(client))
    while not (await asyncio.wait({answer}, timeout=0.05))[0]:
        with suppress(ConnectionError):
            client.send(b"x")
    return answer.result()


# -- the Portal


@asynccontextmanager
async def serve_keys(**options: Any) -> AsyncIterator[tuple[Portal, int]]:
    async with LocalStore() as store, Portal(store, "127.0.0.1:0", **options) as portal:
        await store.put("large", "x" * 1_000_000)
        yield portal, int(portal.address.rpartition(":")[2])


@pytest.mark.parametrize("begun", [b"\0", HEADER.pack(0, MAX_LENGTH), PING + HEADER.pack(0, MAX_LENGTH)])
async def test_the_portal_closes_a_connection_with_an_unfinished_frame(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, begun: bytes
) -> None:
    monkeypatch.setattr(limits, "FRAME_TIMEOUT", 0.2)
    async with serve_keys() as (portal, port):
        silent, slow = connect(port), connect(port, begun)
        while await dribble(slow) if len(begun) > 1 else await receive(slow):
            pass
        await eventually(lambda: "1 clients" in repr(portal))
        silent.sendall(PING)
        assert await receive(silent) == pack(proto.PingResponse(id=1))


async def test_a_full_portal_closes_unused_connections_only(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_CLIENTS", 2)
    watch = pack(proto.WatchRequest(id=1, prefix="none"))
    async with serve_keys() as (_, port):
        first, idle = connect(port, watch), connect(port, PING)
        assert await receive(first)
        assert await receive(idle)
        assert await receive(connect(port, watch))
        assert b"limit of 2 connections" in await receive(idle)
        assert await receive(connect(port, PING)) == b""
        first.sendall(PING)
        assert await receive(first)


async def test_tls_handshakes_count_as_connections(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_CLIENTS", 4)
    authority = Authority()
    async with serve_keys(tls=authority.tls("portal")) as (portal, port):
        for _ in range(20):
            connect(port, b"\x16")
        async with PortalClient(portal.address, tls=authority.tls("client"), timeout=TIMEOUT) as client:
            assert await client.get("none") is None
        await eventually(lambda: len(portal._clients) <= 4)


async def test_unread_answers_are_bounded(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "MAX_UNSENT", 8 << 20)
    async with serve_keys() as (portal, port):
        for _ in range(20):
            connect(port, pack(proto.GetRequest(key="large")) * 20)
        async with PortalClient(portal.address, timeout=TIMEOUT) as client:
            assert len((await client.get("large")).value) == 1_000_000
        await eventually(lambda: len(portal._clients) <= 8)
        assert sum(stream.unsent for stream in portal._clients) <= 8 << 20


@pytest.mark.skipif(sys.platform != "linux", reason="needs prlimit")
async def test_a_portal_keeps_serving_under_low_file_and_memory_limits(connect: Connect, tmp_path: Path) -> None:
    log = tmp_path / "log"
    command = ["sh", "-c", 'ulimit -n 512; exec "$@"', "sh", sys.executable, "-m", "clusterkit", "portal"]
    command += ["--listen", "127.0.0.1:0", "--http", "127.0.0.1:0"]
    with log.open("wb") as out, subprocess.Popen(command, env=environment(), stdout=out, stderr=out) as process:
        try:
            await eventually(lambda: "manages" in log.read_text(), TIMEOUT)
            keys, web = map(int, re.findall(r"127.0.0.1:(\d+)", log.read_text()))
            cap = psutil.Process(process.pid).memory_info().vms + (200 << 20)
            resource.prlimit(process.pid, resource.RLIMIT_AS, (cap, cap))
            unfinished = HEADER.pack(0, MAX_LENGTH) + bytes(MAX_LENGTH - 1)
            await in_thread(lambda: [connect(keys, unfinished) for _ in range(200)])
            await in_thread(lambda: [connect(web) for _ in range(400)] + [connect(keys) for _ in range(200)])
            async with PortalClient(f"127.0.0.1:{keys}", timeout=TIMEOUT) as client:
                await client.set("large", "x" * 1_000_000)
            async with httpx.AsyncClient(trust_env=False, timeout=TIMEOUT) as browser:
                assert (await browser.get(f"http://127.0.0.1:{web}/manage/hosts")).json() == {"hosts": []}
        finally:
            process.kill()
    assert "Error" not in log.read_text()
    assert len(log.read_text().splitlines()) < 10


# -- HTTP


async def app(scope: Any, receive: Any, send: Any) -> None:
    """Answer after the body has come. /hang never answers, /stream never ends, and /large is large."""
    while (await receive()).get("more_body"):
        pass
    if scope["path"] != "/hang":
        await send({"type": "http.response.start", "status": 200, "headers": []})
    if scope["path"] in ("/hang", "/stream"):
        await receive()
    else:
        await send({"type": "http.response.body", "body": bytes(20 << 20 if scope["path"] == "/large" else 0)})


@asynccontextmanager
async def serve_http(monkeypatch: pytest.MonkeyPatch, **constants: float) -> AsyncIterator[tuple[http.HttpServer, int]]:
    for name, value in {"_TICK": 0.05, **constants}.items():
        monkeypatch.setattr(http, name, value)
    server = http.HttpServer(app, "127.0.0.1", 0)
    try:
        yield server, await server.start()
    finally:
        await server.aclose()


@pytest.mark.parametrize(
    "begun",
    [b"", b"GET / HTTP/1.1\r\nA: ", GET + b"GET /", b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 99999\r\n\r\n"],
)
async def test_an_unfinished_http_request_is_closed_at_the_timeout(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, begun: bytes
) -> None:
    async with serve_http(monkeypatch, REQUEST_TIMEOUT=0.5) as (server, port), asyncio.timeout(TIMEOUT):
        slow = connect(port, begun)
        while await (dribble(slow) if begun else receive(slow)):
            pass
        await eventually(lambda: len(server.occupancy) == 0)


async def test_a_slow_answer_has_no_timeout(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serve_http(monkeypatch, REQUEST_TIMEOUT=1.0) as (server, port):
        for path in (b"/hang", b"/stream"):
            connect(port, GET.replace(b"/", path, 1))
        await eventually(lambda: len(server.server_state.tasks) == 2)
        assert await receive(connect(port)) == b""
        assert len(server.occupancy) == 2


async def test_a_full_server_closes_streams_but_no_waiting_requests(
    connect: Connect, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with serve_http(monkeypatch, MAX_CONNECTIONS=1) as (server, port):
        stream = connect(port, GET.replace(b"/", b"/stream", 1))
        assert b"200" in await receive(stream)
        await eventually(lambda: not server.occupancy._busy)
        hanging = connect(port, GET.replace(b"/", b"/hang", 1))
        assert await receive(stream) == b""
        await eventually(lambda: server.occupancy._busy)
        waiting = connect(port, GET)
        await eventually(lambda: server._listener._resuming)
        assert len(server.server_state.tasks) == 1
        hanging.close()
        assert b"200" in await receive(waiting)


async def test_a_burst_of_requests_waits_for_its_turn(connect: Connect, monkeypatch: pytest.MonkeyPatch) -> None:
    async with serve_http(monkeypatch, MAX_CONNECTIONS=4, _GRACE=TIMEOUT) as (_, port):
        clients = [connect(port, GET[:-2] + b"Connection: close\r\n\r\n") for _ in range(40)]
        assert [(await receive(client))[:12] for client in clients] == [b"HTTP/1.1 200"] * 40


@pytest.mark.parametrize(
    "limit", [{"WRITE_TIMEOUT": 0.2}, {"WRITE_TIMEOUT": 600, "MAX_UNSENT": 1, "_SHORT_WRITE_TIMEOUT": 0.2}]
)
async def test_an_http_client_that_does_not_read_is_disconnected(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, limit: dict[str, float]
) -> None:
    async with serve_http(monkeypatch, **limit) as (server, port):
        assert b"200" in await receive(connect(port, GET.replace(b"/", b"/large", 1)))
        await eventually(lambda: not server.server_state.connections)


async def test_invalid_requests_do_not_fill_the_log(
    connect: Connect, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with serve_http(monkeypatch) as (_, port):
        for _ in range(5):
            assert b"400" in await receive(connect(port, b"hello\r\n\r\n"))
    assert caplog.text.count("Invalid HTTP request") <= 1


# -- metrics


async def test_silent_clients_do_not_hold_up_a_scrape(
    connect: Connect, start_node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "_SLOWEST", 600.0)
    monkeypatch.setattr(serving._Request, "timeout", 600.0)
    endpoint = clusterkit.metrics.serve(await start_node("a"), port=0)
    for number in range(60):
        connect(endpoint.port, GET[:-2] if number % 2 else b"")
    assert b"200" in await receive(connect(endpoint.port, GET))


async def test_an_unfinished_metrics_request_is_closed_at_the_timeout(
    connect: Connect, start_node: NodeFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serving, "_SLOWEST", 0.2)
    endpoint = clusterkit.metrics.serve(await start_node("a"), port=0)
    assert await dribble(connect(endpoint.port, b"GET / HTTP/1.1\r\nA: ")) == b""
