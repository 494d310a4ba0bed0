"""The cluster in the law of shards: its members and clients, and the events that happen to them."""

import asyncio
import logging
import random
from collections import Counter
from collections.abc import AsyncIterator, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass
from itertools import count
from typing import Any

from clusterkit import Config, MemberDown, MemberUpdated, Node, StoreDataLoss, connect
from clusterkit.runtime import now
from clusterkit.testing import Conditions, Crashed, SimCluster
from clusterkit.testing.sim_cluster import COOKIE
from tests.simulation.shards.lists import TABLE, IndexedLists, Lists, PlannedError, new_class

logger = logging.getLogger(__name__)
MAX_MEMBERS = 32


@dataclass(frozen=True)
class Setting:
    """What stays the same during one seed."""

    size: int = 5
    clients: int = 0
    copies: int = 3
    slots: int = 8
    """The partitions that are in use. A few are faster, and let more calls meet a move."""
    latency: float = 0.003
    jitter: float = 0.001
    has_disks: bool = False
    is_mixed: bool = False
    """Whether every second member does not run the class."""
    has_index: bool = False
    batch_keys: int | None = None
    """The keys in a batch of a scan and in a page of the store, in place of the usual thousands."""


class Cluster:
    """A simulated cluster with one table. No event hits the `anchor`, which runs the class."""

    sim: SimCluster

    def __init__(self, setting: Setting, rng: random.Random) -> None:
        self.setting = setting
        self.cls = new_class(IndexedLists if setting.has_index else Lists, setting.copies)
        self.anchor = "m0"
        self.handles: dict[str, Any] = {}  # of the members and clients that callers may use
        self.clients: list[str] = []
        self.losses: list[StoreDataLoss] = []
        self._rng = rng
        self._names = (f"m{number}" for number in count())
        self._opened: dict[str, Any] = {}  # the handles of members that are starting
        self._calls: Counter[str] = Counter()  # those under way, by member
        self._work: list[asyncio.Task[None]] = []  # events that have not ended
        self._dead: list[str] = []
        self._refusing: set[str] = set()  # dead members whose machines refuse connections
        self._removed: list[str] = []
        self._frozen: list[str] = []

    @asynccontextmanager
    async def running(self, folder: str | None = None) -> AsyncIterator[None]:
        """Run the members and clients. ``folder`` is for the state directories."""
        setting = self.setting
        names = [next(self._names) for _ in range(setting.size)]
        conditions = Conditions(latency=setting.latency, jitter=setting.jitter)
        config = Config(leave_on_close=True)  # a member that stops never returns
        sim = self.sim = SimCluster(names, app=self._app, config=config, conditions=conditions, state_dir=folder)
        async with sim, AsyncExitStack() as stack:
            self.handles, self._opened = self._opened, {}
            for name in (f"client{number}" for number in range(setting.clients)):
                client = await connect(list(map(sim.address, names)), cookie=COOKIE, network=sim.world.network(name))
                stack.push_async_callback(client.aclose)
                self.clients.append(name)
                self.handles[name] = client.shards(self.cls, TABLE)
            try:
                yield
            finally:
                for task in self._work:
                    task.cancel()

    async def _app(self, node: Node) -> None:
        name = node.id.name
        node.on(StoreDataLoss, self.losses.append)
        self.cls.starts.running.pop(name, None)
        self._opened[name] = node.shards(self.cls, TABLE, hold=self.runs_class(name))

    def runs_class(self, name: str) -> bool:
        return not self.setting.is_mixed or int(name[1:]) % 2 == 0

    @property
    def members(self) -> list[str]:
        """The running members that callers may use."""
        return [node.id.name for node in self.sim.running if node.id.name in self.handles]

    @property
    def without_shard(self) -> list[str]:
        """The members whose shard should run, but has not started."""
        return [name for name in self.members if self.runs_class(name) and name not in self.cls.starts.running]

    async def run(self, name: str, work: Coroutine[Any, Any, Any]) -> Any:
        """Await ``work`` as code of a member or a client."""
        if name in self.clients:
            return await work
        self._calls[name] += 1
        try:
            return await self.sim.run(name, work)
        finally:
            self._calls[name] -= 1

    async def pause(self, longest: float) -> None:
        """Wait for a random time, or until just after the ring has changed, so that the next event meets the moves."""
        rng, changed = self._rng, asyncio.Event()
        if rng.random() < 0.4:
            await asyncio.sleep(rng.choice([0, 0.02, 0.6, longest]) * rng.random())
            return
        rings = [self.sim[name].ring for name in self.members]
        removers = [ring.on(kind, lambda _: changed.set()) for ring in rings for kind in (MemberDown, MemberUpdated)]
        with suppress(TimeoutError):
            await asyncio.wait_for(changed.wait(), longest * 0.7)
        for remove in removers:
            remove()
        await asyncio.sleep(rng.random() * 16 * self.setting.latency)

    async def happen(self, event: str, name: str | None = None) -> None:
        """Begin an event, which is named after its method. By default it hits a random member, if there is one."""
        spared = [self.anchor, *self._frozen, *self._removed]
        victims = [member for member in self.members if member not in spared]
        if name is None and victims:
            name = self._rng.choice(victims)
        if event in ("join", "join_alone", "restart", "thaw", "split", "heal"):
            logger.info("%.3f %s", now(), event)
            await getattr(self, f"_{event}")()
        elif name is not None:
            logger.info("%.3f %s %s", now(), event, name)
            await getattr(self, f"_{event}")(name)

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        self._work.append(asyncio.create_task(work))

    # -- members come and go

    async def _start(self, name: str, *, is_used_at_once: bool = False, has_seeds: bool = True) -> None:
        seeds = [self.anchor, *self._rng.sample(self.members, min(2, len(self.members)))]
        starting = asyncio.create_task(self.sim.start(name, seeds=seeds if has_seeds else []))
        await asyncio.wait([starting], timeout=0.01 if is_used_at_once else None)
        if name in self._opened:
            self.handles[name] = self._opened.pop(name)
        with suppress(Crashed):
            await starting

    def _new_member(self) -> str | None:
        if len(self.sim.running) + len(self._work) + len(self._dead) >= MAX_MEMBERS:
            return None
        name = next(self._names)
        self._draw_start(name)
        return name

    async def _join(self) -> None:
        if name := self._new_member():
            self._in_background(self._start(name))

    async def _join_alone(self) -> None:
        """Start a member that reaches no seed, and call it immediately."""
        if name := self._new_member():
            self.sim.world.network(name)
            self.sim.partition(name)
            self._in_background(self._start(name, is_used_at_once=True))

    async def _restart(self) -> None:
        if self._dead:
            self._in_background(self._start(self._dead.pop(), is_used_at_once=True))

    async def _stop(self, name: str) -> None:
        async def stop() -> None:
            await self._calls_ended(name)
            await self.sim.stop(name)

        del self.handles[name]
        self._in_background(stop())

    async def _leave(self, name: str) -> None:
        """Let a member leave the ring, and join it again."""
        handle, ring = self.handles.pop(name), self.sim[name].ring

        async def leave_and_join() -> None:
            await self._calls_ended(name)
            await self.sim.run(name, ring.leave())
            await asyncio.sleep(self._rng.random())
            await self.sim.run(name, ring.join("simulation", [self.sim.address(self.anchor)], timeout=600))
            self.handles[name] = handle

        self._in_background(leave_and_join())

    async def _calls_ended(self, name: str) -> None:
        """Wait for a member's own callers, as a web server does before it stops."""
        while self._calls[name]:
            await asyncio.sleep(0.01)

    async def _kill(self, name: str) -> None:
        del self.handles[name]
        self._refusing.discard(name)
        if self._rng.random() < 0.7:
            self._refusing.add(name)
        self.sim.crash(name, reset=name in self._refusing)
        self._dead.append(name)

    async def _remove(self, name: str) -> None:
        if name in (ring := self.sim[self.anchor].ring):
            await self.sim.run(self.anchor, ring.remove(name))
            self._removed.append(name)

    async def _weigh(self, name: str) -> None:
        if name in (ring := self.sim[self.anchor].ring):
            await self.sim.run(self.anchor, ring.update(name, weight=self._rng.randint(1, 4)))

    async def _toggle_ready(self, name: str) -> None:
        async def toggle(ring: Any) -> None:
            ring.set_ready(not ring.ready)

        await self.sim.run(name, toggle(self.sim[name].ring))

    # -- shards end, and start again

    def _draw_start(self, name: str) -> None:
        """Decide whether the next start of a member's shard is slow, and how often it fails."""
        self.cls.starts.delays[name] = self._rng.choice([0, 0, 0.3, 7])
        self.cls.starts.failures[name] = self._rng.choice([0, 0, 1, 2])

    async def _stop_shard(self, name: str, *, drain: bool = True) -> None:
        async def stop() -> None:
            with suppress(Crashed):
                await self.sim.run(name, self.sim[name].stop(TABLE, drain=drain))

        if self.cls.starts.running.pop(name, None):
            self._draw_start(name)
            self._in_background(stop())
            await asyncio.sleep(0)  # so that the next event cannot end the member first

    async def _abort_shard(self, name: str) -> None:
        await self._stop_shard(name, drain=False)

    async def _crash_shard(self, name: str) -> None:
        async def fail() -> None:
            raise PlannedError("in a task")

        async def crash() -> None:
            shard.create_task(fail())

        if shard := self.cls.starts.running.pop(name, None):
            self._draw_start(name)
            await self.sim.run(name, crash())

    # -- machines and the network fail

    async def _freeze(self, name: str) -> None:
        self.sim.pause(name)
        self._frozen.append(name)

    async def _thaw(self) -> None:
        if self._frozen:
            self.sim.resume(self._frozen.pop(0))

    async def _split(self) -> None:
        rng, everyone = self._rng, [*self.members, *self.clients]
        if len(everyone) > 1:
            side = rng.sample(everyone, rng.choice([1, rng.randint(1, len(everyone) - 1)]))
            logger.info("one side is %s", side)
            self.sim.partition(side, [other for other in everyone if other not in side], reset=rng.random() < 0.3)

    async def _isolate(self, name: str) -> None:
        self.sim.partition(name)

    async def _cut(self, name: str) -> None:
        self.sim.cut(name, self._rng.choice([other for other in self.members if other != name]))

    async def _heal(self) -> None:
        self.sim.heal()

    # -- the end of an episode

    async def calm_down(self, *, may_remove: bool) -> None:
        """End all faults. Each dead member restarts, or with ``may_remove`` may be removed instead."""
        sim, ring = self.sim, self.sim[self.anchor].ring
        logger.info("%.3f all faults end", now())
        sim.heal()
        while self._frozen:
            sim.resume(self._frozen.pop())
        while self._work:
            await self._work.pop()
        while self._removed:
            await asyncio.sleep(3)  # it learns of its removal
            name = self._removed.pop()
            del self.handles[name]
            sim.crash(name, reset=True)
            self._refusing.discard(name)
            self._dead.append(name)
        await asyncio.sleep(3.2 if self._dead else 0.2)

        while self._dead:
            name = self._dead.pop()
            if may_remove and self._rng.random() < 0.5 and name in ring:
                logger.info("%.3f remove the dead %s", now(), name)
                await sim.run(self.anchor, ring.remove(name))
            else:
                # A member needs no seeds if the others dial it in time. Their dials to a machine without power hang.
                is_dialled = name in ring and name in self._refusing
                has_seeds = self._rng.random() < 0.5 or not is_dialled
                logger.info("%.3f restart %s, with seeds: %s", now(), name, has_seeds)
                await self._start(name, has_seeds=has_seeds)
