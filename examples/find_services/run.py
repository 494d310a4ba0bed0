"""The whole game: five processes start in any order, find each other, and each is killed once and started again.

python -m examples.find_services.run [gate1 data manager ...]
"""

import argparse
import asyncio
import os
import random
import secrets
import signal
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path

from clusterkit import CallError, Node, NoOffer
from examples.find_services.gate import GateServer
from examples.find_services.manager import GateManager
from examples.find_services.role import Role, meet

NODES = {"gate1": "gate", "gate2": "gate", "manager": "manager", "contact": "contact", "data": "data"}
"""The role of each node, which is also the name of its module and of its actor."""
TIMEOUT = 120.0  # seconds that any step may take, even on a busy machine
POLL = 0.05
ROOT = Path(__file__).parents[2]


class Game:
    """The game's processes, and a node in this process that acts as the players."""

    def __init__(self, node: Node, folder: Path) -> None:
        self.node = node
        self.folder = folder
        self.processes: dict[str, asyncio.subprocess.Process] = {}
        self.seats: dict[str, str] = {}

    async def start(self, name: str) -> None:
        command = (sys.executable, "-m", f"examples.find_services.{NODES[name]}", name, "--folder", str(self.folder))
        self.processes[name] = await asyncio.create_subprocess_exec(*command, cwd=ROOT)

    async def end(self, how: signal.Signals, *names: str) -> None:
        for name in names:
            self.processes[name].send_signal(how)
        for name in names:
            await self.processes.pop(name).wait()

    # -- the view from this node

    def where(self) -> dict[str, list[str]]:
        """Return the nodes that offer each resource."""
        found: dict[str, list[str]] = {}
        for offer in self.node.services.offers():
            found.setdefault(offer.resource, []).append(offer.peer.name)
        return found

    async def found(self, name: str) -> dict[str, list[str]]:
        """Ask a node which nodes offer its requirements."""
        return await self.node.ref(Role, NODES[name], on=name).call(Role.found)

    async def is_complete(self) -> bool:
        """Return whether all nodes are up, and see the same services as this node."""
        here = self.where()
        if {name for where in here.values() for name in where} != set(NODES):
            return False
        found = [await self.found(name) for name in NODES]
        return all(where == here[resource] for view in found for resource, where in view.items())

    async def is_gone(self, name: str) -> bool:
        """Return whether a node has disappeared from the view of every other node."""
        found = [self.where(), *[await self.found(other) for other in NODES if other != name]]
        return not any(name in where for view in found for where in view.values())

    async def play(self, player: str, score: int) -> str:
        """Enter at the gate that the manager names, or at the player's previous gate, and record a score."""
        try:
            offer = self.node.services.resolve(GateManager.resource)
            manager = self.node.ref(GateManager, offer.module, on=offer.peer).with_(retry=2)
            self.seats[player] = await manager.call(GateManager.enter, player)
        except CallError, NoOffer:
            if player not in self.seats:
                raise
        name = self.seats[player]
        gate = self.node.ref(GateServer, GateServer.module, on=name).with_(retry=2)
        before = await gate.call(GateServer.login, player)
        return f"at {name}: {before} before, {await gate.call(GateServer.score, player, score)} now"

    # -- the scenario

    async def all_well(self, score: int) -> None:
        """Wait until all services have found each other, print the result, and play."""
        await until(self.is_complete)
        for name in NODES:
            for resource, where in (await self.found(name)).items():
                print(f"  {name} has found {resource} on {' and '.join(where)}")
        for player in ("ada", "bob"):
            print(f"  {player} plays {await self.play(player, score)}", flush=True)

    async def lose(self, name: str, score: int) -> None:
        """Kill a node, show which nodes miss it and what still works, and start it again."""
        print(f"-- kill -9 {name}", flush=True)
        await self.end(signal.SIGKILL, name)
        await until(lambda: self.is_gone(name))
        for member in self.node.services.nodes():
            if member.online and member.unmet:
                print(f"  {member.peer.name} misses {', '.join(member.unmet)}")
        for player in ("ada", "bob"):
            try:
                print(f"  {player} plays {await self.play(player, score)}")
            except (CallError, NoOffer) as error:
                print(f"  {player} cannot play: {error}")
        print(f"-- start {name}", flush=True)
        await self.start(name)
        await self.all_well(score + 1)


async def until(holds: Callable[[], Awaitable[bool]]) -> None:
    """Poll until the condition holds. No event reports what other nodes have found."""
    async with asyncio.timeout(TIMEOUT):
        while True:
            with suppress(CallError):  # that node has not started yet, or is not yet known to be down
                if await holds():
                    return
            await asyncio.sleep(POLL)


async def story(order: list[str], folder: Path) -> None:
    """Start all nodes in the given or a random order, kill each one once, and stop."""
    order = order or random.sample(list(NODES), len(NODES))
    os.environ.setdefault("CLUSTERKIT_COOKIE", secrets.token_hex(32))  # the processes inherit it
    async with Node("player@127.0.0.1:0") as node:
        game = Game(node, folder)
        try:
            print(f"-- start {', '.join(order)}", flush=True)
            for name in order:
                await game.start(name)
            await meet(node, folder)
            await game.all_well(1)
            for number, name in enumerate(order, 1):
                await game.lose(name, 10 * number)
            print("-- SIGTERM to all", flush=True)
            await game.end(signal.SIGTERM, *game.processes)
        finally:
            await game.end(signal.SIGKILL, *game.processes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("order", nargs="*", help=f"the order in which the nodes start: {' '.join(NODES)}")
    order = parser.parse_args().order
    if order and sorted(order) != sorted(NODES):
        parser.error(f"name each of {' '.join(NODES)} once")
    with tempfile.TemporaryDirectory(prefix="clusterkit-game-") as folder:
        asyncio.run(story(order, Path(folder)))


if __name__ == "__main__":
    main()
