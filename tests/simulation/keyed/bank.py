"""A bank whose tellers move money between accounts, while its members are killed, paused, split, added and unloaded.

A transfer is a withdrawal and a deposit. Some tellers give ids: they have a short timeout, start a transfer again after
any error, and may run it twice at once. `violations` returns a sentence for each of these that fails:

- The total stays the same, and no entry is in the books twice.
- Each answer is that of the run which was saved.
- A teller without ids gets no error.
"""

import asyncio
from collections import Counter
from contextlib import suppress
from itertools import count

import pytest

from clusterkit import GenServer, OperationError, call, connect
from clusterkit.runtime import rng
from clusterkit.services.keyed.model import receipts
from clusterkit.testing import Conditions, SimCluster, simulate
from clusterkit.testing.sim_cluster import COOKIE

KEYS, OPENING = ("ada", "bob", "eve", "kim"), 100
HOLDERS = "bcd"
FAULTS = 3  # in one run
TELLERS, TRANSFERS = 6, 3  # during each fault


class AuditError(Exception):
    """The entry is booked, and is reported to an auditor."""


class Account(GenServer):
    balance: int = OPENING
    entries: list[int]

    @call
    async def book(self, entry: int, amount: int) -> tuple[int, bool]:
        """Return the entry's line in the books, and whether the balance has allowed it."""
        is_allowed = self.balance + amount >= 0
        self.balance += amount * is_allowed
        await asyncio.sleep(0.002)
        self.entries.append(entry)
        if entry % 5 == 0:
            raise AuditError(len(self.entries) - 1, is_allowed)
        return len(self.entries) - 1, is_allowed

    @call
    async def read(self) -> tuple[int, list[int]]:
        return self.balance, self.entries


class Bank:
    """The run for one seed. With ``is_plain``, the tellers repeat ordinary calls instead."""

    def __init__(self, is_plain):
        self.chance = rng("bank")
        self.is_plain = is_plain
        self.save = "before" if is_plain else self.chance.choice(("before", "after"))
        self.problems, self.answers, self.repeats = [], set(), 0
        self._numbers = count(1)
        latency = self.chance.choice((0.0005, 0.005))
        self.sim = SimCluster(["a", *HOLDERS], app=self._app, conditions=Conditions(latency, latency))

    async def _app(self, node):
        node.actors(Account, hold=node.id.name != "a", save=self.save, idle_timeout=1)

    # -- tellers

    async def _book(self, accounts, key, entry, amount):
        try:
            line, is_allowed = await accounts[key].book(entry, amount)
        except AuditError as error:
            line, is_allowed = error.args
        self.answers.add((key, line, entry))
        return is_allowed

    async def _transfer(self, accounts, has_id, number, source, target, amount):
        if has_id and not self.is_plain:
            accounts = accounts.idempotent(("transfer", number)).with_(timeout=2)
        elif not self.is_plain:
            accounts = accounts.idempotent().with_(timeout=120)
        for _ in range(200):
            try:
                if await self._book(accounts, source, -number, -amount):
                    await self._book(accounts, target, number, amount)
                return
            except OperationError as error:
                if not (has_id or self.is_plain):
                    self.problems.append(f"a call without an id has failed: {error!r}")
                    return
                await asyncio.sleep(0.5)
        self.problems.append(f"transfer {number} never ends")

    async def _tell(self, ways, has_id):
        for _ in range(TRANSFERS):
            order = has_id, next(self._numbers), *self.chance.sample(KEYS, 2), self.chance.randint(1, 60)
            copies = 2 if has_id and not self.is_plain and self.chance.random() < 0.3 else 1
            await asyncio.gather(*(self._transfer(way, *order) for way in self.chance.sample(ways, copies)))
            await asyncio.sleep(self.chance.choice((0, 0, 0.01, 3 * self.chance.random())))

    # -- faults

    def _owner(self):
        return self.sim["a"].actors(Account).owner(self.chance.choice(KEYS)).name

    async def _wait(self):
        await asyncio.sleep(self.chance.uniform(1, 12))

    async def crash(self):
        self.sim.crash(name := self._owner(), reset=self.chance.random() < 0.5)
        await self._wait()
        await self.sim.start(name)

    async def pause(self):
        self.sim.pause(name := self._owner())
        await self._wait()
        self.sim.resume(name)

    async def split(self):
        side = {self._owner(), self.chance.choice(self.sim.running).id.name}
        others = [node.id.name for node in self.sim.running if node.id.name not in side]
        self.sim.partition(sorted(side), others, reset=self.chance.random() < 0.5)
        await self._wait()
        self.sim.heal()

    async def lose_replies(self):
        name = self._owner()
        self.sim.cut(name, "a")
        self.sim.cut(name, "client")
        await self._wait()
        self.sim.heal()

    async def join(self):
        await self.sim.start("e")
        await asyncio.sleep(self.chance.random())
        await self.sim.stop("e")

    async def kill_keys(self):
        for _ in range(6):
            with suppress(OperationError):
                await self.sim["a"].actors(Account).kill(self.chance.choice(KEYS))
            await asyncio.sleep(0.02 * self.chance.random())

    async def _disturb(self, fault):
        await asyncio.sleep(self.chance.uniform(0.005, 0.08))
        await fault()

    # -- the story

    async def play(self):
        faults = [self.crash, self.pause, self.split, self.lose_replies, self.join, self.kill_keys]
        async with self.sim as sim:
            seeds = [sim.address(name) for name in HOLDERS]
            async with connect(seeds, cookie=COOKIE, network=sim.world.network("client")) as client:
                ways = [sim["a"].actors(Account), client.actors(Account)]
                for fault in self.chance.sample(faults, FAULTS):
                    await asyncio.gather(*(ways[0][key].read() for key in KEYS), return_exceptions=True)
                    needs_ids = fault == self.kill_keys  # a killed call is not repeated by itself
                    tellers = [self._tell(ways, needs_ids or number % 2) for number in range(TELLERS)]
                    await asyncio.gather(self._disturb(fault), *tellers)
                    await asyncio.sleep(8)  # the actors are unloaded, and the replicas in memory recover
                self._check({key: await ways[0][key].read() for key in KEYS})
                self.repeats = sum(node.stats()["repeats"] for node in sim.running)

    def _check(self, books):
        lines = {(key, line, entry) for key, (_, entries) in books.items() for line, entry in enumerate(entries)}
        if (total := sum(balance for balance, _ in books.values())) != OPENING * len(KEYS):
            self.problems.append(f"the total is {total}")
        booked = Counter(entry for *_, entry in lines)
        self.problems += [f"entry {entry} is booked twice" for entry, times in booked.items() if times > 1]
        self.problems += [f"the answer {answer} is not in the books" for answer in sorted(self.answers - lines)]


async def a_day_at_the_bank(is_plain=False):
    bank = Bank(is_plain)
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(
            "clusterkit.services.store.routing.places.PARTITIONS", 5
        )  # moving all 256 would take most of the time
        if bank.chance.random() < 0.7:  # so that most repeats find a receipt that has moved
            patched.setattr(receipts, "_MOVE_NAMES", 1)
            patched.setattr(receipts, "_MOVE_COUNT", 1)
        await bank.play()
    return bank


def violations(seed, is_plain=False):
    return simulate(a_day_at_the_bank, is_plain, seed=seed).problems
