"""Generates small programs of actors and deploys of them, and checks the law of normal stops.

The law: when nodes start, join, leave and stop normally, accepted work is done. Whatever cannot be done in time raises
at its sender, or is logged with the actor and a count.
"""

import asyncio
import logging
import random
import re
from collections import Counter
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from clusterkit import CallError, Child, GenServer, NotHandedOver, Supervisor, call, cast
from clusterkit.runtime import now
from clusterkit.testing import SimCluster

BOUND = 13.1  # seconds for a stop: the default drain_timeout, concurrent handlers, the overtime, and the network
MAILS = 10.0  # seconds more for a backlog, which is handled first
DROPPED = re.compile(r"actor (\S+) \(\w+\) of (\S+) did not stop .* dropped: (\d+)\. Handlers still running: (\d+)")


@dataclass(frozen=True)
class Program:
    stages: int  # of the pipeline, which ends in the sink
    hop: str  # how a stage passes work on: "call", "cast" or "terminate"
    has_helpers: bool  # whether each request starts an actor of its own
    is_supervised: bool
    rooms: int  # idle actors with a slow terminate
    has_long_poll: bool
    backlog: int  # slow casts that a node has accepted when it is stopped
    set_up: float  # seconds between a node's join and the start of its actors
    deploy: tuple[str, ...]

    @classmethod
    def generate(cls, seed):
        chance = random.Random(seed)
        return cls(
            stages=chance.randint(1, 3),
            hop=chance.choice(["call", "cast", "terminate"]),
            has_helpers=chance.random() < 0.4,
            is_supervised=chance.random() < 0.4,
            rooms=chance.choice([0, 3, 3, 250]),
            has_long_poll=chance.random() < 0.3,
            backlog=chance.choice([0, 0, 40, 400]),
            set_up=chance.choice([0.0, 0.3, 1.0]),
            deploy=tuple(chance.choices(["restart", "add", "leave", "replace"], k=3)),
        )


@dataclass
class Outcome:
    accepted: list[int] = field(default_factory=list)
    stored: Counter = field(default_factory=Counter)
    refused: set[int] = field(default_factory=set)  # the sender of the last hop got an error
    mails: Counter = field(default_factory=Counter)  # accepted and not sent, by node
    unterminated: Counter = field(default_factory=Counter)
    problems: list[str] = field(default_factory=list)


class Member(GenServer):
    """An actor that notes whether its ``terminate`` has finished."""

    saving = 0.0

    def __init__(self, program, outcome):
        self.program, self.outcome = program, outcome

    async def init(self):
        self.outcome.unterminated[type(self).__name__] += 1

    async def terminate(self, reason):
        await asyncio.sleep(self.saving)
        self.outcome.unterminated[type(self).__name__] -= 1


class Room(Member):
    saving = 0.05


class Board(Member):
    saving = 0.05

    @call(concurrent=True, timeout=600)
    async def poll(self):
        await asyncio.Event().wait()


class Mailer(Member):
    @cast
    async def mail(self):
        await asyncio.sleep(0.05)
        self.outcome.mails[self.node.id.name] -= 1


class Helper(GenServer):
    @call
    async def check(self, number: int) -> int:
        return number


class Stage(Member):
    """Stage 0 is the sink."""

    def __init__(self, program, outcome, level):
        super().__init__(program, outcome)
        self.level, self.batch = level, []

    @call
    async def ask(self, number: int):
        await self.work(number)

    @cast
    async def tell(self, number: int):
        await self.work(number)

    @cast
    async def flush(self, numbers: list[int]):
        if self.level:
            self.batch += numbers
        else:
            self.outcome.stored.update(numbers)

    async def work(self, number):
        if self.program.has_helpers and self.level == self.program.stages:
            helper = await self.node.start(Helper())
            await asyncio.sleep(0.02)
            await helper.call(Helper.check, number)
            await self.node.stop(helper)
        await asyncio.sleep(0.005)
        if not self.level:
            self.outcome.stored[number] += 1
        elif self.program.hop == "call":
            await self.next.call(Stage.ask, number)
        elif self.program.hop == "cast":
            await self.next.cast(Stage.tell, number)
        else:
            self.batch.append(number)

    @property
    def next(self):
        return self.node.ref(Stage, f"stage-{self.level - 1}")

    async def terminate(self, reason):
        if self.batch:
            try:
                await self.next.cast(Stage.flush, self.batch)
            except CallError:
                self.outcome.refused.update(self.batch)
        await super().terminate(reason)


class Tree(Supervisor):
    def __init__(self, listed):
        self.listed = listed

    def children(self):
        return self.listed


class Deploy:
    """Runs one program under the load of a client, which is a member that is never ready."""

    def __init__(self, program, sim, seed):
        self.program, self.sim, self.outcome = program, sim, Outcome()
        self.chance = random.Random(seed)
        self.client = sim["client"]
        self.servers = []
        self.started = 0

    async def start_actors(self, node):
        program, outcome = self.program, self.outcome
        actors = {f"room-{number}": partial(Room, program, outcome) for number in range(program.rooms)}
        actors |= {f"stage-{level}": partial(Stage, program, outcome, level) for level in range(program.stages + 1)}
        actors |= {"mailer": partial(Mailer, program, outcome)}
        if program.has_long_poll:
            actors["board"] = partial(Board, program, outcome)
        await asyncio.sleep(program.set_up)
        if program.is_supervised:
            await node.start(Tree([Child(make, name=name) for name, make in actors.items()]))
        else:
            for name, make in actors.items():
                await node.start(make(), name=name)

    async def add(self, name=None):
        self.started += 1
        name = name or f"n{self.started}"
        node = await self.sim.start(name)
        await self.sim.run(name, self.start_actors(node))
        self.servers.append(name)

    async def remove(self, name, *, leaves_first=False):
        self.servers.remove(name)
        poll = None
        if self.program.has_long_poll:
            poll = asyncio.create_task(self.client.ref(Board, "board", on=name).call(Board.poll))
        for _ in range(self.program.backlog):
            await self.client.ref(Mailer, "mailer", on=name).cast(Mailer.mail)
            self.outcome.mails[name] += 1
        await asyncio.sleep(0.05)
        if leaves_first:
            with suppress(NotHandedOver) if self.program.backlog > 40 else nullcontext():  # too long for one leave
                await self.sim.run(name, self.sim[name].ring.leave())
        began = now()
        await self.sim.stop(name)
        if now() - began > BOUND + (MAILS if self.program.backlog else 0):
            self.outcome.problems.append(f"the stop of {name} took {now() - began:.2f} s")
        if poll is not None:
            (error,) = await asyncio.wait_for(asyncio.gather(poll, return_exceptions=True), 1)
            assert isinstance(error, CallError)

    async def request(self, number):
        ring = self.client.ring
        stage = self.client.ref(Stage, f"stage-{self.program.stages}", on=ring.find(str(number), alive=True))
        try:
            await (stage.call(Stage.ask, number) if number % 2 else stage.cast(Stage.tell, number))
        except Exception as error:
            self.outcome.problems.append(f"request {number} failed: {error!r}")
        else:
            self.outcome.accepted.append(number)

    async def load(self, group):
        for number in range(1 << 30):
            group.create_task(self.request(number))
            await asyncio.sleep(self.chance.uniform(0.0, 0.08))

    async def run(self):
        self.client.ring.set_ready(False)
        for _ in range(2):
            await self.add()
        async with asyncio.TaskGroup() as group:
            load = group.create_task(self.load(group))
            for step in self.program.deploy:
                await asyncio.sleep(self.chance.uniform(0.1, 1.0))
                name = self.chance.choice(self.servers)
                if step in ("add", "replace") or len(self.servers) == 1:
                    await self.add()
                if step != "add":
                    await self.remove(name, leaves_first=step == "leave")
                if step == "restart":
                    await self.add(name)
            load.cancel()
        for name in list(self.servers):
            await self.remove(name)


def broken_rules(program, outcome, records):
    """Return the ways in which a run has broken the law."""
    problems = list(outcome.problems)
    lost = [number for number in outcome.accepted if not outcome.stored[number]]
    if program.has_long_poll or program.backlog > 100:  # the time runs out, and with it the order of the stops
        lost = [number for number in lost if number not in outcome.refused]
    if lost:
        problems.append(f"{len(lost)} accepted requests were lost")
    if any(count > 1 for count in outcome.stored.values()):
        problems.append("a request was done twice")
    if +outcome.unterminated:
        problems.append(f"terminate did not finish: {+outcome.unterminated}")
    dropped, running = Counter(), Counter()
    for record in records:
        found = DROPPED.match(record.getMessage())
        if found and found[1] == "mailer":
            dropped[found[2]] += int(found[3])
            running[found[2]] += int(found[4])
        elif not (found and found[1] == "board"):
            problems.append(f"logged: {record.getMessage()}")
    for name, unsent in outcome.mails.items():
        if not dropped[name] <= unsent <= dropped[name] + running[name] or (unsent and program.backlog < 100):
            problems.append(f"{name} did not send {unsent} mails, and logged {dropped[name]}")
    return problems


async def check(seed, caplog):
    """Run the program of a seed, and return the ways in which it has broken the law."""
    program = Program.generate(seed)
    caplog.clear()
    async with SimCluster(["client"]) as sim:
        deploy = Deploy(program, sim, seed)
        await deploy.run()
    records = [record for record in caplog.records if record.levelno >= logging.WARNING]
    assert deploy.outcome.accepted or deploy.outcome.problems
    return [f"{problem} ({program})" for problem in broken_rules(program, deploy.outcome, records)]
