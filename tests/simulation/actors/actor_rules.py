"""Simulation scenario for messages: servers that work, reply late and call others, and callers that give up.

Each of three nodes runs a serial server, a server with cancellable and concurrent handlers, and a third server that
both of them call. In some runs the mailboxes of the first two are so small that senders have to wait. Every node sends
streams of numbered calls, casts and infos to each of those, and half of the streams come from actors. Calls have
explicit and ambient deadlines, and many are cancelled. Meanwhile nodes crash, close, restart and pause, and connections
break. `broken_promises` in `actor_rules_verdict` returns one sentence for each violated rule:

- Messages from one sender to one receiver start in the order sent, unless they were retried. Each runs at most once,
  and exactly once if both sides stayed alive.
- Each call ends exactly once: with its own reply, with a typed error that a fault explains, or at its deadline, and
  never later. A reply that was given in time arrives. With ``executed="no"``, no handler ran.
- A deadline is sent as the remaining time, so the receiver's deadline is later than the sender's only by the transit
  time, and never earlier. No handler starts after the receiver's deadline or, within one node, after its caller got the
  error. Calls that a handler makes end by the handler's own deadline.
- A cancelled request does not start after its CANCEL has arrived, which follows it on the same path. A running
  cancellable handler is cancelled, at its deadline at the latest, together with the calls that it awaits. No other
  handler is ever cancelled.
- At the end of the run nothing is queued, unacknowledged or waiting, and no server holds a call open.
"""

import asyncio
import itertools
from collections.abc import Coroutine, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from random import Random
from typing import Any

from clusterkit import CallError, GenServer, Mailbox, Node, NoReply, TimerFired, call, cast, deadline
from clusterkit.core.actors.ref import Ref
from clusterkit.runtime import now, rng
from clusterkit.testing.sim_cluster import SimCluster
from tests.simulation.actors import actor_faults
from tests.simulation.actors.actor_faults import FOR_EVER, a_network, all_of, befall, come_to_rest

MESSAGES = 10  # of each stream
SERVERS = {"worker": ["run"], "nimble": ["run", "nimbly", "nimbly", "beside", "nimbly_beside"]}
"""And how each is called."""
TURNS = 4
"""How many things befall the nodes in one run."""
LONG = 60.0
Work = list[Any]
"""What a server is to do for a call: how it answers, after how many seconds, and whom it asks what for that."""


@dataclass(slots=True)
class Sent:
    """One message, and the result that its sender got."""

    tag: str
    kind: str
    home: str
    life: str
    to: str
    work: Work
    at: float
    timeout: float
    retry: int = 0
    ended: float = FOR_EVER
    outcome: str = ""
    """"ok", "no" or "maybe" for an error, "cancelled"."""
    error: str = ""
    typed: bool = True
    result: Any = None

    def __str__(self) -> str:
        end = f"{self.error or self.outcome or 'nothing'} at {self.ended:.3f} s"
        return f"{self.kind} {self.tag} {self.work} of {self.at:.3f} s ({self.timeout:.3f} s), {end}"


@dataclass(slots=True)
class Run:
    """A run of a handler or of deferred work, with its outcome and the deadline that the server was given."""

    tag: str
    part: str
    by: str
    began: float
    deadline: float
    is_cancellable: bool
    ended: float = FOR_EVER
    how: str = ""


@dataclass(slots=True)
class Requests(actor_faults.Evidence):
    """Evidence that also records the sent messages and the handlers that ran."""

    sent: dict[str, Sent] = field(default_factory=dict)
    runs: list[Run] = field(default_factory=list)
    is_tight: bool = False
    """Mailboxes are so small that senders wait for room."""

    async def begin(self, node: Node) -> None:
        """Start the actors and tasks for a new incarnation of a node."""
        life = self.new_life(node)
        await node.start((TightWorker if self.is_tight else Worker)(self, life), name="worker")
        await node.start((TightNimble if self.is_tight else Nimble)(self, life), name="nimble")
        await node.start(Nimble(self, life), name="deep")

    @contextmanager
    def running(
        self, tag: str, part: str, server: "Worker", deadline: float | None, cancellable: bool
    ) -> Iterator[Run]:
        """Note that a handler runs."""
        run = Run(tag, part, server.life, now(), FOR_EVER if deadline is None else deadline, cancellable)
        if not self.over:
            self.runs.append(run)
        how = "raised"
        try:
            yield run
            how = "done"
        except asyncio.CancelledError:
            how = "cancelled"
            raise
        finally:
            if not self.over:
                run.ended, run.how = now(), how

    async def send(self, message: Sent, work: Coroutine[Any, Any, Any]) -> Sent:
        """Send a message, and record the outcome."""
        if not self.over:
            self.sent[message.tag] = message
        outcome, error = "cancelled", ""
        try:
            message.result = await work
            outcome = "ok"
        except Exception as caught:  # every error is evidence
            outcome = caught.executed if isinstance(caught, CallError) else "maybe"
            error = f"{type(caught).__name__}: {caught}"
            message.typed = isinstance(caught, CallError)
        finally:
            if not self.over:
                message.ended, message.outcome, message.error = now(), outcome, error
        return message


# -- workers ----------------------------------------------------------------------------


class Worker(GenServer):
    """A server that handles one message at a time."""

    mailbox = Mailbox(100_000)

    def __init__(self, evidence: Requests, life: str) -> None:
        self.evidence = evidence
        self.life = life
        self.waiting: dict[str, Any] = {}

    @call
    async def run(self, tag: str, work: Work) -> str:
        return await self.work(tag, work, cancellable=False)

    @cast
    async def take(self, tag: str) -> None:
        with self.evidence.running(tag, "handler", self, None, cancellable=False):
            await asyncio.sleep(0.01)

    async def handle_info(self, info: Any) -> None:
        if isinstance(info, TimerFired):
            await self.answer_late(str(info.tag))
        else:
            await self.take(info)

    async def work(self, tag: str, work: Work, *, cancellable: bool) -> str:
        how, seconds, *ask = work
        frm = self.caller
        with self.evidence.running(tag, "handler", self, frm.deadline, cancellable) as run:
            match how:
                case "defer":
                    return self.defer(frm, self.deferred(tag, seconds, ask, run.deadline))
                case "leave":
                    self.waiting[tag] = frm
                    self.send_after(seconds, tag)
                    raise NoReply
                case "raise":
                    await asyncio.sleep(seconds)
                    raise ValueError(tag)
                case _:
                    await asyncio.sleep(seconds)
                    await self.ask(tag, ask, run.deadline)
        return tag

    async def deferred(self, tag: str, seconds: float, ask: Work, deadline: float) -> str:
        with self.evidence.running(tag, "deferred", self, deadline, cancellable=True):
            await asyncio.sleep(seconds)
            await self.ask(tag, ask, deadline)
        return tag

    async def answer_late(self, tag: str) -> None:
        """Reply twice, although only the first reply may count."""
        frm = self.waiting.pop(tag)
        await self.reply(frm, tag)
        await self.reply_error(frm, RuntimeError("answered twice"))

    async def ask(self, tag: str, ask: Work, deadline: float) -> None:
        """Delegate part of the work to a server on a third node."""
        if not ask:
            return
        to, method, seconds = ask
        name, home = f"{tag}.1", self.node.id.name
        message = Sent(name, "part", home, self.life, to, [method, seconds], now(), max(0.0, deadline - now()))
        ref = self.node.ref(Nimble, "deep", on=to).with_(timeout=LONG)
        await self.evidence.send(message, ref.call(METHODS[method], name, ["answer", seconds]))


class Nimble(Worker):
    """A server with concurrent handlers, and with handlers that are cancelled when their caller gives up."""

    @call(cancellable=True)
    async def nimbly(self, tag: str, work: Work) -> str:
        return await self.work(tag, work, cancellable=True)

    @call(concurrent=True)
    async def beside(self, tag: str, work: Work) -> str:
        return await self.work(tag, work, cancellable=False)

    @call(concurrent=True, cancellable=True)
    async def nimbly_beside(self, tag: str, work: Work) -> str:
        return await self.work(tag, work, cancellable=True)


class TightWorker(Worker):
    """A variant whose small mailbox makes its senders wait."""

    mailbox = Mailbox(1, overflow="block")


class TightNimble(Nimble):
    """A variant whose small mailbox makes its senders wait."""

    mailbox = Mailbox(1, overflow="block")


METHODS = {
    "run": Nimble.run,
    "nimbly": Nimble.nimbly,
    "beside": Nimble.beside,
    "nimbly_beside": Nimble.nimbly_beside,
}

# -- senders ----------------------------------------------------------------------------


class Sender(GenServer):
    """Sends one stream from inside of a handler."""

    def __init__(self, stream: "Stream", node: Node) -> None:
        self.stream = stream
        self.sender = node
        self.done = asyncio.Event()

    @cast
    async def go(self) -> None:
        await self.stream.send(self.sender)
        self.done.set()


class Stream:
    """The ordered messages from one sender to one server. The node's next incarnation continues the stream."""

    def __init__(self, evidence: Requests, home: str, to: str, server: str) -> None:
        self.evidence = evidence
        self.name = f"{home}>{to}/{server}"
        self.to = to
        self.server = server
        self.nodes = sorted({"a", "b", "c"} - {to})
        self.chance = rng(self.name)
        self.in_actor = self.chance.random() < 0.5
        self.numbers = iter(range(MESSAGES))

    async def run(self, node: Node) -> None:
        """Send from a node, by a task or by an actor."""
        if not self.in_actor:
            await self.send(node)
            return
        sender = Sender(self, node)
        ref = await node.start(sender)
        await ref.cast(Sender.go)
        await sender.done.wait()

    async def send(self, node: Node) -> None:
        """Send the remaining messages. Calls run concurrently."""
        stream, chance = f"{self.evidence.life(node.id.name)}:{self.name}", self.chance
        calls = []
        for number in self.numbers:
            if chance.random() < 0.7:
                await asyncio.sleep(1.6 * chance.random())
            calls += await self.send_one(node, f"{stream}#{number}")
        await asyncio.gather(*calls, return_exceptions=True)

    async def send_one(self, node: Node, tag: str) -> "list[asyncio.Task[Sent]]":
        ref = node.ref(Nimble, self.server, on=self.to)
        kind = self.chance.choice(["cast", "info", *["call"] * 4])
        timeout = self.chance.choice([0.05, 0.4, 1.0, 3.0, 10.0])
        message = Sent(
            tag,
            kind,
            node.id.name,
            self.evidence.life(node.id.name),
            self.to,
            some_work(self.chance, self.nodes),
            now(),
            timeout,
        )
        match kind:
            case "cast":
                await self.evidence.send(message, ref.cast(Worker.take, tag))
            case "info":
                await self.evidence.send(message, ref.send(tag))
            case _:
                return [await self.call(ref, message)]
        return []

    async def call(self, ref: Ref[Nimble], message: Sent) -> "asyncio.Task[Sent]":
        method = METHODS[self.chance.choice(SERVERS[self.server])]
        message.retry = self.chance.choice([0, 0, 0, 3])
        if self.chance.random() < 0.5:
            work = ref.with_(timeout=message.timeout, retry=message.retry).call(method, message.tag, message.work)
        else:
            patient = ref.with_(timeout=LONG, retry=message.retry)
            work = bounded(message.timeout, patient.call(method, message.tag, message.work))
        task = asyncio.create_task(self.evidence.send(message, work))
        if self.chance.random() < 0.3:
            timer = asyncio.get_running_loop().call_later(self.chance.random() ** 2, task.cancel)
            task.add_done_callback(lambda _: timer.cancel())
        await asyncio.sleep(0)  # it has sent its request when this goes on
        return task


async def bounded(seconds: float, work: Coroutine[Any, Any, Any]) -> Any:
    """Await a call under an ambient deadline."""
    with deadline(seconds):
        return await work


def some_work(chance: Random, nodes: list[str]) -> Work:
    seconds = 0.5 * chance.random() ** 2
    how = chance.choice(["answer", "answer", "raise", "defer", "defer", "leave"])
    if how in ("answer", "defer") and chance.random() < 0.4:
        return [how, seconds / 4, chance.choice(nodes), chance.choice(["run", "nimbly"]), 2 * seconds]
    return [how, seconds]


async def actor_rules() -> Requests:
    """Run the scenario in the running simulation."""
    chance = rng("scenario")
    evidence = Requests(is_tight=chance.random() < 0.3)
    async with SimCluster(3, app=evidence.begin, conditions=a_network(chance)) as sim:
        streams = [
            (home, Stream(evidence, home, to, server))
            for (home, to), server in itertools.product(itertools.product(sim.names, repeat=2), SERVERS)
        ]
        sending = [actor_faults.in_each_life(sim, evidence, home, stream.run) for home, stream in streams]
        await all_of(befall(sim, evidence, TURNS), *sending)
        evidence.sending = False
        await come_to_rest(sim, evidence, held_open)
    return evidence


def held_open(node: Node) -> Iterator[str]:
    """List the calls that a server has not answered yet, and its running tasks."""
    for process in node._actors.processes.values():
        if process.handlers.open or process.concurrent_handlers or process.current is not None:
            yield f"{process.mailbox.shown} holds {len(process.handlers.open)} calls, and {process.concurrent_handlers} tasks"
