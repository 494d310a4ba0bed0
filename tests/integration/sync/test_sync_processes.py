"""Blocking nodes and clients in real processes."""

import asyncio
import json
import signal
import subprocess
import sys

import pytest

from clusterkit import Node, connect
from tests.integration.support.web_servers import TIMEOUT, get, isolate_group, serve
from tests.support.nodes import QUICK

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)


async def test_flask_under_gunicorn_with_preload_and_four_workers(tmp_path, monkeypatch):
    monkeypatch.setenv("SHOP_DATABASE", f"sqlite:///{tmp_path}/shop.db")
    module = "tests.integration.sync.flask_app"
    options = "--preload", "--workers", "4", "--timeout", "120", "--bind", "127.0.0.1:0", "-c", f"python:{module}"
    async with serve("gunicorn", *options, f"{module}:app") as server, asyncio.timeout(TIMEOUT):
        while (first := json.loads(await get(server, "/visit")))["members"] < 4:
            await asyncio.sleep(0.1)
        await get(server, "/compute")
        replies = [json.loads(reply) for reply in await asyncio.gather(*(get(server, "/visit") for _ in range(40)))]
        assert sorted(reply["count"] - first["count"] for reply in replies) == list(range(1, 41))
        assert {reply["down"] for reply in replies} == {0}
        async with connect("shop", config=QUICK) as shop:
            assert await shop.store("visits").get("locked") == first["count"] + 40
            assert len(await shop.members()) == 4
        code, log = await server.stop()
    assert (code, "Traceback" in log) == (0, False), log
    assert not list((tmp_path / "local" / "shop").glob("[0-9]*"))  # each worker has closed its node


SCRIPT = """
import os, sys, clusterkit.sync
shop = clusterkit.sync.connect("shop")
with shop.lock("report"):
    if not os.fork():
        shop.topic("news").publish_nowait("child")
        sys.exit()
    os.wait()
    with shop.topic("silence").subscribe() as messages:
        shop.topic("news").publish("parent")
        next(messages)
"""


async def test_a_script_forks_exits_without_closing_and_is_interrupted():
    async with Node("shop", config=QUICK) as node, node.topic("news").subscribe() as news, asyncio.timeout(TIMEOUT):
        prelude = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
        script = await asyncio.create_subprocess_exec(sys.executable, "-c", prelude + SCRIPT, stderr=subprocess.PIPE)
        try:
            assert [(await anext(news)).value for _ in range(2)] == ["child", "parent"]
            assert await node.locks.state("report") == "held"
        finally:
            script.send_signal(signal.SIGINT)
            _, errors = await script.communicate()
        assert (errors.count(b"Traceback"), errors.split()[-1]) == (1, b"KeyboardInterrupt"), errors
        assert (await node.locks.state("report"), len(node.ring)) == ("free", 1)
