"""``Node("chat")``: nodes that find each other on one machine."""

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest

from clusterkit import Config, ConfigError, Node, StateError
from tests.conftest import eventually
from tests.support import forked

WORKER = """
import asyncio
from clusterkit import Node

async def main():
    async with Node("chat") as node:
        print(node.id.name, flush=True)
        async with node.topic("room").subscribe(name=node.id.name) as messages:
            async for message in messages:
                print(message.value, flush=True)

asyncio.run(main())
"""
SOON = 60.0


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Keep the groups of this test apart from all others of this machine."""
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    for name in ("CLUSTERKIT_COOKIE", "CLUSTERKIT_COOKIE_FILE", "CLUSTERKIT_SEEDS"):
        monkeypatch.delenv(name, raising=False)
    return tmp_path / "local"


async def worker() -> tuple[forked.Process, str]:
    """Start a process of the group; return it with its node's name."""
    process = await forked.start(sys.executable, "-c", WORKER, stdout=PIPE)
    return process, await line(process)


async def line(process: forked.Process) -> str:
    assert process.stdout is not None
    async with asyncio.timeout(SOON):
        return (await process.stdout.readline()).decode().strip()


async def test_workers_find_each_other_and_a_new_one_takes_the_place_of_a_killed_one() -> None:
    workers = {name: process for process, name in await asyncio.gather(*(worker() for _ in range(3)))}
    assert set(workers) == {"chat-1", "chat-2", "chat-3"}
    async with Node("chat") as node:
        room = node.topic("room")
        await eventually(lambda: len(room.subscribers()) == 3, SOON)
        assert (await room.publish("hello")).reached == ("chat-1", "chat-2", "chat-3")
        assert [await line(process) for process in workers.values()] == ["hello"] * 3
        killed = node.ring.get("chat-2")
        assert killed is not None
        workers["chat-2"].send_signal(signal.SIGKILL)
        await workers["chat-2"].wait()
        workers["chat-2"], name = await worker()
        assert name == "chat-2"
        await eventually(lambda: (node.ring.get(name) or killed).incarnation > killed.incarnation, SOON)
        await eventually(lambda: len(room.subscribers()) == 3, SOON)
        assert len(node.ring.members) == 4
        assert (await room.publish("again")).reached == ("chat-1", "chat-2", "chat-3")
    for process in workers.values():
        process.kill()
        await process.wait()


async def test_a_dead_member_is_removed_automatically() -> None:
    quick = Config(auto_remove_after=0.5, watchdog=None)
    async with Node("chat", config=quick) as one, Node("chat", config=quick) as other:
        third = await Node("chat", config=quick).open()
        await eventually(lambda: len(one.ring.members) == len(other.ring.members) == 3)
        await third.aclose(leave=False)
        await eventually(lambda: len(one.ring.members) == len(other.ring.members) == 2, SOON)


async def test_nodes_that_start_concurrently_form_one_ring() -> None:
    nodes = [Node("chat") for _ in range(8)]
    await asyncio.gather(*(node.open() for node in nodes))
    await eventually(lambda: [len(node.ring.members) for node in nodes] == [8] * 8, SOON)
    await asyncio.gather(*(node.aclose() for node in nodes))


async def test_different_groups_form_separate_rings() -> None:
    async with Node("chat") as one, Node("shop") as other:
        assert [len(each.ring.members) for each in (one, other)] == [1, 1]
        assert (one.id.name, other.id.name) == ("chat-1", "shop-1")


async def test_bad_settings_are_named(folder: Path) -> None:
    with pytest.raises(ConfigError, match="advertise"):
        Node("chat", advertise="0.0.0.0")
    with pytest.raises(ConfigError, match="CLUSTERKIT_COOKIE"):
        await Node("chat", listen="127.0.0.1:0").open()
    with pytest.raises(ConfigError, match="CLUSTERKIT_COOKIE"):
        await Node("chat", seeds=["127.0.0.1"]).open()
    folder.mkdir(mode=0o700, exist_ok=True)
    (folder / "chat").mkdir(exist_ok=True)
    os.chmod(folder / "chat", 0o755)  # noqa: PTH101
    with pytest.raises(StateError, match="0700"):
        await Node("chat").open()
