"""A driver starts a model on each machine, and spreads requests over them while machines are killed and added.

python -m examples.model_server.run
"""

import asyncio
import os
import sys
from functools import partial
from pathlib import Path

from clusterkit import Exit, GenServer, Node, call
from examples.model_server.local import burst
from examples.model_server.model import RESOURCE, Model

GROUP = f"models-{os.getpid()}"  # so that two runs do not meet
ROOT = Path(__file__).parents[2]


class Driver(GenServer):
    """Owns the models. They stop when it does, and it hears of each one that is lost."""

    trap_exit = True

    @call(timeout=60)
    async def deploy(self, machine: str) -> None:
        await self.node.start_on(machine, partial(Model, "small"), name="model", owner=self)
        print(f"a model runs on {machine}")

    async def handle_info(self, info: object) -> None:
        if isinstance(info, Exit):
            print(f"the model on {info.ref.node.name} is lost: {info.reason}")


async def start_machine(node: Node, processes: dict[str, asyncio.subprocess.Process]) -> str:
    """Start a machine's process, and return the name of its node once this node sees it."""
    command = sys.executable, "-m", "examples.model_server.machine", GROUP
    process = await asyncio.create_subprocess_exec(*command, cwd=ROOT, stdout=asyncio.subprocess.PIPE)
    assert process.stdout is not None
    name = (await process.stdout.readline()).decode().strip()
    processes[name] = process

    async with asyncio.timeout(60):
        while not any(offer.peer.name == name for offer in node.services.offers("machines")):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    return name


async def story(node: Node, processes: dict[str, asyncio.subprocess.Process]) -> None:
    driver = await node.start(Driver())
    first, second = [await start_machine(node, processes) for _ in range(2)]
    for machine in (first, second):
        await driver.call(Driver.deploy, machine)
    await burst(node, 100)

    third = await start_machine(node, processes)

    async def replace_first() -> None:
        await asyncio.sleep(0.3)
        print(f"-- kill -9 {first} and add {third}, during a burst")
        processes[first].kill()
        await driver.call(Driver.deploy, third)

    await asyncio.gather(burst(node, 200), replace_first())

    print("-- stop the driver")
    await node.stop(driver)
    async with asyncio.timeout(60):
        while node.services.offers(RESOURCE):  # noqa: ASYNC110
            await asyncio.sleep(0.05)
    print("no model is left")


async def main() -> None:
    processes: dict[str, asyncio.subprocess.Process] = {}
    async with Node(GROUP) as node:
        try:
            await story(node, processes)
        finally:
            for process in processes.values():
                if process.returncode is None:
                    process.terminate()
                await process.wait()


if __name__ == "__main__":
    asyncio.run(main())
