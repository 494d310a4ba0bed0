"""The tutorial works as it is written: its files, its commands, and the output that it shows."""

import asyncio
import json
import os
import re
import shlex
import signal
import sys
from contextlib import AsyncExitStack

import httpx
import pytest

from tests.integration.support.web_servers import TIMEOUT, listen, serve
from tests.support.pages import ROOT, blocks_of

BLOCKS = list(blocks_of(ROOT / "docs/start/tutorial.md"))


def steps():
    """Yield each file and each command, with the output that the page shows."""
    for block in BLOCKS:
        if block.prints is not None:
            yield "program", (block.text, block.prints)
        elif block.kind == "python":
            yield "file", block.text
        else:
            yield from re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", block.text, re.MULTILINE)


async def python(*arguments):
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=-1, stderr=-2)
    return (await process.communicate())[0].decode()


async def ask_cluster(command):
    return await python("-m", *shlex.split(command))


@pytest.mark.slow
async def test_the_tutorial_works_as_written(tmp_path, monkeypatch):  # noqa: C901 - one branch for each kind of step
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    client = httpx.AsyncClient(trust_env=False, timeout=TIMEOUT, headers={"Connection": "close"})
    async with asyncio.timeout(2 * TIMEOUT), client, AsyncExitStack() as running, AsyncExitStack() as listening:
        server = start = events = cart = None

        async def restart():
            await listening.aclose()
            if server is not None:
                await server.stop()
            started = await running.enter_async_context(serve(*start, "--port=0", "--timeout-worker-healthcheck=60"))
            while (await ask_cluster("clusterkit --group shop members")).count("alive") < int(start[-1]):
                await asyncio.sleep(0.1)
            return started

        for command, shown in steps():
            words = shlex.split(command)
            if command == "program":
                assert await python("-c", shown[0]) == shown[1]
            elif command == "file" and "def test_" in shown:
                (tmp_path / "test_cart.py").write_text(shown)
            elif words[0] == "pytest":
                assert "1 passed" in await python("-m", *words)
            elif command == "file" and "class Cart" in shown:
                (tmp_path / "cart.py").write_text(shown)
            elif command == "file":
                with (tmp_path / "shop.py").open("a") as file:
                    file.write(shown)
                server = server and await restart()
            elif words[0] == "uvicorn":
                start = words
                server = await restart()
            elif words[:2] == ["curl", "-N"]:
                events = await listening.enter_async_context(listen(words[-1].replace("localhost:8000", server.url)))
            elif words[0] == "curl":
                response = await client.post(words[-1].replace("localhost:8000", server.url))
                cart = response.raise_for_status().json()
                if shown:
                    assert cart | {"pid": 0} == json.loads(shown) | {"pid": 0}
                else:
                    assert await anext(event["data"] async for event in events if "data" in event) == '"hello"'
            elif words[0] == "kill":
                os.kill(cart["pid"], signal.SIGKILL)
                while cart["pid"] in await children(server):
                    await asyncio.sleep(0.05)
            elif words[0] == "clusterkit":
                assert "shop" in await ask_cluster(command)
        assert cart["items"] == ["pear", "plum", "fig", "lime"]


async def children(server):
    process = await asyncio.create_subprocess_exec("pgrep", "-P", str(server._process.pid), stdout=-1)
    return {int(pid) for pid in (await process.communicate())[0].split()}
