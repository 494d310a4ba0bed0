"""Generates the ways in which a program ends, with a backlog and a slow ``terminate``, and checks the law of stopping.

The law: however a node's block ends, its accepted work is handled while the whole node works, its rows are handed over,
and ``terminate`` gets its time. Only the time limit cuts that short, and then the log counts what is lost.
"""

import asyncio
import logging
import random
import re
import sys
from collections import Counter
from contextlib import AsyncExitStack, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from clusterkit import CallError, Child, GenServer, NotHandedOver, Supervisor, call, cast
from clusterkit.node.admin.client import AdminClient
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from clusterkit.testing.sim_cluster import COOKIE, PORT

LIMIT = 10.0  # the default drain_timeout
ENDINGS = ["return", "exception", "sys.exit", "signal", "command"]
DROPPED = re.compile(r"actor router \(Router\) of \S+ did not stop .* dropped: (\d+)\. Handlers still running: (\d+)")
ROWS = 20  # of each node


@dataclass(frozen=True)
class Program:
    ending: str
    nodes: int
    stops_all: bool
    messages: int  # that each stopping node has accepted
    backlog: float  # the seconds that these need
    target: str  # what a message needs: a "device" that its handler starts, a "call" or "cast" to a key, or the "store"
    terminate: float  # seconds until a batcher flushes to an older archive
    hand_over: float  # seconds for the rows
    is_supervised: bool
    bystander: str  # an older actor with a "poll", a "loop" over a topic, a handler that "hangs", or "nothing"

    @classmethod
    def generate(cls, seed):
        chance = random.Random(seed)
        ending, nodes = ENDINGS[seed % len(ENDINGS)], chance.randint(1, 3)
        return cls(
            ending=ending,
            nodes=nodes,
            stops_all=nodes == 1 or (ending != "command" and chance.random() < 0.5),
            messages=chance.choice([1, 3, 40, 300]),
            backlog=chance.choice([0.5, 3.0, 4.5, 6.0, 8.0, 30.0]),
            target=chance.choice(["device", "call", "cast", "store"]),
            terminate=chance.choice([0.0, 4.0, 5.0, 9.0]),
            hand_over=chance.choice([0.0, 3.0, 8.0]),
            is_supervised=chance.random() < 0.3,
            bystander=chance.choice(["nothing", "nothing", "poll", "loop", "hangs"]),
        )

    @property
    def pause(self):
        return self.backlog / self.messages

    @property
    def fits(self):
        """Whether the backlog fits into the limit. The guide gives a single handler half of it with the whole node."""
        return self.backlog < LIMIT and self.pause < LIMIT / 2


@dataclass
class Outcome:
    done: Counter = field(default_factory=Counter)  # by message
    flushed: list[str] = field(default_factory=list)
    rows: Counter = field(default_factory=Counter)  # by the node that has them


class Device(GenServer):
    def __init__(self, outcome):
        self.outcome = outcome

    @cast
    async def store(self, message):
        self.outcome.done[message] += 1


class Account(GenServer):
    booked: list[str]

    def __init__(self, outcome):
        self._outcome = outcome

    @call
    async def book(self, message: str) -> None:
        self.booked.append(message)

    @cast
    async def book_slowly(self, message: str, pause: float) -> None:
        self.booked.append(await asyncio.sleep(pause, message))
        self._outcome.done[message] += 1


class Router(GenServer):
    def __init__(self, program, outcome):
        self.program, self.outcome, self.device = program, outcome, None

    @cast
    async def route(self, message):
        program, account = self.program, self.node.actors(Account)[self.node.id.name]
        if program.target == "cast" and program.fits and program.pause < 3:  # the backlog is then the key's
            await account.book_slowly(message, program.pause)
            return
        if program.target == "device" and self.device is None:
            self.device = await self.node.start(Device(self.outcome))
        await asyncio.sleep(program.pause)
        if program.target == "device":
            await self.device.try_cast(Device.store, message)
            return
        if program.fits:
            await (self.node.store("log").put(message, 1) if program.target == "store" else account.book(message))
        self.outcome.done[message] += 1


class Archive(GenServer):
    def __init__(self, outcome):
        self.outcome = outcome

    @call
    async def flush(self):
        pass

    @call
    async def take_row(self):
        self.outcome.rows[self.node.id.name] += 1


class Batcher(GenServer):
    def __init__(self, seconds, outcome):
        self.seconds, self.outcome = seconds, outcome

    async def terminate(self, reason):
        await asyncio.sleep(self.seconds)
        if self.seconds <= LIMIT / 2:  # later, the guide says, an older actor may have stopped
            await self.node.ref(Archive, "archive").call(Archive.flush)
        self.outcome.flushed.append(self.node.id.name)


class Bystander(GenServer):
    @call(concurrent=True, timeout=600)
    async def poll(self):
        await asyncio.Event().wait()

    @cast
    async def hangs(self):
        await asyncio.Event().wait()

    @cast
    async def loop(self):
        async with self.node.topic("news").subscribe() as messages:
            async for _ in messages:
                pass

    @cast
    async def nothing(self):
        pass


class Tree(Supervisor):
    def __init__(self, child):
        self.child = child

    def children(self):
        return [self.child]


async def poll(bystander):
    with suppress(CallError):
        await bystander.call(Bystander.poll)


async def set_up(program, outcome, node):
    async def hand_over():
        while outcome.rows[node.id.name] and (owner := node.ring.find("rows", alive=True)).name != node.id.name:
            await asyncio.sleep(program.hand_over / ROWS)
            await node.ref(Archive, "archive", on=owner).call(Archive.take_row)
            outcome.rows[node.id.name] -= 1

    outcome.rows[node.id.name] = ROWS
    if not program.stops_all:
        node.ring.before_leave(hand_over)
    node.actors(Account, factory=partial(Account, outcome))
    await node.start(Archive(outcome), name="archive")
    bystander = await node.start(actor := Bystander())
    if program.bystander == "poll":
        actor.create_task(poll(bystander))
    else:
        await bystander.cast(program.bystander)
    router = Child(partial(Router, program, outcome), name="router")
    await (node.start(Tree(router)) if program.is_supervised else node.start(Router(program, outcome), name="router"))
    await node.start(Batcher(program.terminate, outcome))


async def run_block(program, sim, name):
    """Accept the backlog in the block of a node that is already open, and end that block."""
    node = sim[name]
    with suppress(LookupError, SystemExit, asyncio.CancelledError):
        async with AsyncExitStack() as block:
            block.push_async_exit(node)
            for number in range(program.messages):
                await node.ref(Router, "router").cast(Router.route, f"{name}{number}")
            match program.ending:
                case "exception":
                    raise LookupError
                case "sys.exit":
                    sys.exit(0)
                case "signal":  # what `asyncio.run` does at Ctrl-C
                    asyncio.current_task().cancel()
                    await asyncio.Event().wait()
                case "command":
                    host, network = node.id.host, sim.world.network("operator")
                    async with AdminClient(host, PORT, cookie=COOKIE, network=network) as operator:
                        with suppress(NotHandedOver) if program.backlog > LIMIT else nullcontext():
                            await operator.call("leave", timeout=300)


async def check(seed, caplog):
    """Run the program of a seed, and return its violations of the law."""
    program, outcome = Program.generate(seed), Outcome()
    caplog.clear()
    async with SimCluster(program.nodes, app=partial(set_up, program, outcome)) as sim:
        names = [node.id.name for node in sim.running]
        stopping = names if program.stops_all else names[-1:]
        for name in names:
            await sim[name].actors(Account)[name].book("opening")
        await sim[names[0]].store("log").put("opening", 1)
        await asyncio.sleep(1)

        began = now()
        await asyncio.gather(*(sim.run(name, run_block(program, sim, name)) for name in stopping))
        problems = judge(program, outcome, stopping, now() - began, caplog.records)
        if not program.stops_all and program.fits:
            problems += await judge_saved(program, sim[names[0]], stopping[0])
    return [f"{problem}, in {program}" for problem in problems]


def judge(program, outcome, stopping, seconds, records):
    problems = []
    lines = [record.getMessage() for record in records if record.levelno >= logging.WARNING]
    lost = program.messages * len(stopping) - len(outcome.done)
    if program.fits and lost:
        problems.append(f"{lost} accepted messages are lost: {lines[:3]}")
    if any(count > 1 for count in outcome.done.values()):
        problems.append("a message was handled twice")
    if program.fits and (noise := [line for line in lines if "Bystander" not in line and "still busy" not in line]):
        problems.append(f"the log reports a loss: {noise[0]}")
    counted = sum(int(found[1]) + int(found[2]) for line in lines if (found := DROPPED.search(line)))
    if program.target != "device" and lost > counted:  # a device that has stopped refuses, and the router knows it
        problems.append(f"the log counts {counted} of {lost} lost messages")

    # The guide says that the wait for a stuck handler counts against `terminate`. A callback prolongs that wait.
    is_stuck = program.bystander == "hangs" or program.pause >= LIMIT / 2
    if sorted(outcome.flushed) != stopping and not (is_stuck and program.terminate and not program.stops_all):
        problems.append(f"terminate did not get its time: {lines[:3]}")
    if not program.stops_all and outcome.rows[stopping[0]]:
        problems.append(f"{outcome.rows[stopping[0]]} rows were not handed over")

    # Work that is too much gets its time once. Each leave, and the close after a command, has that time.
    waits = {"hangs": LIMIT, "poll": LIMIT}.get(program.bystander, min(program.backlog, LIMIT))
    work = waits * (2 if program.ending == "command" else 1) + program.terminate + program.hand_over
    if seconds > work + (6 if program.ending == "command" else 4):
        problems.append(f"the stop took {seconds:.1f} s")
    return problems


async def judge_saved(program, survivor, name):
    if program.target != "store":
        return []
    saved = await asyncio.gather(*(survivor.store("log").get(f"{name}{number}") for number in range(program.messages)))
    return [] if all(saved) else ["the store has lost a write"]
