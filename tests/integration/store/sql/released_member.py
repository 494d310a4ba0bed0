"""A member of release 0.3 in a child process, which writes to a database and stops before today's code opens it.

Each line of its input names a method of `Shop`, and each line of its output has the result.
"""

import asyncio
import json
import os
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import clusterkit
from clusterkit import Config, GenServer, Node, call

RELEASE = "a3414d3e"  # 0.3.0
CONFIG = Config(call_timeout=60)


class Account(GenServer):
    balance: int = 0

    @call
    async def add(self) -> int:
        self.balance += 1
        return self.balance

    @call
    async def read(self) -> int:
        return self.balance


class Shop:
    """What that member and today's members do with a database."""

    def __init__(self, node):
        self.node = node
        self.store = node.store("s")

    async def count(self, times):
        return [await self.store.increment("count") for _ in range(times)]

    async def count_under_lock(self, times):
        for _ in range(times):
            async with self.node.lock("report"):
                await self.store.put("locked", await self.store.get("locked", 0) + 1)

    async def add(self):
        return await self.node.actors(Account)["ada"].add()

    async def source(self):
        return clusterkit.__file__


@asynccontextmanager
async def released_member(release, url):
    """Yield a function that calls a method of the member's `Shop`."""
    environment = os.environ | {"PYTHONPATH": str(release), "PYTHONSAFEPATH": "1"}
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    process = await asyncio.create_subprocess_exec(sys.executable, __file__, url, env=environment, **pipes)

    async def ask(*request):
        process.stdin.write(json.dumps(request).encode() + b"\n")
        return json.loads(await asyncio.wait_for(process.stdout.readline(), 120))

    try:
        assert Path(await ask("source")).is_relative_to(release)
        yield ask
    finally:
        process.stdin.close()
        try:
            await asyncio.wait_for(process.wait(), 60)
        finally:
            if process.returncode is None:
                process.kill()
            await process.communicate()


async def main(url):
    async with Node("shop", database=url, config=CONFIG) as node:
        while line := await asyncio.to_thread(sys.stdin.readline):
            name, *arguments = json.loads(line)
            print(json.dumps(await getattr(Shop(node), name)(*arguments)), flush=True)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
