"""The first tutorial works as it is written, on real processes: its files, its commands and their output."""

import asyncio
import re
import shlex
import signal
from contextlib import AsyncExitStack

import pytest

from clusterkit import Node
from tests.integration.actors.test_actor_pages import app, free_port, waits_for_signals
from tests.support.nodes import COOKIE, eventually
from tests.support.pages import ROOT, blocks_of

pytestmark = pytest.mark.quick

PAGE = ROOT / "docs/start/cluster.md"


class Reader:
    """Follows the page, with free ports in place of the ones that it shows."""

    def __init__(self, folder, stack):
        self.folder, self.stack, self.servers = folder, stack, {}
        self.ports = {f"700{number}": str(free_port()) for number in range(1, 5)}

    def with_ports(self, text):
        return re.sub(r"\b700[1-4]\b", lambda port: self.ports[port[0]], text)

    async def start(self, command):
        words = shlex.split(self.with_ports(command))
        arguments = words[1:] if words[0] == "python" else ["-m", *words]
        return await self.stack.enter_async_context(app(*arguments, cwd=self.folder))

    async def follow(self, block):
        if block.kind == "python":
            name = block.text.partition("\n")[0].removeprefix("# ")
            (self.folder / name).write_text(self.with_ports(block.text))
            return
        for command, shown in re.findall(r"^\$ (.*)\n((?:[^$].*\n)*)", block.text, re.MULTILINE):
            if "server.py" in command:
                server = self.servers[shown[0]] = await self.start(command)
                assert (await server.stdout.readline()).decode() == shown
            else:
                await self.run_until_it_prints(command, self.with_ports(shown))

    async def run_until_it_prints(self, command, shown):
        """Repeat a command, because a reader types more slowly than gossip spreads and rows move."""
        expected = re.escape(" ".join(shown.split())).replace(r"\.\.\.", ".*")
        for _ in range(10):
            process = await self.start(command.replace("clusterkit ", "clusterkit -o table "))
            printed = " ".join((await process.stdout.read()).decode().split())
            if await process.wait() == 0 and re.fullmatch(expected, printed):
                return
        pytest.fail(f"{command} printed: {printed}")

    async def stop(self, name, number):
        server = self.servers.pop(name)
        while not waits_for_signals(server.pid):
            await asyncio.sleep(0.01)
        server.send_signal(number)
        assert await server.wait() == (0 if number == signal.SIGINT else -number)


@pytest.mark.slow
async def test_the_tutorial_works_as_written(tmp_path):
    blocks = [block for block in blocks_of(PAGE) if block.kind != "sh"]
    shard, server, three, nodes, client, write, moving, fourth, stopped, killed, remove = blocks
    async with asyncio.timeout(240), AsyncExitStack() as stack:
        reader = Reader(tmp_path, stack)
        for block in (shard, server, three, nodes, client, write, moving):
            await reader.follow(block)
        for name in "abc":
            await reader.stop(name, signal.SIGINT)
        for block in (three, write, fourth):
            await reader.follow(block)
        await reader.stop("c", signal.SIGINT)
        await reader.follow(stopped)
        await reader.stop("d", signal.SIGKILL)
        await reader.follow(killed)
        await reader.follow(remove)


KEYS = [str(number) for number in range(200)]


@pytest.fixture
async def table():
    """Give a function that starts a node with the tutorial's last shard, and returns both."""
    names, seeds = {"__name__": "shard"}, []
    exec([block.text for block in blocks_of(PAGE) if block.text.startswith("# shard.py")][-1], names)

    async def start(name):
        node = await stack.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie=COOKIE))
        await node.start(shard := names["Shard"](), name="shard")
        await node.ring.join("table", seeds)
        await node.ring.converged()
        seeds.append(node.id.address)
        return node, shard

    async with AsyncExitStack() as stack:
        yield start


def fill(*members):
    for node, shard in members:
        shard.rows.update({key: "value" for key in KEYS if node.ring.find(key) == node.id})


async def test_no_row_is_lost_when_two_nodes_stop_together(table):
    a, b, c, d = [await table(name) for name in "abcd"]
    fill(a, b, c, d)
    await asyncio.gather(c[0].aclose(), d[0].aclose())
    await eventually(lambda: sorted([*a[1].rows, *b[1].rows]) == sorted(KEYS))


async def test_no_row_is_lost_when_a_new_node_stops_while_rows_move_to_it(table):
    a, b = [await table(name) for name in "ab"]
    fill(a, b)
    newcomer, shard = await table("c")
    while not shard.rows:
        await asyncio.sleep(0)
    await newcomer.aclose()
    await eventually(lambda: sorted([*a[1].rows, *b[1].rows]) == sorted(KEYS))
    assert all(shard.node is node for node, shard in (a, b))  # which a shard that has crashed does not have
