"""Helpers for tests of web applications: a web server in a subprocess, and a client for server-sent events."""

import asyncio
import json
import os
import re
import signal
import sys
from asyncio.subprocess import PIPE, STDOUT, Process
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx
import pytest

TIMEOUT = 120.0  # seconds for a server to start or end, on a busy machine
WORKERS = ("--workers", "4", "--timeout-worker-healthcheck", "60")  # workers answer late on a busy machine
ADDRESS = re.compile(r"(?:running on|Listening at:) http://127\.0\.0\.1:(\d+)")


class WebServer:
    """A running web server and its log."""

    def __init__(self, process: Process, log: str, port: int) -> None:
        self._process = process
        self._log = log
        self.port = port

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}"

    async def stop(self) -> tuple[int, str]:
        """Send SIGTERM, and return the exit code and the whole log."""
        assert self._process.stdout is not None
        self._process.terminate()
        async with asyncio.timeout(TIMEOUT):
            self._log += (await self._process.stdout.read()).decode()
            return await self._process.wait(), self._log


@asynccontextmanager
async def serve(*command: str) -> AsyncIterator[WebServer]:
    """Run ``python -m COMMAND``, which takes a free port, until the block ends."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", *command, stdout=PIPE, stderr=STDOUT, start_new_session=True, limit=1 << 24
    )
    assert process.stdout is not None
    log = ""
    try:
        async with asyncio.timeout(TIMEOUT):
            while (found := ADDRESS.search(log)) is None:
                line = await process.stdout.readline()
                assert line, log
                log += line.decode()
        yield WebServer(process, log, int(found[1]))
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.communicate()  # `wait` would return while dying workers still hold the pipe


@asynccontextmanager
async def listen(url: str, last_event_id: str = "") -> AsyncIterator[AsyncIterator[dict[str, str]]]:
    """Read an event stream: each event is a dict of its fields."""
    headers = {"Last-Event-ID": last_event_id} if last_event_id else {}
    async with (
        httpx.AsyncClient(trust_env=False, timeout=TIMEOUT) as client,
        client.stream("GET", url, headers=headers) as response,
    ):
        assert response.headers["content-type"].startswith("text/event-stream")
        lines = response.aiter_lines()
        assert await anext(lines) == "retry: 1000"

        async def events() -> AsyncIterator[dict[str, str]]:
            event: dict[str, str] = {}
            async for line in lines:
                name, _, value = line.partition(": ")
                if line:
                    event[name] = f"{event[name]}\n{value}" if name in event else value
                elif event:
                    yield event
                    event = {}

        yield events()


def isolate_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Give the test a private directory for local discovery, so that its nodes find no other nodes on this machine."""
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    for name in ("CLUSTERKIT_COOKIE", "CLUSTERKIT_COOKIE_FILE", "CLUSTERKIT_SEEDS"):
        monkeypatch.delenv(name, raising=False)


async def get(server: WebServer, path: str) -> str:
    transport = httpx.AsyncHTTPTransport(retries=8)  # nobody listens while uvicorn reloads
    async with httpx.AsyncClient(transport=transport, trust_env=False, timeout=TIMEOUT) as client:
        response = await client.get(server.url + path)
        return response.raise_for_status().text


async def pids(server: WebServer, count: int) -> dict[str, int]:
    """Ask until ``count`` workers have answered; return their process ids by the names of their nodes."""
    found: dict[str, int] = {}
    async with asyncio.timeout(TIMEOUT):
        while len(found) < count:
            found |= json.loads(await get(server, "/pid"))
    return found
