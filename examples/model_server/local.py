"""One program serves the model from child processes, and a killed child is replaced during a burst of requests.

python -m examples.model_server.local
"""

import asyncio
import os
import signal
from collections import Counter

from clusterkit import Node
from examples.model_server.model import RESOURCE, Model

CHILDREN = 2


async def serve(node: Node) -> None:
    """Runs in each child, and again in each replacement."""
    await node.start(Model("small"), name="model", link=True)


async def burst(node: Node, size: int) -> None:
    """Send all requests simultaneously. Counting words twice does no harm, so a lost call may be repeated."""
    models = node.services.pool(Model, RESOURCE).with_(repeat=1)
    answers = await asyncio.gather(*(models.call(Model.count_words, "a few words") for _ in range(size)))
    print(f"{len(answers)} answers: {dict(sorted(Counter(machine for machine, _ in answers).items()))}")


async def kill_a_child(node: Node) -> None:
    pid = await node.services.pool(Model, RESOURCE).call(Model.process_id)
    await asyncio.sleep(0.3)
    print("-- kill -9 a child, during a burst")
    os.kill(pid, signal.SIGKILL)


async def main() -> None:
    async with Node(f"models-{os.getpid()}") as node:  # so that two runs do not meet
        children = await node.start_processes(serve, CHILDREN)
        await burst(node, 100)
        await asyncio.gather(kill_a_child(node), burst(node, 200))

        async with asyncio.timeout(60):
            while len(children.nodes) < CHILDREN:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
        print(f"{CHILDREN} children are running again")


if __name__ == "__main__":
    asyncio.run(main())
