"""`clusterkit start --app`: when the node gets keys, and what becomes of accepted casts when the app ends."""

import asyncio
import os
import signal
import sys
from contextlib import asynccontextmanager

import pytest

from clusterkit import AdminClient, Node
from tests.conftest import COOKIE

pytestmark = pytest.mark.slow

APP = """
import asyncio, sys
from pathlib import Path
from clusterkit import GenServer, cast
class Slow(GenServer):
    @cast
    async def work(self):
        await asyncio.sleep(0.05)
        print("handled", flush=True)
async def returns(node):
    print("loading", flush=True)
    while not Path("loaded").exists():
        await asyncio.sleep(0.02)
async def endless(node):
    await returns(node)
    await node.start(Slow())
    await asyncio.Event().wait()
async def backlog(node):
    slow = await node.start(Slow())
    for _ in range(20):
        await slow.cast(Slow.work)
    print("accepted", flush=True)
async def exits(node):
    await backlog(node)
    sys.exit(3)
async def fails(node):
    await backlog(node)
    raise ValueError
"""


@asynccontextmanager
async def started(folder, app, *options):
    (folder / "the_app.py").write_text(APP)
    kept = {name: value for name, value in os.environ.items() if not name.startswith("CLUSTERKIT_")}
    line = ["-m", "clusterkit", "start", "new@127.0.0.1:0", "--ring", "test", "--app", f"the_app:{app}", *options]
    process = await asyncio.create_subprocess_exec(
        sys.executable, *line, cwd=folder, env=kept | {"CLUSTERKIT_COOKIE": COOKIE}, stdout=asyncio.subprocess.PIPE
    )
    try:
        async with asyncio.timeout(90):
            yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


@asynccontextmanager
async def old_member():
    async with Node("old@127.0.0.1:0", cookie=COOKIE, environ={}) as node:
        await node.ring.join("test")
        yield node


@pytest.mark.parametrize("app", ["returns", "endless"])
async def test_a_node_gets_keys_when_its_app_has_loaded(tmp_path, app):
    async with old_member() as old, started(tmp_path, app, "--seed", old.id.address, "--weight", "3") as process:
        await process.stdout.readuntil(b"loading")
        await old.ring.converged(30)
        assert old.ring.snapshot(alive=True).weights == {"old": 1}
        (tmp_path / "loaded").touch()
        async with asyncio.timeout(30):
            while not old.ring.member("new").available:
                await asyncio.sleep(0.02)
        assert old.ring.snapshot(alive=True).weights == {"old": 1, "new": 3}
        process.terminate()
        assert (b"the_app:endless has not returned" in await process.stdout.read()) == (app == "endless")


@pytest.mark.parametrize(
    ("app", "which", "code"),
    [("exits", None, 3), ("fails", None, 1), ("backlog", signal.SIGINT, 0), ("backlog", signal.SIGTERM, 0)],
)
async def test_accepted_casts_are_handled_however_the_command_ends(tmp_path, app, which, code):
    async with started(tmp_path, app) as process:
        before = await process.stdout.readuntil(b"accepted")
        if which is not None:
            process.send_signal(which)
        assert (before + await process.stdout.read()).count(b"handled") == 20
        assert await process.wait() == code


async def test_a_node_that_has_left_does_not_say_that_the_others_have(tmp_path):
    async with old_member() as old, started(tmp_path, "backlog", "--seed", old.id.address) as process:
        await process.stdout.readuntil(b"accepted")
        async with AdminClient("127.0.0.1", old.ring.get("new").port, cookie=COOKIE) as admin:
            await admin.call("leave")
        told = await process.stdout.readuntil(b"new is no longer in ring test")
        process.terminate()
        assert b"old left" not in told + await process.stdout.read()
