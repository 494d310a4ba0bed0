"""Simulated hosts for scheduler agents, without real processes, and a Portal connection that can be cut."""

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any, Self

from clusterkit.portal.items import PortalItem
from clusterkit.portal.keys import Changes, PortalKeys
from clusterkit.portal.scheduler.agent import Agent
from clusterkit.portal.scheduler.processes import Running, WorkerProcesses
from clusterkit.portal.scheduler.tasks import Task
from clusterkit.runtime import now
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Synced

TASKS = {"work": Task(("work",), stop_timeout=2.0), "job": Task(("job",), restart="never", stop_timeout=2.0)}


class Way:
    """The path from one program to the Portal. Requests and replies take time, and are lost while it is cut."""

    def __init__(self, keys: PortalKeys, rng: Random) -> None:
        self._keys = keys
        self._rng = rng
        self.is_cut = self.hangs = False
        self.delays: dict[str, float] = {}  # further seconds for a write, by key
        self._broken = asyncio.Event()

    def cut(self) -> None:
        self.is_cut = True
        self._broken.set()
        self._broken = asyncio.Event()

    def heal(self) -> None:
        self.is_cut = False

    async def _travel(self) -> None:
        await asyncio.sleep(self._rng.uniform(0.0, 0.05))
        if self.is_cut:
            await asyncio.sleep(30.0 if self.hangs else self._rng.choice([0.0, 30.0]))  # refused at once, or no answer
            raise ConnectionError("cut")

    async def get(self, key: str) -> PortalItem | None:
        await self._travel()
        item = await self._keys.get(key)
        await self._travel()
        return item

    async def set(self, key: str, value: str, *, ttl: float | None = None, version: str | None = None) -> str:
        await self._travel()
        if key in self.delays:
            await asyncio.sleep(self.delays[key])
        written = await self._keys.set(key, value, ttl=ttl, version=version)
        await self._travel()
        return written

    async def delete(self, key: str, *, version: str | None = None) -> None:
        await self._travel()
        await self._keys.delete(key, version=version)
        await self._travel()

    def watch(self, prefix: str = "") -> Changes:
        return _Watch(self, self._keys.watch(prefix))

    async def follow(self, changes: Changes) -> KeyPut | KeyDeleted | Synced:
        """Take the next change; a cut ends the watch."""
        change, broken = asyncio.ensure_future(anext(changes)), asyncio.ensure_future(self._broken.wait())
        try:
            await asyncio.wait({change, broken}, return_when=asyncio.FIRST_COMPLETED)
            if not change.done():
                raise ConnectionError("cut")
            return change.result()
        finally:
            for each in (change, broken):
                each.cancel()
            await asyncio.wait({change, broken})


class _Watch:
    def __init__(self, way: Way, changes: Changes) -> None:
        self._way = way
        self._changes = changes

    async def __aenter__(self) -> Self:
        await self._way._travel()
        await self._changes.__aenter__()
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._changes.__aexit__()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyPut | KeyDeleted | Synced:
        change = await self._way.follow(self._changes)
        await self._way._travel()
        return change


class Machine:
    """What is left of a host when its agent dies: processes, and the guard that kills them."""

    def __init__(self, name: str, world: "World") -> None:
        self.name = name
        self.world = world
        self.running: dict[str, Running] = {}
        self.ended: dict[str, int | None] = {}
        self.last_agent = ""
        self.is_full = False
        self._guard: asyncio.TimerHandle | None = None

    def guard(self, end: float) -> None:
        if self._guard is not None:
            self._guard.cancel()
        self._guard = asyncio.get_running_loop().call_at(end, self.kill_all)

    def kill_all(self) -> None:
        for name in list(self.running):
            self.end(name, -9)

    def end(self, name: str, code: int | None) -> None:
        if self.running.pop(name, None):
            self.ended[name] = code

    async def fill(self, duration: float) -> None:
        """Have a full disk for some seconds, in which a worker ends."""
        self.is_full = True
        for name in list(self.running)[:1]:
            self.end(name, 1)
        await asyncio.sleep(duration)
        self.is_full = False

    def close(self) -> None:
        if self._guard is not None:
            self._guard.cancel()


class SimulatedProcesses(WorkerProcesses):
    """The processes of one agent on a `Machine`."""

    def __init__(self, machine: Machine) -> None:
        super().__init__(Path("nowhere"))
        self.machine = machine

    def open(self) -> None:
        self.running = self.machine.running
        self.machine.ended.clear()
        self.agent = self.machine.last_agent

    def close(self) -> None:
        pass

    def extend(self, agent: str, end: float) -> None:
        self.agent = self.machine.last_agent = agent
        self.machine.guard(end)

    def start(
        self, tasks: Mapping[str, tuple[str, Task]], variables: Mapping[str, str], since: float
    ) -> dict[str, str]:
        if self.machine.is_full:
            self.failure = "the disk is full"
            return dict.fromkeys(tasks, self.failure)
        for name, (task, _) in tasks.items():
            elsewhere = [each.name for each in self.machine.world.machines.values() if name in each.running]
            self.machine.world.mistakes += [
                f"{now():.2f}: {name} starts on {self.machine.name}, runs on {elsewhere}"
            ] * bool(elsewhere)
            self.machine.world.starts.append(name)
            self.running[name] = Running(task, 1, "", since)
            if self.machine.world.has_outage:
                asyncio.get_running_loop().call_later(0.1, self.machine.end, name, 1)
        return {}

    def signal(self, name: str, number: int) -> None:
        if number != 9 and self.machine.world.ignores_sigterm:
            return
        rng = self.machine.world.rng
        if number == 9 or rng.random() < 0.8:
            asyncio.get_running_loop().call_later(rng.uniform(0.0, 0.1), self.machine.end, name, -number)

    def take_ended(self) -> dict[str, int | None]:
        ended = dict(self.machine.ended)
        self.machine.ended.clear()
        return ended

    def measure(self) -> tuple[dict[str, dict[str, Any]], dict[str, Any]]:
        self.failure = self.failure if self.machine.is_full else ""
        return {}, {}


class World:
    """Three hosts with agents that die, return and are cut off."""

    def __init__(self, keys: PortalKeys, rng: Random, tasks: Mapping[str, Task] = TASKS) -> None:
        self.keys = keys
        self.tasks = tasks
        self.has_outage = False  # whether each new process fails, as if its database were down
        self.ignores_sigterm = False
        self.rng = rng
        self.machines = {name: Machine(name, self) for name in ("one", "two", "three")}
        self.agents: dict[str, Agent] = {}
        self.ways: dict[str, Way] = {}
        self.mistakes: list[str] = []
        self.starts: list[str] = []

    async def start(self, name: str) -> None:
        self.ways[name] = Way(self.keys, self.rng)
        agent = Agent(name, self.tasks, self.ways[name], "nowhere", processes=SimulatedProcesses(self.machines[name]))
        self.agents[name] = await agent.__aenter__()

    async def kill(self, name: str) -> None:
        """End an agent as SIGKILL does: its processes and the guard stay."""
        await self.agents.pop(name)._tasks.aclose()

    async def aclose(self) -> None:
        for name in list(self.agents):
            with suppress(Exception):
                await self.agents.pop(name).__aexit__()
        for machine in self.machines.values():
            machine.close()

    def where(self) -> dict[str, str]:
        """Return the host of each worker."""
        return {name: machine.name for machine in self.machines.values() for name in machine.running}
