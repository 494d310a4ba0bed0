"""A process that holds accounts. While the file ``split`` exists, it reaches the database but no other member."""

import asyncio
from itertools import count
from pathlib import Path

from clusterkit import Config, GenServer, Node, call
from clusterkit.testing.child import report
from tests.integration.store.sql.partitioned_members import Firewall
from tests.support.nodes import COOKIE

KEYS = ("ada", "bob", "eve")


class Account(GenServer):
    balance: int

    @call
    async def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


class Tellers:
    """Deposit 1 at a time. Every second deposit has its number as its id, so two processes make the same ones."""

    def __init__(self, accounts, name):
        self.answers = {}  # the key and the balance of each deposit
        self._accounts, self._name, self._numbers = accounts.with_(timeout=200), name, count()

    async def run(self, is_over, callers=8):
        async def tell():
            while not is_over():
                number = next(self._numbers)
                key, given = KEYS[number % len(KEYS)], number if number % 2 else None
                balance = await self._accounts.idempotent(given)[key].deposit(1)
                self.answers[str(given or f"{self._name} {number}")] = [key, balance]

        await asyncio.gather(*(tell() for _ in range(callers)))

    async def answer_more(self, more=150):
        goal = len(self.answers) + more
        while len(self.answers) < goal:
            await asyncio.sleep(0.005)


async def member(argument):
    split, stop = (Path(argument["folder"], name) for name in ("split", "stop"))
    firewall = Firewall(lambda _: not split.exists())
    config = Config(watchdog=None, lock_lease=3)
    async with Node(argument["address"], cookie=COOKIE, config=config, network=firewall, **argument["storage"]) as node:
        await node.ring.join("bank", argument["seeds"], alone=not argument["seeds"])
        tellers = Tellers(node.actors(Account), node.id.name)
        report(port=node.id.port)
        telling = asyncio.create_task(tellers.run(lambda: stop.exists() or not argument["tells"]))
        for phase, members in ("together", 2), ("apart", 1), ("healed", 2):
            while argument["tells"] and len(node.ring.alive) != members:
                firewall.enforce()
                await asyncio.sleep(0.02)
            if argument["tells"]:
                await tellers.answer_more(100)
                report(**{phase: True})
        await telling
        Path(argument["folder"], node.id.name).write_text(repr(tellers.answers))
        report(done=True)
        await node.run_until_signal()
