"""Workers of the group "shop" for tests: nodes on simulated machines, and processes that can be killed or paused."""

import asyncio
import sys
from asyncio.subprocess import PIPE
from contextlib import asynccontextmanager, suppress
from itertools import count

from clusterkit import Config, Node, NoQuorum
from clusterkit.core.gossip.groups import group
from clusterkit.runtime import now
from tests.integration.support.web_servers import isolate_group
from tests.support import forked
from tests.support.nodes import eventually

TIMEOUT = 60.0
PROCESS = """
import asyncio, sys
from clusterkit import Config, MemberRemoved, Node

async def main():
    async with Node("shop", state_dir=sys.argv[1] or None, config=Config(call_timeout=60.0)) as node:
        node.ring.on(MemberRemoved, lambda event: event.member.name == node.id.name and print("removed", flush=True))
        print(node.id.name, flush=True)
        await node.run_until_signal()

asyncio.run(main())
"""


class Workers:
    """Starts workers, and stops the remaining ones in `aclose`."""

    def __init__(self, folder, monkeypatch):
        isolate_group(folder, monkeypatch)
        self.folder = folder
        self.nodes = []
        self.processes = []
        self._monkeypatch = monkeypatch

    async def node(self, state_dir="state", **config):
        """Open a node on this machine."""
        settings = Config(**{"call_timeout": TIMEOUT, **config})
        self.nodes.append(await Node("shop", state_dir=state_dir and self.folder / state_dir, config=settings).open())
        return self.nodes[-1]

    async def on(self, machine, state_dir=None, **config):
        """Open a node on a simulated machine, which has its own host name, folder of groups and state directory."""

        def seeds():
            return [node.id.address for node in self.nodes if not node.kernel.closed]

        with self._monkeypatch.context() as patch:
            patch.setenv("CLUSTERKIT_LOCAL_DIR", str(self.folder / f"local-{machine}"))
            patch.setattr(group, "host_name", lambda: f"{machine}.example")
            settings = Config(**{"call_timeout": TIMEOUT, "drain_timeout": TIMEOUT, **config})
            directory = self.folder / (state_dir or machine)
            node = Node(
                "shop", seeds=seeds, listen="127.0.0.1:0", cookie="x" * 16, state_dir=directory, config=settings
            )
            await node.open()
        self.nodes.append(node)
        return node

    async def process(self, state_dir="state"):
        """Start a process, and return it when it is a member."""
        directory = str(self.folder / state_dir) if state_dir else ""
        self.processes.append(process := await forked.start(sys.executable, "-c", PROCESS, directory, stdout=PIPE))
        assert (await read_line(process)).startswith("shop-")
        return process

    async def aclose(self):
        for process in self.processes:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
        await asyncio.gather(*(node.aclose(leave=False) for node in self.nodes))


async def read_line(process):
    async with asyncio.timeout(TIMEOUT):
        return (await process.stdout.readline()).decode().strip()


def holds_directory(node):
    """Return whether this worker is the one that holds its machine's state directory."""
    return node.ring.state_directory.keeps


async def contents(node):
    return {key: value async for key, value in node.store("carts").items()}


async def wait_until_replicated(node):
    """Wait until all partitions have their replicas, and return that status. Leaders may still change afterwards."""
    deadline = now() + TIMEOUT
    while (status := await node.store.status()).under_replicated or status.moving or status.unavailable:
        assert now() < deadline, status
        await asyncio.sleep(0.05)
    return status


@asynccontextmanager
async def continuous_writes(node):
    """Write to eight keys before, during and after a block; then check that each has its last acknowledged value."""
    written, is_over = {}, False

    async def write():
        for number in count():
            if is_over:
                return
            with suppress(NoQuorum):
                await node.store("carts").put(f"cart-{number % 8}", number)
                written[f"cart-{number % 8}"] = number
            await asyncio.sleep(0.005)

    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(write())
        await eventually(lambda: len(written) == 8)
        yield written
        last = max(written.values())
        await eventually(lambda: min(written.values()) > last)
        is_over = True
    assert await contents(node) == written
