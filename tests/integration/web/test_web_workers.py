"""Web servers whose workers are all members: when one worker is killed, the others stay in the ring."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import partial
from importlib.util import find_spec

import pytest

from clusterkit import CallTimeout, Config, Node, Timers
from tests.conftest import COOKIE, eventually
from tests.integration.support.viewer import Viewer

WORKERS = 4
TIMEOUT = 120.0  # seconds for a worker to start, on a busy machine
SERVERS = {
    "uvicorn": ("uvicorn", "--port", "0", "--workers", str(WORKERS), "--timeout-worker-healthcheck", "60"),
    "gunicorn": (
        "gunicorn",
        "--preload",
        "-b",
        "127.0.0.1:0",
        "-w",
        str(WORKERS),
        "-k",
        "uvicorn.workers.UvicornWorker",
    ),
}


@asynccontextmanager
async def serving(
    server: str, seed: str, application: str = "tests.integration.web.asgi_app:app"
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run the application under a web server in a session of its own, of which nothing is left."""
    command = (sys.executable, "-m", *SERVERS[server], application)
    environment = {**os.environ, "SEED": seed}
    process = await asyncio.create_subprocess_exec(*command, env=environment, start_new_session=True)
    try:
        yield process
        process.terminate()
        async with asyncio.timeout(TIMEOUT):
            assert await process.wait() in (0, -signal.SIGTERM)
    finally:
        if process.returncode is None:
            os.killpg(process.pid, signal.SIGKILL)
            await process.wait()


async def agree(node: Node, living: set[str], killed: set[str]) -> bool:
    """Whether the live members see each other and no killed one. Fails if a live member was ever down."""
    for name in living:
        try:
            alive, downs = await node.ref(Viewer, "viewer", on=name).call(Viewer.view)
        except CallTimeout:
            return False
        assert killed.issuperset(downs)
        if not living.issubset(alive) or not killed.isdisjoint(alive):
            return False
    return True


def workers(node: Node) -> set[str]:
    return {member.name for member in node.ring.members if not member.is_out} - {"seed"}


async def until(condition: Callable[[], Awaitable[bool]]) -> None:
    async with asyncio.timeout(TIMEOUT):
        while not await condition():
            await asyncio.sleep(0.05)


@pytest.mark.slow
@pytest.mark.timeout(5 * TIMEOUT)
@pytest.mark.parametrize(
    "server",
    [
        "uvicorn",
        pytest.param(
            "gunicorn", marks=pytest.mark.skipif(not find_spec("gunicorn"), reason="gunicorn is not installed")
        ),
    ],
)
async def test_killing_a_web_worker_leaves_the_other_workers_in_the_ring(server: str) -> None:
    async with Node("seed@127.0.0.1:0", cookie=COOKIE, config=Config(timers=Timers.wan())) as node:
        await node.start(Viewer(), name="viewer")
        await node.ring.join("web")
        async with serving(server, node.id.address):
            await eventually(lambda: len(workers(node)) == WORKERS, TIMEOUT)
            first, killed = workers(node), set[str]()
            for name in sorted(first):
                killed.add(name)
                os.kill(int(name.removeprefix("worker-")), signal.SIGKILL)
                await until(partial(agree, node, {"seed", *first} - killed, killed))
            await eventually(lambda: len(workers(node)) == WORKERS, TIMEOUT)  # others took their places
            await until(partial(agree, node, {"seed", *workers(node)}, killed))
        await eventually(lambda: not workers(node), TIMEOUT)
        assert {member.name for member in node.ring.members} == {"seed", *killed}  # the others have left
