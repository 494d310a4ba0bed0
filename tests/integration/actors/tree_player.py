"""Plays a script of `tree_scripts` on a simulated node, as ``tree_oracle.erl`` does on OTP."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial

from clusterkit import (
    Child,
    GenServer,
    NameInUse,
    NoSuchServer,
    ServerDown,
    Stop,
    Supervisor,
    TimerFired,
    UsageError,
    cast,
)
from clusterkit.runtime import now
from clusterkit.testing import SimCluster
from tests.integration.actors.tree_scripts import REQUESTS
from tests.integration.actors.tree_traces import Event

LONG = 10_000.0
SHUTDOWN = {"long": LONG, "short": 0.00001, "kill": 0}
ANSWERS = {NoSuchServer: "not_found", NameInUse: "taken", UsageError: "running", ValueError: "failed"}


async def sleep(milliseconds):
    if milliseconds:
        await asyncio.sleep(milliseconds / 1000)


class Branch(Supervisor):
    period = 3600

    def __init__(self, player, spec):
        self.player, self.spec = player, spec
        self.strategy, self.intensity, self.auto_shutdown = spec["strategy"], spec["intensity"], spec["auto_shutdown"]

    def children(self):
        self.player.note_start(self)
        return [self.player.child(spec) for spec in self.spec["children"]]


class Worker(GenServer):
    def __init__(self, player, spec):
        self.player, self.spec, self.trap_exit = player, spec, spec["traps"]
        self.timer = self.watch = None

    def note(self, *event):
        self.player.note(self.run, *event)

    async def init(self):
        count = self.player.note_start(self)
        await sleep(self.spec["init"])
        if count in self.spec["bad_inits"]:
            raise ValueError("bad_init")
        self.note("up")
        self.player.up.add(self.run)

    @cast
    async def do(self, kind: str, argument: int | str) -> None:
        if kind == "exit":
            raise ValueError(argument) if argument == "boom" else Stop(argument)
        if kind == "work":
            await sleep(argument)
            self.note("worked")
        elif kind == "timer":
            self.timer = self.send_after(argument / 1000, "tag")
        elif kind == "cancel" and self.timer:
            self.cancel_timer(self.timer)
        elif kind == "link" and (other := self.player.find(argument)):
            self.link(other)
            self.note("link", self.player.latest[argument])
        elif kind == "unlink" and (other := self.player.find(argument)):
            self.unlink(other)
        elif kind == "monitor":
            self.note("monitor", self.player.latest[argument] if self.node.whereis(argument) else "none")
            self.watch = self.monitor(self.node.ref(Worker, argument))
        elif kind == "demonitor" and self.watch:
            self.demonitor(self.watch)

    def handle_info(self, info):
        if isinstance(info, TimerFired):
            self.note("timer")
        else:
            self.note("told", info.reason)

    async def terminate(self, reason):
        self.player.up.discard(self.run)
        self.note("terminate", reason)
        await sleep(self.spec["terminate"])
        self.note("terminated")
        if self.spec["bad_end"]:
            raise ValueError("bad_end")


class Player(GenServer):
    """Monitors each run of each actor, and keeps the trace. The second run of w0 is called "w0.2"."""

    def __init__(self):
        self.trace, self.began, self.stopping = [], now(), asyncio.Event()
        self.runs, self.latest, self.up, self.watched = Counter(), {}, set(), {}

    def note(self, who, what, detail="-"):
        time = round((now() - self.began) * 1000)
        self.trace.append(Event(time, who, what, str(detail).removeprefix("ValueError: ")))

    def note_start(self, actor):
        name = actor.spec["name"]
        self.runs[name] += 1
        actor.run = self.latest[name] = f"{name}.{self.runs[name]}"
        self.note(actor.run, "init")
        self.watched[self.monitor(actor.ref)] = actor.run
        return self.runs[name]

    def handle_info(self, info):
        self.note(self.watched[info.monitor], "down", info.reason)

    def find(self, name):
        is_up = self.latest.get(name) in self.up
        if name.startswith("s"):
            is_up = any(info.name == name and info.handler != "init" for info in self.node.inspect())
        return self.node.whereis(name) if is_up else None

    def child(self, spec):
        options = {key: spec[key] for key in ("name", "restart", "significant")}
        if "children" in spec:
            return Child(partial(Branch, self, spec), **options)
        return Child(partial(Worker, self, spec), shutdown=SHUTDOWN[spec["shutdown"]], **options)

    async def run_tree(self, tree):
        try:
            top = await self.node.start(Branch(self, tree), name="s0")
        except ValueError:
            self.note("owner", "start", "failed")
            return
        self.note("owner", "start", "ok")
        await self.stopping.wait()
        with suppress(NoSuchServer):
            await self.node.stop(top, "shutdown", timeout=LONG, drain=False)

    async def request(self, time, kind, ref, argument):
        try:
            which = self.child(argument) if kind == "start_child" else argument
            await ref.with_(timeout=LONG).call(getattr(Branch, kind), which)
            self.note(f"request.{time}", kind, "ok")
        except ServerDown:
            pass
        except tuple(ANSWERS) as error:
            self.note(f"request.{time}", kind, ANSWERS[type(error)])

    async def perform(self, group, time, kind, name, argument):
        if kind == "stop":
            self.stopping.set()
        elif (ref := self.find(name)) is None:
            return
        elif kind in REQUESTS:
            group.create_task(self.request(time, kind, ref, argument))
        elif kind == "list":
            listed = await ref.call(Branch.which_children)
            self.note(name, "list", "=" + "".join(child.name + ("+" if child.ref else "-") for child in listed))
        else:
            await ref.try_cast(Worker.do, kind, argument)


async def play(script):
    """Return the trace of a script."""
    async with SimCluster(1) as sim:
        await sim["a"].start(player := Player())
        before = len(sim["a"].inspect())
        async with asyncio.TaskGroup() as group:
            group.create_task(player.run_tree(script.tree))
            for time, operations in script.steps:
                await asyncio.sleep(player.began + time / 1000 - now())
                for operation in operations:
                    await player.perform(group, time, *operation)
        await sleep(1)
        assert len(sim["a"].inspect()) == before, "an actor outlives the tree"
        return player.trace
