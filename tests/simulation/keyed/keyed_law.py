"""Generates and runs the programs of `tests.simulation.keyed.test_keyed_law`."""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from random import Random
from typing import Any, NamedTuple

from clusterkit import CallError, ClusterError, GenServer, alarm, call
from clusterkit.testing import SimCluster, simulate
from tests.support.carts import actor_ring
from tests.support.state_values import Field, actor_class, describe, generate_fields

KEY = "ada"
SCENES = 5


class Change(NamedTuple):
    """A new value for a generated field, and the name under which the journal records it."""

    name: str
    field: int
    seed: int


def handlers_for(fields: list[Field], outside: Counter[str]) -> type[GenServer]:  # noqa: C901 - one class
    """Return the handlers of the generated class. ``outside`` counts the effects that no restart undoes."""

    class Handlers(GenServer):
        journal: list[str]
        plan: list[Any]

        def apply(self, change: Change) -> None:
            field = fields[change.field]
            setattr(self, field.name, field.value(Random(change.seed)))
            self.journal.append(change.name)

        @call
        async def observe(self) -> dict[str, str]:
            values = {field.name: describe(getattr(self, field.name)) for field in fields}
            return values | {"journal": str(sorted(self.journal)), "alarms": str(list(self.list_alarms()))}

        @call
        async def assign(self, change: Change) -> None:
            if change.name not in self.journal:
                self.apply(change)

        @call
        async def in_two_parts(self, name: str) -> None:
            if f"{name} ends" not in self.journal:
                self.journal.append(f"{name} begins")
                await asyncio.sleep(3)
                self.journal.append(f"{name} ends")

        @call
        async def charge(self, change: Change) -> None:
            if change.name not in self.journal:
                self.apply(change)
                await self.save_state()
                outside[change.name] += 1
                await asyncio.sleep(2)

        @call
        async def start_task(self, change: Change, lasts: float, is_nested: bool, sets_alarm: bool) -> None:
            async def work() -> None:
                await asyncio.sleep(0.1)
                self.apply(change)
                if sets_alarm:
                    self.set_alarm(self.remind, delay=0.5)
                await asyncio.sleep(lasts)

            async def nested() -> None:
                await asyncio.gather(work())

            self.create_task(nested() if is_nested else work())

        @alarm
        async def remind(self) -> None:
            self.journal.append("reminded")

        @call
        async def start_alarm(self, change: Change, failures: int, is_nested: bool, is_late: bool) -> None:
            self.plan = [*change, failures, is_nested, is_late]
            self.set_alarm(self.bill, delay=0.1)

        @alarm
        async def bill(self) -> None:
            *change, failures, is_nested, is_late = self.plan

            async def work() -> None:
                await asyncio.sleep(0.6 * is_late)
                self.apply(Change(*change))
                await asyncio.sleep(1.2 - 0.6 * is_late)

            await (asyncio.gather(work()) if is_nested else work())
            if outside[change[0]] < failures:
                outside[change[0]] += 1
                raise OSError("the mail server does not answer")

        @call
        async def start_ticking(self, name: str) -> None:
            self.plan = [name]
            self.set_alarm(self.tick, every=0.7)

        @alarm
        async def tick(self) -> None:
            self.journal += self.plan
            if self.journal.count(self.plan[0]) == 3:
                self.cancel_alarm(self.tick)

        @call(concurrent=True)
        async def read_beside(self) -> int:
            return len(self.journal)

        @call(concurrent=True)
        async def write_beside(self, name: str, after: float = 0.0) -> None:
            await asyncio.sleep(after)
            if name not in self.journal:
                self.journal.append(name)

        @call
        async def write_deferred(self, name: str, after: float) -> None:
            return self.defer(self.caller, self.write_beside(name, after))

    return Handlers


class Scene(NamedTuple):
    """A part of a program, and the seconds after its start between which its actor may be moved or killed."""

    play: Callable[[Any], Awaitable[object]]
    move_from: float
    kill_from: float
    until: float


async def insist(method: Callable[..., Awaitable[Any]], *args: Any, after: float = 0.0) -> Any:
    """Repeat a call until it is answered. The handlers recognise a repetition by the journal."""
    await asyncio.sleep(after)
    for _ in range(100):
        try:
            return await method(*args)
        except ClusterError as error:
            if not isinstance(error, CallError | TimeoutError) or getattr(error, "reason", "") == "invalid":
                raise
        await asyncio.sleep(0.2)
    raise AssertionError(f"{method} is never answered")


def call_scene(rng: Random, change: Change, lag: float) -> Scene:
    if rng.random() < 0.5:
        return Scene(lambda actor: insist(actor.charge, change), 0.1, 0.1, 1.9)
    return Scene(lambda actor: insist(actor.assign, change), 0.0, lag, lag + 0.02)


def task_scene(rng: Random, change: Change, lag: float) -> Scene:
    lasts, is_nested, sets_alarm = rng.choice([0, 3.5]), rng.random() < 0.5, rng.random() < 0.3
    has_handler = bool(lasts) and rng.random() < 0.6

    async def play(actor: Any) -> None:
        await actor.start_task(change, lasts, is_nested, sets_alarm)
        await (insist(actor.in_two_parts, change.name, after=0.15) if has_handler else asyncio.sleep(lasts + 0.2))

    kill_from = 1.15 if lasts else 0.15 + lag
    return Scene(play, 0.15, kill_from, kill_from + (1.5 if lasts else 0.1))


def alarm_scene(rng: Random, change: Change, lag: float, failures: Sequence[int] = (0, 1, 1, 2)) -> Scene:
    plan = rng.choice(failures), rng.random() < 0.3, rng.random() < 0.3
    reads = [rng.uniform(0, 1.5) for _ in range(rng.randint(0, 3))]
    writes = [(rng.choice(["write_beside", "write_deferred"]), rng.uniform(0.1, 1.2)) for _ in range(rng.randint(0, 2))]

    async def play(actor: Any) -> None:
        await actor.start_alarm(change, *plan)
        await asyncio.gather(
            *(insist(actor.read_beside, after=after) for after in reads),
            *(insist(getattr(actor, how), f"{change.name} {after}", after) for how, after in writes),
        )

    return Scene(play, 0.05, 99.0 if lag else 0.05, 3.0)  # with save="after", a write may be answered at any time


def ticking_scene(_: Random, change: Change, lag: float) -> Scene:
    return Scene(lambda actor: actor.start_ticking(change.name), 0.05, 0.05 + lag, 2.5)


class Program(NamedTuple):
    fields: list[Field]
    save: str
    scenes: list[Scene]


def generate_program(rng: Random) -> Program:
    fields = generate_fields(Random(rng.random()), losses=rng.random() < 0.3)
    save, scenes = rng.choice(["before", "before", "after"]), []
    for number in range(SCENES):
        change = Change(f"scene {number}", int(rng.random() * len(fields)), rng.getrandbits(32))
        kind = rng.choice([call_scene, task_scene, task_scene, alarm_scene, alarm_scene, ticking_scene])
        scenes.append(kind(rng, change, 0.6 if save == "after" else 0.0))
    return Program(fields, save, scenes)


async def interrupt(sim: SimCluster, owner: str, scene: Scene, rng: Random) -> None:
    how = rng.choice(["kill", "kill", "move", "nothing"])
    if how == "kill" and scene.kill_from < scene.until:
        await asyncio.sleep(rng.uniform(scene.kill_from, scene.until))
        sim.crash(owner, reset=True)
    elif how != "nothing":
        await asyncio.sleep(rng.uniform(scene.move_from, scene.until))
        await sim.stop(owner)


async def run(program: Program, rng: Random | None) -> list[dict[str, str]]:
    """Return what the caller has seen after each scene. With ``rng``, the actor is interrupted."""
    outside, seen = Counter[str](), []
    cls = actor_class(program.fields, (handlers_for(program.fields, outside),))
    idle_timeout = rng.choice([0.3, 1e6]) if rng else 1e6
    options = {"save": program.save, "idle_timeout": idle_timeout, "alarm_backoff": 0.3}
    async with actor_ring(cls, "abcz" if rng else "a", **options) as sim:
        actors = sim["z" if rng else "a"].actors(cls)
        for scene in program.scenes:
            await actors[KEY].read_beside()
            owner = actors.owner(KEY).name
            await asyncio.gather(scene.play(actors[KEY]), *([interrupt(sim, owner, scene, rng)] if rng else []))
            for _ in range(60):
                await asyncio.sleep(1)
                if not await insist(actors.alarms, KEY):
                    break
            seen.append(await insist(actors[KEY].observe) | {"outside": str(sorted(outside.items()))})
            if owner not in [node.id.name for node in sim.running]:
                await sim.start(owner)
                await sim.settle()
                while not (await sim["z"].store.status()).can_stop:
                    await asyncio.sleep(0.5)
        for node in sim.running:
            sim.crash(node.id.name)
    return seen


def compare_runs(seed: int, log: Callable[[], str]) -> tuple[list[dict[str, str]], list[str]]:
    """Return what the caller has seen in the straight run, and how the interrupted run differs."""
    program = generate_program(rng := Random(seed))
    straight = simulate(partial(run, program, None), seed=seed)
    named = {field.name for field in program.fields if field.may_be_lost and f".{field.name}" in log()}
    interrupted = simulate(partial(run, program, rng), seed=seed)
    return straight, [
        f"after scene {number}, {name} is {after[name]} instead of {before[name]}"
        for number, (before, after) in enumerate(zip(straight, interrupted, strict=True))
        for name in before.keys() - named
        if before[name] != after[name]
    ]
