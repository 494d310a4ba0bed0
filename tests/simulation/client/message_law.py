"""Drawn histories of clients that send messages and hold locks while their member freezes or is cut off.

Two clients begin at the member a. Each has several senders, which number their messages. Every receiver must get a
sender's messages once and in order, and must get all that have returned, except where the guide states a limit.
Once the fault is over, every way of sending and the lock must work again.

A seed draws the storage, the fault, the address at which the clients enter, and what happens to the requests of a
handover. `violations` returns what went wrong, by the rule that was broken.
"""

import asyncio
import random
from collections import defaultdict
from contextlib import AsyncExitStack, ExitStack, suppress
from functools import partial
from itertools import chain, count, pairwise, repeat
from tempfile import TemporaryDirectory
from unittest.mock import patch

from clusterkit import (
    ClusterError,
    Config,
    DeadLetter,
    GenServer,
    Lagged,
    LockLost,
    Mailbox,
    Node,
    call,
    cast,
    connect,
    hooks,
)
from clusterkit.node.client.connection import ClientConnection
from clusterkit.runtime import now
from clusterkit.testing import SimCluster, simulate
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.client.forwarding import FRONT, Forwarding

FAULTS = {  # the members on the small side of the split
    "a is cut off": "a",
    "a freezes": "",
    "a and b are cut off": "ab",
    "the receivers are cut off": "de",
    "a freezes again": "",
}
ENTRANCES = ["announced address", "second address", "load balancer"]
READERS = "acdxy"
WORK, LEAVES_WITHIN = 26, 20  # seconds
ARRIVED = defaultdict(list)  # the numbers of each sender at each receiver
DEAD_LETTERS = []  # their targets


class Tally(GenServer):
    @cast
    async def note(self, sender: str, number: int, _padding: bytes = b"") -> None:
        ARRIVED[sender, "its actor"].append(number)

    @call
    async def confirm(self, sender: str, number: int, _padding: bytes = b"") -> None:
        ARRIVED[sender, "its actor"].append(number)

    async def handle_info(self, value) -> None:
        ARRIVED[value[0], "its actor"].append(value[1])


class Slow(Tally):
    mailbox = Mailbox(3, overflow="block")

    @cast
    async def note(self, sender: str, number: int, _padding: bytes = b"") -> None:
        await asyncio.sleep(0.02)
        ARRIVED[sender, "its actor"].append(number)


async def start(node):
    node.on(DeadLetter, lambda letter: DEAD_LETTERS.append(letter.target))
    node.actors(Tally)
    await node.start(Tally(), name="tally")
    await node.start(Slow(), name="slow")


class Episode:
    def __init__(self, sim, chance, fault, entrance):
        self.sim, self.chance, self.fault, self.entrance = sim, chance, fault, entrance
        self.is_freeze = not FAULTS[fault]
        self.end = now() + WORK
        self.returned = defaultdict(list)
        self.frozen = defaultdict(set)  # what had returned when a froze; it hands nothing over
        self.problems = defaultdict(list)
        self.sends_to_a = asyncio.Event()
        self.steps = count(1)  # of all handovers
        self.heals_at = chance.choice([None, None, chance.randint(1, 25)])
        self.is_unruly = chance.random() < 0.4  # whether parcels are slow, and arrive a second time
        self.copies = []

    # -- the senders

    def ways(self, client):
        """Return the ways in which a client sends. The receivers are d and e."""
        tally, slow = client.ref(Tally, "tally", on="d"), client.ref(Slow, "slow", on="e").proxy
        by_key, topic = client.actors(Tally), client.topic("numbers")
        pick = self.chance.choice

        async def publish_nowait(*value):
            topic.publish_nowait(value)

        def mixed(actor, *value):
            return pick([actor.note] * 9 + [actor.confirm])(*value)

        return {
            "casts": lambda *value: tally.proxy.note(*value, bytes(pick([0] * 60 + [1_000_000]))),
            "mixed": partial(mixed, tally.proxy),
            "infos": lambda *value: tally.send(list(value)),
            "calls": tally.with_(timeout=pick([0.5, 5])).proxy.confirm,
            "paced": lambda *value: slow.note(*value, bytes(10_000)),
            "key casts": lambda sender, number: by_key[sender].note(sender, number),
            "key mixed": lambda sender, number: mixed(by_key[sender], sender, number),
            "publish": lambda *value: topic.publish(list(value), timeout=0.5),
            "publish nowait": publish_nowait,
        }

    async def send(self, sender, way):
        numbers = count(1)
        while now() < self.end:
            for _ in range(self.chance.randint(1, 6)):
                with suppress(ClusterError):
                    await way(sender, number := next(numbers))
                    self.returned[sender].append(number)
            await asyncio.sleep(self.chance.uniform(0, 1.5))

    async def write(self, client):
        """A write that fails makes a client leave its member before that knows of the split."""
        while now() < self.end:
            with suppress(ClusterError):
                await client.store("s").put(str(self.chance.random()), 1)
            await asyncio.sleep(0.5)

    async def read(self, name, messages):
        async for message in messages:
            if not isinstance(message, Lagged):
                ARRIVED[message.value[0], name].append(message.value[1])

    async def hold(self, name, client):
        try:
            async with client.lock(name):
                await asyncio.sleep(self.end - now())
        except LockLost as error:
            if "b" not in FAULTS[self.fault]:  # otherwise its spare may have chosen b
                self.problems["lock kept"].append(f"{name} has lost its lock: {error}")

    async def contend(self, client, holders):
        while now() < self.end:
            with suppress(LockLost):
                async with client.lock("shared"):
                    holders.append(client)
                    try:
                        if len(holders) > 1:
                            self.problems["one holder"].append("two clients hold one lock")
                        await asyncio.sleep(self.chance.uniform(0, 2))
                    finally:
                        holders.remove(client)

    # -- the fault

    async def request(self, request, connection, operation, *arguments):
        """Take the place of `ClientConnection.request`."""
        if connection.member.name == "a" and operation.endswith(("cast", "info", "call", "publish")):
            self.sends_to_a.set()
        if operation.startswith("handover") and "stay" not in operation and next(self.steps) == self.heals_at:
            self.sim.heal()
        if operation == "handover.write" and self.is_unruly:
            await asyncio.sleep(self.chance.choice([0, 0, 0, 0.05]))
            if arguments[0][2] == 0 and len(arguments[0][3]) == arguments[0][4]:  # a whole parcel
                self.copies.append(asyncio.create_task(self.repeat(request, connection, arguments)))
        return await request(connection, operation, *arguments)

    async def repeat(self, request, connection, arguments):
        await asyncio.sleep(self.chance.choice([0.001, 0.02, 0.5, 5]))
        with suppress(ClusterError, OSError), ExitStack() as stack:
            other = await connection.open_another(connection.member)  # as if a slower client had the same parcel
            stack.callback(other.abort)
            await request(other, "handover.write", *arguments)

    async def fail(self, clients):
        sim, small = self.sim, FAULTS[self.fault]
        await asyncio.sleep(self.chance.uniform(1, 3))
        self.sends_to_a.clear()
        await self.sends_to_a.wait()
        await asyncio.sleep(self.chance.choice([0, self.chance.uniform(0, 0.002)]))

        if self.is_freeze:
            sim.pause("a")
            await asyncio.sleep(0.01)
            self.frozen.update({sender: set(numbers) for sender, numbers in self.returned.items()})
            await asyncio.sleep(self.chance.uniform(7, 15))
            sim.resume("a")
            return
        large = [name for name in sim.names if name not in small]
        sim.partition([*small], large if "a" in small else [*large, *clients])
        await asyncio.sleep(LEAVES_WITHIN)
        if self.heals_at is None and (left := [n for n, client in clients.items() if client.member.name in small]):
            self.problems["fail-over"].append(f"{left} have not left their member")
        await asyncio.sleep(self.chance.uniform(0, 5))
        sim.heal()

    # -- the law

    def check(self):
        for (sender, receiver), numbers in ARRIVED.items():
            where = f"{sender} at {receiver}"
            if len(set(numbers)) < len(numbers):
                self.problems["once"].append(f"{where}: a message has arrived twice")
            ordered = [number for number in numbers if number not in self.frozen[sender]]
            if pair := next(((one, two) for one, two in pairwise(ordered) if one > two), None):
                rule = "order of topics" if "publish" in sender else "order of actors"
                self.problems[rule].append(f"{where}: {pair[1]} was overtaken by {pair[0]}")

        for sender, returned in self.returned.items():
            lost = set(returned) - set(ARRIVED[sender, "d" if "publish" in sender else "its actor"])
            if "key" in sender:
                allowed = sum(sender in target for target in DEAD_LETTERS)  # those in flight to a member that is down
            else:
                allowed = 6 if self.is_freeze and "nowait" in sender else 0  # the one request that was in doubt
            if len(lost) > allowed:
                self.problems["no loss"].append(f"{sender}: {sorted(lost)} were lost")

    async def send_in_calm(self, sender, way):
        with suppress(ClusterError):
            await way(sender, 1)
        await asyncio.sleep(1)
        for receiver in READERS if "publish" in sender else ["its actor"]:
            if ARRIVED[sender, receiver] != [1]:
                self.problems["messages in calm"].append(f"{sender} at {receiver}: {ARRIVED[sender, receiver]}")

    async def lock_in_calm(self, name, client):
        try:
            async with asyncio.timeout(5), client.lock("shared"):
                pass
        except (ClusterError, TimeoutError) as error:
            self.problems["locks in calm"].append(f"{name}: {error!r}")

    def connect(self, name):
        """Return a client whose first connection leads to a."""
        sim = self.sim
        if self.entrance == "announced address":
            return connect(sim.address("a"), cookie=COOKIE, network=sim.world.network(name))
        behind = sim.names if self.entrance == "load balancer" else ["a"]
        members = chain("a", map(self.chance.choice, repeat(behind)))
        return connect(FRONT, cookie=COOKIE, network=Forwarding(sim, name, members))

    async def run(self, stack):
        sim, enter, clients = self.sim, stack.enter_async_context, {}
        for name in "xy":
            clients[name] = await enter(self.connect(name))
        for name in READERS:
            cluster = clients[name] if name in clients else sim[name]
            messages = await enter(cluster.topic("numbers").subscribe(limit=100_000))
            stack.callback(asyncio.create_task(self.read(name, messages)).cancel)

        work, holders = [self.fail(clients)], []
        for name, client in clients.items():
            work += [self.send(f"{name} {kind}", way) for kind, way in self.ways(client).items()]
            work += [self.hold(name, client), self.contend(client, holders)]
            if self.chance.random() < 0.5:
                work.append(self.write(client))

        def request(connection, operation, *arguments, request=ClientConnection.request):
            return self.request(request, connection, operation, *arguments)

        with patch.object(ClientConnection, "request", request):
            await asyncio.gather(*work)
        await asyncio.gather(*self.copies, asyncio.sleep(20))
        self.check()

        for name, client in clients.items():
            senders = [self.send_in_calm(f"calm {name} {kind}", way) for kind, way in self.ways(client).items()]
            await asyncio.gather(*senders, self.lock_in_calm(name, client))
        return dict(self.problems)


def add_header(work):
    work.headers["trace"] = work.name


async def run(seed, fault, entrance, folder):
    async with SimCluster(5, app=start, state_dir=folder) as sim, AsyncExitStack() as stack:
        await asyncio.sleep(5)  # until the voters have met
        return await Episode(sim, random.Random(seed), fault, entrance).run(stack)


def violations(seed, entrance=None):
    ARRIVED.clear()
    DEAD_LETTERS.clear()
    fault = [*FAULTS][seed % len(FAULTS)]
    entrance = entrance or ENTRANCES[seed // len(FAULTS) % len(ENTRANCES)]
    with ExitStack() as stack:
        folder = stack.enter_context(TemporaryDirectory())

        def node(*arguments, config, state_dir, **options):
            if seed % 2:
                return Node(*arguments, database=f"sqlite:///{folder}/law.db", **options)
            return Node(*arguments, config=Config(voters=[*"abcde"]), state_dir=state_dir, **options)

        stack.enter_context(patch("clusterkit.testing.sim_cluster.Node", node))
        stack.enter_context(patch("clusterkit.services.store.routing.places.PARTITIONS", 8))
        if seed % 3 == 0:  # headers take a number of their own in a session
            stack.callback(hooks.remove, hooks.on_send(add_header, kinds=["cast", "call"]))
        return simulate(partial(run, seed, fault, entrance, folder), seed=seed)
