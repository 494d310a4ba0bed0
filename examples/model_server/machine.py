"""A machine that runs nothing until another node starts a model on it: python -m examples.model_server.machine GROUP"""

import asyncio
import sys

from clusterkit import Node
from examples.model_server.model import Model


async def main(group: str) -> None:
    async with Node(group) as node:
        node.allow_start(Model)
        await node.services.register("machine", "machines")
        print(node.id.name, flush=True)
        await node.run_until_signal()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
