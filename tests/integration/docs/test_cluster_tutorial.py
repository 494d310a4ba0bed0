"""The first tutorial works as it is written, on real processes: its files, its commands and their output."""

import asyncio
import re
import shlex
import signal
from contextlib import AsyncExitStack

import pytest

from tests.integration.actors.test_actor_pages import app, free_port, waits_for_signals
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
    table, server, three, members, client, write, *with_shards, write_again, fourth, read, remove = blocks
    async with asyncio.timeout(240), AsyncExitStack() as stack:
        reader = Reader(tmp_path, stack)
        for block in (table, server, three, members, client, write, *with_shards):
            await reader.follow(block)
        for name in "abc":
            await reader.stop(name, signal.SIGINT)
        for block in (three, write_again, fourth):
            await reader.follow(block)
        await reader.stop("c", signal.SIGINT)
        await reader.stop("b", signal.SIGKILL)
        await reader.follow(read)
        await reader.follow(remove)
