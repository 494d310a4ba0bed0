"""No acknowledged write of the ring's store is lost while its members are killed in turn, with SIGKILL, and started again.

The suite kills each of three members once. ``pytest -m long -s tests/integration/test_ring_store_kill.py`` kills one of five
every three seconds for two minutes, and says how long the longest write took.
"""

import asyncio
from itertools import cycle, islice
from pathlib import Path
from typing import Any

import pytest

from clusterkit import Config, Node
from clusterkit.testing import Processes
from tests.support.nodes import eventually

COOKIE = "the cookie of members that are killed"


class Members:
    """Processes that write, each with a state directory."""

    def __init__(self, processes: Processes, folder: Path) -> None:
        self._processes = processes
        self._folder = folder
        self._addresses: dict[str, str] = {}

    async def start(self, name: str) -> None:
        """Start a member, on its former port if it had one."""
        argument = {
            "address": f"{name}@{self._addresses.get(name, '127.0.0.1:0')}",
            "folder": str(self._folder / name),
            "seeds": [address for other, address in self._addresses.items() if other != name],
        }
        child = await self._processes.start(name, "tests.integration.store_app:serve", argument)
        self._addresses[name] = (await child.reported("node", timeout=60))["node"].partition("@")[2]

    async def kill(self, name: str) -> None:
        """Kill a member."""
        self._processes[name].kill()
        await self._processes[name].ended()

    def reports(self, key: str) -> list[dict[str, Any]]:
        """What all lives of all members have reported."""
        lives = (life for name in self._addresses for life in self._processes.lives(name))
        return [each for life in lives for each in life.reports if key in each]

    async def read_all(self) -> dict[str, int]:
        """What the store has, as another member sees it."""
        async with Node("reader@127.0.0.1:0", cookie=COOKIE, config=Config(call_timeout=60.0)) as node:
            await node.ring.join("store", list(self._addresses.values()), timeout=60)
            return {key: value async for key, value in node.store("numbers").items()}


async def kill_in_turn(folder: Path, names: str, kills: int, pause: float) -> Members:
    async with Processes(environment={"CLUSTERKIT_COOKIE": COOKIE}) as processes:
        members = Members(processes, folder)
        for name in names:
            await members.start(name)
        await eventually(lambda: members.reports("acknowledged"))
        for name in islice(cycle(names), kills):
            await asyncio.sleep(pause)
            await members.kill(name)
            await asyncio.sleep(pause / 4)
            await members.start(name)
        await asyncio.sleep(pause)
        written = {each["acknowledged"]: each["number"] for each in members.reports("acknowledged")}
        found = await members.read_all()
        assert written
        assert {key: found.get(key) for key in written} == written
        return members


async def test_each_member_is_killed_once(tmp_path: Path) -> None:
    await kill_in_turn(tmp_path, "abc", kills=3, pause=0.5)


@pytest.mark.long
@pytest.mark.timeout(600)
async def test_one_of_five_is_killed_every_three_seconds(tmp_path: Path) -> None:
    members = await kill_in_turn(tmp_path, "abcde", kills=40, pause=2.0)
    taken = sorted(each["seconds"] for each in members.reports("acknowledged"))
    print(
        f"\n{len(taken):,} writes; the longest took {taken[-1]:.2f} s, 99 of 100 at most {taken[len(taken) * 99 // 100]:.3f} s"
    )
    print(f"{len(members.reports('silent'))} writes found no majority in 5 s")
