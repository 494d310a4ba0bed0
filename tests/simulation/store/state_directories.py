"""Simulated machines with real state directories, which a test may copy, restore and erase."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from pathlib import Path

from clusterkit import Config, Node, StoreDataLoss
from clusterkit.runtime import rng
from clusterkit.testing import Conditions, World

KEYS = [f"key {number}" for number in range(8)]


class Machines:
    """Each machine has a name, a directory of that name, and at most one running node."""

    def __init__(self, root: Path, config: Config) -> None:
        self.root = root
        self.chance = rng("machines")
        latency = self.chance.choice((0.0005, 0.005, 0.02))
        self.world = World(Conditions(latency, latency))
        self.nodes: dict[str, Node] = {}
        self.events: list[StoreDataLoss] = []
        self._config = config

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    def address(self, name: str) -> str:
        return f"{self.world.network(name).host}:7000"

    async def start(self, *names: str, seeds=None, ring="shop", disk=True) -> None:
        """Start nodes one after the other. By default, all running nodes are their seeds."""
        for name in names:
            self.world.revive(name)
            node = Node(
                f"{name}@{self.address(name)}",
                cookie="the cookie of this test",
                network=self.world.network(name),
                state_dir=self.root / name if disk else None,
                config=self._config,
            )
            addresses = [*map(self.address, self.nodes if seeds is None else seeds)]
            self.nodes[name] = await node.open()
            node.on(StoreDataLoss, self.events.append)
            await node.ring.join(ring, addresses, alone=True)

    async def stop(self, *names: str, how: str = "stop") -> None:
        """Stop nodes in turn. After a crash, a directory is as it was at the moment of this call."""
        if how == "crash":
            for name in names:
                self.copy(name, f"{name}.crashed")
            self.world.partition(names, [name for name in self.nodes if name not in names], reset=True)
        for name in names:
            await self.nodes.pop(name).aclose(leave=how == "leave")
        if how == "crash":
            self.world.heal()
            for name in names:
                self.copy(f"{name}.crashed", name)

    def copy(self, source: str, target: str) -> None:
        self.erase(target)
        shutil.copytree(self.root / source, self.root / target)

    def erase(self, name: str) -> None:
        shutil.rmtree(self.root / name, ignore_errors=True)

    def shuffled(self, names) -> list[str]:
        return self.chance.sample(list(names), len(names))

    def replica(self, name: str) -> str:
        return self[name].store.backend.service.member.me

    async def write(self, name: str, value) -> None:
        await self[name].store("carts").put_many(dict.fromkeys(KEYS, value))

    async def read(self, name: str) -> set:
        """Return the different values of the keys; None stands for a missing key."""
        found = await self[name].store("carts").get_many(KEYS)
        return {found.get(key) for key in KEYS}

    async def causes(self, name: str) -> set[str]:
        return {loss.cause for loss in (await self[name].store.status()).losses}

    async def form(self, names: str, value="old") -> None:
        """Start a ring, write all keys, and wait until the replicas are in their places."""
        await self.start(*names)
        await self.write(names[0], value)
        await asyncio.sleep(6)


@asynccontextmanager
async def machines_in(root: Path, **settings):
    machines = Machines(root, Config(watchdog=None, **settings))
    try:
        yield machines
    finally:
        await machines.stop(*machines.nodes)
