"""Real processes of 0.8.0 and of this release remove and insert each other. Each cure needs only one side upgraded."""

import asyncio
import json
import os
import sys

import pytest

from tests.conftest import COOKIE
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

MEMBER = """
import asyncio, json, sys
from clusterkit import Config, MemberRemoved, Node

name, cookie, directory, *seeds = sys.argv[1:]

async def main():
    async with Node(f"{name}@127.0.0.1:0", cookie=cookie, state_dir=directory) as node:
        ring, removed = node.ring, []
        ring.on(MemberRemoved, lambda event: removed.append(event.member.name))
        await ring.join("mixed", seeds, timeout=60)
        while line := await asyncio.to_thread(sys.stdin.readline):
            verb, arguments, options = json.loads(line)
            if verb:
                await getattr(ring, verb)(*arguments, **options)
            saved = ring.state_directory.load()
            print(json.dumps({
                "address": str(node.id),
                "is_new": hasattr(Config, "rejoin"),
                "alive": "".join(member.name for member in ring.alive),
                "linked": "".join(sorted(link.peer.name for link in node.kernel.links if link.open)),
                "weights": ring.weights,
                "saved": saved and [entry.weight for entry in saved.entries.get(name, {}).values()],
                "removed": removed,
            }), flush=True)

asyncio.run(main())
"""


class Member:
    def __init__(self, process):
        self.process = process
        self.address = ""

    async def do(self, verb="", *arguments, **options):
        self.process.stdin.write(f"{json.dumps([verb, arguments, options])}\n".encode())
        return json.loads(await asyncio.wait_for(self.process.stdout.readline(), 60))

    async def shows(self, **expected):
        for _ in range(600):
            state = await self.do()
            if (found := {key: state[key] for key in expected}) == expected:
                break
            await asyncio.sleep(0.05)
        assert found == expected

    async def kill(self):
        if self.process.returncode is None:
            self.process.kill()
            await self.process.communicate()


@pytest.fixture
async def start(tmp_path):
    releases = {"old": release_environment(unpack_release("7f9bb783", tmp_path)), "new": {}}
    members = []

    async def start(name, release, *seeds):
        command = sys.executable, "-c", MEMBER, name, COOKIE, tmp_path / name, *(seed.address for seed in seeds)
        pipes = dict.fromkeys(("stdin", "stdout"), asyncio.subprocess.PIPE)
        member = Member(await asyncio.create_subprocess_exec(*command, env=os.environ | releases[release], **pipes))
        members.append(member)
        state = await member.do()
        assert state["is_new"] == (release == "new")
        member.address = state["address"]
        return member

    yield start
    for member in members:
        await member.kill()


@pytest.mark.parametrize("release", ["old", "new"])
async def test_each_member_removes_and_inserts_the_others_including_their_seed(start, release):
    a = await start("a", release)
    members = {"a": a, "b": await start("b", "old", a), "c": await start("c", "new", a)}
    for by, name in ("ba", "ca", "bc", "cb"):
        for member in members.values():
            await member.shows(alive="abc")
        await members[by].do("remove", name)
        await members[name].shows(alive=name)
        await asyncio.sleep(1)  # so that the links below are not those that are still closing
        await members[name].shows(linked="bc" if name == "a" else "")
        await members[by].do("insert", members[name].address)
        await members[name].shows(alive="abc")


async def test_a_new_node_learns_from_old_members_who_has_gone(start):
    a = await start("a", "old")
    b, c = await start("b", "old", a), await start("c", "new", a)
    await c.shows(alive="abc")
    await c.do("leave")
    await b.do("leave")
    await c.do("join", "mixed", [a.address])
    await c.shows(alive="ac", removed=["b"])


async def test_a_new_member_does_not_take_the_former_weight_of_an_old_node(start):
    a = await start("a", "new")
    b = await start("b", "old", a)
    await b.do("update", "b", weight=5)
    await b.shows(saved=[5])
    await b.kill()
    await a.do("remove", "b")
    b = await start("b", "old", a)
    await b.do("converged", 30)
    await a.shows(alive="ab", weights={"a": 1, "b": 1})
