"""Programs for the tests of deploys with real processes. `ask` also runs with release 0.4."""

import asyncio
from functools import partial
from pathlib import Path

import clusterkit
from clusterkit import Child, GenServer, Node, Supervisor, call, cast
from clusterkit.testing.child import report


class Pool(GenServer):
    """Needs a file, which stands for a database."""

    def __init__(self, database):
        self.database = database

    async def init(self):
        self.text = self.database.read_text()

    @call
    async def query(self) -> str:
        return self.text

    @cast
    async def crash(self) -> None:
        raise ConnectionResetError


class App(Supervisor):
    def __init__(self, database):
        self.database = database

    def children(self):
        return [Child(partial(Pool, self.database), name="pool", backoff=(0.01, 0.1))]


async def supervise(database):
    async with Node("deploy") as node:
        await node.start(App(Path(database)), name="app", link=True)
        report(name=node.id.name)
        await node.run_until_signal()


class Finder(GenServer):
    @call
    async def owners(self) -> list[str]:
        return sorted({self.node.ring.find(str(key), alive=True).name for key in range(200)})


async def ask(_):
    async with Node("deploy") as node:
        await node.start(Finder(), name="finder")
        report(name=node.id.name, source=clusterkit.__file__)
        await asyncio.Event().wait()
