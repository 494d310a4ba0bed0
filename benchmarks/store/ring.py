"""A ring for the store's benchmarks: one member in the measuring process, and each of the others in its own."""

import asyncio
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from benchmarks.servers import COOKIE, START_TIMEOUT, process, read_line
from clusterkit import Config, Node
from clusterkit.runtime import memory


async def member(name: str, seed: str, folder: str | None = None) -> None:
    """Hold replicas, and answer each line of stdin with the memory of this process."""
    async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE, state_dir=folder) as node:
        await node.ring.join("benchmark", seeds=[seed])
        print("ready", flush=True)
        while await asyncio.to_thread(sys.stdin.readline):
            print(memory(), flush=True)


@asynccontextmanager
async def cluster(
    folder: Path | None, members: int = 3, copies: int = 3
) -> AsyncIterator[tuple[Node, list[asyncio.subprocess.Process]]]:
    """Run a ring, with its replicas in ``folder`` or in memory. Yield this process's member and the other processes."""
    async with AsyncExitStack() as stack:
        node = Node("m0@127.0.0.1:0", cookie=COOKIE, state_dir=folder and folder / "m0", config=Config(copies=copies))
        await stack.enter_async_context(node)
        await node.ring.join("benchmark")
        others = [await another(stack, node, folder, f"m{number}") for number in range(1, members)]
        async with asyncio.timeout(START_TIMEOUT):
            while len(node.ring.alive) < members:
                await asyncio.sleep(0.05)
        yield node, others
        await node.aclose(drain=False)  # its replicas need not be handed over


async def another(stack: AsyncExitStack, node: Node, folder: Path | None, name: str) -> asyncio.subprocess.Process:
    """Start another member, and wait until it is in the ring."""
    command = [sys.executable, "-m", "benchmarks.store.ring", name, node.id.address]
    command += [str(folder / name)] if folder else []
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    running = await stack.enter_async_context(process(*command, **pipes))
    await read_line(running)
    return running


if __name__ == "__main__":
    asyncio.run(member(*sys.argv[1:]))
