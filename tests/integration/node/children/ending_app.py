"""A program with one child, which has started a command of its own. The argument says how the program ends.

It creates the file ``ready`` in the current folder, and goes on when the file ``go`` exists.
"""

import asyncio
import subprocess
import sys
from pathlib import Path

from clusterkit import Config, Node
from tests.integration.node.children.child_app import Witness, Worker, serve
from tests.support.nodes import eventually


async def setup(node: Node) -> None:
    await serve(node)
    await node.start(Witness("reason"))
    node.command = subprocess.Popen(["sleep", "600"])


async def main(end: str, child_is: str, drain_timeout: str = "600") -> None:
    async with Node("shop", config=Config(drain_timeout=float(drain_timeout), call_timeout=60)) as node:
        [child] = (await node.start_processes(setup, 1)).nodes
        calls = []
        if child_is == "blocked":
            calls.append(asyncio.ensure_future(node.ref(Worker, "worker", on=child).call(Worker.hang, "began")))
            await eventually(Path("began").exists)

        asyncio.get_running_loop().call_later(0.5, Path("ready").touch)  # when the signal handlers are in place
        if end == "signal":
            await node.run_until_signal()
            print("the child answers:", await node.ref(Worker, "worker", on=child).call(Worker.pid) > 0)
        else:
            await eventually(Path("go").exists, 600)
        if end == "exception":
            raise LookupError("no weights")


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
