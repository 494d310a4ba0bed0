"""Drawn histories of senders whose member freezes, is cut off, or is slow.

A seed draws the storage and the way in. In each round a new sender works on some keys while its member fails, and a
rival on another member sometimes works on the same keys. The fault ends soon after the sender has finished, so that
abandoned copies of its writes arrive late. Each key must then be linearizable, and a watch must have its last value.
"""

import asyncio
import random
import sqlite3
from contextlib import AsyncExitStack, ExitStack, closing, suppress
from functools import partial
from tempfile import TemporaryDirectory
from unittest.mock import patch

from clusterkit import ClusterError, Conflict, KeyDeleted, KeyPut, Node, NoQuorum, Resynced, UnknownJob, connect
from clusterkit.portal import Portal, PortalClient
from clusterkit.services.store.sql.dialect import CommitAttempt
from clusterkit.testing import Conditions, History, SimCluster, linearizable, simulate
from clusterkit.testing.linearizability import IMPOSSIBLE, Register
from clusterkit.testing.sim_cluster import COOKIE

SETTINGS = [("ring", "client"), ("ring", "portal"), ("sqlite", "client"), ("sqlite", "portal"), ("ring", "member")]
PARTITIONS, REMEMBERED, ROUNDS = 3, 100, 4
KEYS = [f"key{number}" for number in range(8)]
SWITCHES = ["job", "pause", "schedule"]


class Number(Register):
    def step(self, state, operation):
        if operation.name != "add":
            return super().step(state, operation)
        total = (state or 0) + operation.argument
        return total if operation.unknown or operation.result == total else IMPOSSIBLE


class StoreSender:
    """Uses a store. With ``by_hand`` it passes each error as ``retry``."""

    def __init__(self, store, fence=None, *, by_hand=False):
        self.store, self.fence, self.by_hand = store, fence, by_hand
        self.watch = store.watch

    async def read(self, key):
        item = await self.store.with_(retry=20).item(key)
        return (int(item.value), item.version) if item.exists else (None, "")

    async def write(self, key, value, version=None):
        if value is None:
            return await self._repeat(partial(self.store.delete, key, version=version))
        return await self._repeat(partial(self.store.put, key, value, version=version))

    async def add(self, key, amount):
        return await self._repeat(partial(self.store.increment, key, amount))

    async def _repeat(self, write):
        last = None
        for _ in range(20 if self.by_hand else 0):
            try:
                return await write(fence=self.fence, retry=last)
            except NoQuorum as error:
                last = error
        return await write(fence=self.fence, retry=last)


class PortalSender:
    def __init__(self, client):
        self.client, self.watch = client, client.watch

    async def read(self, key):
        item = await self.client.get(key)
        return (int(item.value), item.version) if item else (None, "")

    async def write(self, key, value, version=None):
        if value is None:
            return await self.client.delete(key, version=version)
        return await self.client.set(key, str(value), version=version)


class UnfinishedError(Exception):
    """An operation of several steps has failed, perhaps after its write."""


async def switch(jobs, name, is_on):
    """Create or remove a job, a pause or a schedule."""
    try:
        if name == "pause":
            await (jobs.pause if is_on else jobs.resume)("mail")
        elif name == "schedule":
            await (jobs.save_schedule("daily", "mail", every=86_400) if is_on else jobs.remove_schedule("daily"))
        elif is_on:
            await jobs.enqueue("mail", id="only", delay=86_400)
        else:
            with suppress(UnknownJob):
                await jobs.handle("only").cancel()
                await jobs.handle("only").purge()
    except ClusterError as error:
        raise UnfinishedError(error) from error


async def read_switch(jobs, name):
    if name == "pause":
        return any(counts.paused for counts in await jobs.counts()) or None
    if name == "schedule":
        return bool(await jobs.schedules()) or None
    with suppress(UnknownJob):
        return bool(await jobs.handle("only").info())


async def swap(sender, key, value, version):
    conflict = None
    try:
        await sender.write(key, value, version)
    except Conflict as error:
        conflict = error
    if conflict is not None and not version:
        assert getattr(conflict.current, "value", None) is not None, "a claim has conflicted with a missing key"
    return conflict is None


class SlowCommits:
    """Holds a member's commits back, as a network does with statements on their way to a server."""

    def __init__(self, node):
        self.dialect, self.held = node.database._dialect, []
        self.dialect.commit = self._hold

    async def _hold(self, plan, attempt):
        attempt.begin()
        self.held.append((plan, answer := asyncio.Future()))
        return await asyncio.shield(answer)

    async def release(self):
        for plan, answer in self.held:
            answer.set_result(await type(self.dialect).commit(self.dialect, plan, CommitAttempt(b"")))
        del self.dialect.commit


class Episode:
    def __init__(self, sim, chance, way, file):
        self.sim, self.chance, self.way, self.file = sim, chance, way, file
        self.histories = {name: History() for name in KEYS + SWITCHES}
        self.seen = {}  # the value and the version of each key at its last read
        self.problems = []

    async def open_sender(self, stack, host, members):
        """Return a sender that begins at the first member, and its jobs."""
        sim, chance = self.sim, self.chance
        network = sim.world.network(host)
        if self.way == "portal":
            addresses = [f"{sim.world.network(name).host}:7777" for name in members]
            client = PortalClient(*addresses, timeout=60, network=network)
            return PortalSender(await stack.enter_async_context(client)), None
        cluster = sim[members[0]]
        if self.way == "client":
            cluster = await stack.enter_async_context(connect(sim.address(members[0]), cookie=COOKIE, network=network))
        options = chance.choice([{"retry": 8}, {"retry": 40, "timeout": 1}, {"timeout": 60}, {"timeout": 2}])
        store, fence = cluster.store("s").with_(**options), chance.choice([None, None, ("lock", 1)])
        return StoreSender(store, fence, by_hand="retry" not in options), cluster.jobs

    async def read(self, sender, key):
        async def read():
            self.seen[key] = await sender.read(key)
            return self.seen[key][0]

        await self.histories[key].record("", "read", None, read())

    async def step(self, sender, key, kind):
        record, value = partial(self.histories[key].record, ""), self.chance.randrange(1, 1 << 40)
        if kind in ("put", "delete"):
            value = value if kind == "put" else None
            await record("write", value, sender.write(key, value))
        elif kind in ("claim", "swap"):
            old, version = self.seen[key] if kind == "swap" else (None, "")
            await record("cas", (old, value), swap(sender, key, value, version))
        elif kind == "overlap":
            await asyncio.gather(
                *(self.step(sender, key, k) for k in self.chance.sample(["put", "delete", "claim"], 2))
            )
        elif kind == "add" and self.way != "portal":
            await record("add", value, sender.add(key, value))
        else:
            await self.read(sender, key)

    async def use_key(self, sender, key, delay=0.0):
        kinds = self.chance.choices(["put", "put", "delete", "claim", "swap", "overlap", "add", "read"], k=3)
        if self.chance.random() < 0.5:  # the first write changes nothing, but its late copy would undo the second
            kinds = ["delete", "put"] if self.seen[key][0] is None else ["claim", "delete"]
        for kind in kinds:
            await asyncio.sleep(delay)
            await self.step(sender, key, kind)
            await asyncio.sleep(0.001)

    async def use_switch(self, jobs, name):
        for value in self.chance.sample([True, None], 2):
            await self.histories[name].record("", "write", value, switch(jobs, name, value))
            await asyncio.sleep(0.001)

    async def begin_fault(self, ends, host, own, others):
        sim, chance = self.sim, self.chance
        faults = ["freeze", "ring", "requests", "answers", "delay"]
        if self.file:
            faults = ["freeze", "requests", "answers", "commits", "commits"]
        near, far = (own, others[0]) if self.way == "member" else (host, own)
        ends.callback(sim.heal)
        match chance.choice(faults):
            case "freeze":
                sim.pause(far)
                ends.callback(sim.resume, far)
            case "ring":
                sim.partition(own, others)
            case "requests":
                sim.cut(near, far)
            case "answers":
                sim.cut(far, near)
            case "delay":
                sim.world.shape(Conditions(latency=chance.uniform(3, 12)), own, others[0])
                ends.callback(sim.world.shape, Conditions(), own, others[0])
            case "commits":
                slow = SlowCommits(sim[own])
                ends.push_async_callback(lambda: sim.run(own, slow.release()))
        if self.way != "member" and chance.random() < 0.5:
            await asyncio.sleep(0.1)
            sim.world.reset(host, own)

    async def forget_writes(self, member):
        if self.file:
            with closing(sqlite3.connect(self.file)) as db, db:
                db.execute("DELETE FROM clusterkit_request")
        else:
            values = dict.fromkeys(map(str, range(2 * REMEMBERED * PARTITIONS)))
            with suppress(NoQuorum):
                await self.sim.run(member, self.sim[member].store("filler").put_many(values))

    async def round(self, stack, host):
        sim, chance = self.sim, self.chance
        own, *others = members = chance.sample(sim.names, 3)
        sender, jobs = await self.open_sender(stack, host, members)
        rival = StoreSender(sim[others[1]].store("s").with_(retry=8))
        watching = asyncio.create_task(mirror(sender, watched := {}))
        stack.push_async_callback(asyncio.wait, [watching])
        stack.callback(watching.cancel)
        await asyncio.gather(*(self.read(sender, key) for key in KEYS))
        await asyncio.sleep(chance.uniform(1, 3))

        work = [self.use_key(sender, key) for key in KEYS]
        work += [sim.run(others[1], self.use_key(rival, key, chance.uniform(0, 3))) for key in chance.sample(KEYS, 2)]
        work += [self.use_switch(jobs, name) for name in SWITCHES if jobs is not None]
        working = asyncio.gather(*work)
        async with AsyncExitStack() as ends:
            if chance.random() < 0.3:
                await asyncio.sleep(chance.uniform(0, 0.01))
            await self.begin_fault(ends, host, own, others)
            if not self.file and chance.random() < 0.2:  # before the repeats
                await asyncio.sleep(0.5)
                await self.forget_writes(others[1])
            await asyncio.wait([working], timeout=chance.choice([30, 30, chance.uniform(1, 10)]))
            if working.done() and chance.random() < 0.5:
                await self.forget_writes(others[1])
        await working
        await asyncio.sleep(20)

        await asyncio.gather(*(self.read(sender, key) for key in KEYS))
        for name in SWITCHES if jobs is not None else ():
            await self.histories[name].record("", "read", None, read_switch(jobs, name))
        for _ in range(20):  # a delayed link takes up to 12 s to recover, and a member's poll up to 10 s
            if all(watched.get(key) == self.seen[key][0] for key in KEYS):
                break
            await asyncio.sleep(1)
        else:
            self.problems.append(f"the watch of {host} has {watched}, and not {self.seen}")
        await self.check_order(sender)

    async def check_order(self, sender):
        """Overlapping writes of a healthy sender take effect in the order of their calls."""
        await sender.read("order")
        writes = []
        for number in range(6):
            writes.append(asyncio.create_task(sender.write("order", number)))
            await asyncio.sleep(0.001)
        await asyncio.gather(*writes)
        if (await sender.read("order"))[0] != number:
            self.problems.append("overlapping writes were reordered")

    def violations(self):
        operations = [operation for key in KEYS for operation in self.histories[key]]
        if 4 * sum(not operation.ok for operation in operations) > len(operations):
            self.problems.append("more than a quarter of the operations have failed")
        for name, history in self.histories.items():
            errors = [operation.error for operation in history if not operation.ok]
            self.problems += [e for e in errors if not e.startswith(("NoQuorum", "StoreError", "UnfinishedError"))]
            if not linearizable(history, Number()):
                self.problems.append(f"{name} is not linearizable")
        return self.problems


async def mirror(sender, values):
    async with sender.watch() as events:
        async for event in events:
            if isinstance(event, KeyPut):
                values[event.key] = int(event.value)
            elif isinstance(event, KeyDeleted):
                values.pop(event.key, None)
            elif isinstance(event, Resynced):
                values.clear()


async def open_portals(sim, stack):
    """Serve the store "s" on every member, and return the addresses."""
    for name in sim.names:
        portal = Portal(sim[name].store("s"), "0.0.0.0:7777", network=sim.world.network(name))
        await sim.run(name, portal.__aenter__())
        stack.push_async_callback(portal.aclose)
    return [f"{sim.world.network(name).host}:7777" for name in sim.names]


def with_sqlite(file):
    return patch("clusterkit.testing.sim_cluster.Node", partial(Node, database=f"sqlite:///{file}"))


async def run(seed, way, file):
    async with SimCluster(3) as sim, AsyncExitStack() as portals:
        await open_portals(sim, portals)
        episode = Episode(sim, random.Random(seed), way, file)
        for number in range(ROUNDS):
            async with AsyncExitStack() as stack:
                await episode.round(stack, f"sender{number}")
    return episode.violations()


def violations(seed):
    (storage, way), file = SETTINGS[seed % len(SETTINGS)], None
    with ExitStack() as stack:
        stack.enter_context(patch("clusterkit.services.store.routing.places.PARTITIONS", PARTITIONS))
        stack.enter_context(patch("clusterkit.services.store.protocol.replica.MAX_LOG", REMEMBERED))
        if storage == "sqlite":
            file = f"{stack.enter_context(TemporaryDirectory())}/law.db"
            stack.enter_context(with_sqlite(file))
        return simulate(partial(run, seed, way, file), seed=seed)
