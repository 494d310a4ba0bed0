"""Work that blocks the children of a `children_law.Story`. The handlers compute with `Families._compute`.

The rules:

- ``budget``: a backlog of short handlers in one child is answered and saved, and the child does not stay suspect.
- ``transfer``: only a few small calls pass a large request or reply.
- ``pool``: once a call has timed out in a blocked child, the pool's calls go to the idle children.
- ``bystander``: a blocked child delays neither a subscriber nor the keys of a class that it does not hold.
"""

import asyncio
from contextlib import suppress

from clusterkit import CallTimeout, ClusterError, GenServer, Lagged, State, call
from clusterkit.runtime import now

PROMPT = 0.5  # seconds


class Room(GenServer):
    moves: int

    @call(timeout=100)
    async def move(self, seconds: float) -> int:
        self.node.compute(seconds)
        self.moves += 1
        return self.moves


class Model(GenServer):
    @call(timeout=100)
    async def predict(self, seconds: float, data: bytes = b"", reply_size: int = 0) -> bytes:
        if seconds:
            self.node.compute(seconds)
        return bytes(reply_size)


class ConcurrentModel(GenServer):
    @call(timeout=100, concurrent=True)
    async def predict(self, seconds: float) -> bytes:
        self.node.compute(seconds)
        return b""


async def run_on(story, name, work):
    """Return the result of a plain function, which runs on a node."""

    async def run():
        return work(story.sim[name])

    return await story.sim.run(name, run())


async def start_model(story, child, kind=Model):
    async def start(node):
        await node.start(kind(), name="model")
        await node.services.register("model", "models")

    await story.sim.run(child, start(story.sim[child]))


def model_of(story, caller, child, kind=Model):
    return story.sim[caller].ref(kind, "model", on=story.sim[child].id)


async def many_short_handlers(story):
    chance, sim = story.chance, story.sim
    child, caller = chance.choice(story.children), chance.choice(story.parents)
    seconds = chance.choice([0.01, 0.04, 0.2])
    kind = chance.choice([Room, Room, Model, ConcurrentModel])
    if kind is Room:
        await run_on(story, child, lambda node: node.actors(Room))
        rooms = await run_on(story, caller, lambda node: node.actors(Room, hold=False))
    else:
        await start_model(story, child, kind)
    await sim.settle(strict=True)

    async def send(number):
        if kind is Room:
            await asyncio.sleep(number * seconds / 8)
            return await rooms[str(number)].move(seconds)
        return await model_of(story, caller, child, kind).call(kind.predict, seconds)

    async def send_all():
        return await asyncio.gather(*map(send, range(min(400, int(16 / seconds)))), return_exceptions=True)

    sending = story.tasks.create_task(sim.run(caller, send_all()))
    alive_at = now()
    while not sending.done():
        if sim[caller].ring.member(child).state is State.ALIVE:
            alive_at = now()
        story.expect("budget", now() < alive_at + 3, f"{child} stayed suspect")
        await asyncio.sleep(0.1)
    errors = [outcome for outcome in sending.result() if isinstance(outcome, Exception)]
    story.expect("budget", not errors, f"{len(errors)} calls failed: {errors[:1]}")


async def a_large_transfer(story):
    chance, sim = story.chance, story.sim
    child = chance.choice(story.children)
    small_caller, large_caller = chance.choices(story.parents, k=2)
    await start_model(story, child)
    seconds, passed = chance.choice([0.05, 0.3, 2.0]), 0

    async def keep_asking():
        nonlocal passed
        while True:
            await model_of(story, small_caller, child).call(Model.predict, seconds)
            passed += 1

    async def ask_once(arguments):
        await model_of(story, large_caller, child).call(Model.predict, seconds, *arguments)

    asking = story.tasks.create_task(sim.run(small_caller, keep_asking()))
    await asyncio.sleep(1)
    passed = 0
    await sim.run(large_caller, ask_once(chance.choice([(bytes(24 << 20), 0), (b"", 24 << 20)])))
    asking.cancel()
    story.expect("transfer", passed <= 8, f"{passed} small calls passed a large one")
    await asyncio.sleep(1)


async def a_blocked_child_behind_a_pool(story):
    chance, sim = story.chance, story.sim
    caller = chance.choice(story.parents)
    if len(story.children) < 2:
        return
    for child in story.children[:4]:
        await start_model(story, child)
    await sim.settle(strict=True)

    async def use(pool):
        with suppress(CallTimeout):
            await pool.with_(timeout=chance.choice([0.2, 5])).call(Model.predict, 40)
        for _ in range(25):
            began = now()
            with suppress(ClusterError):
                await pool.with_(timeout=5).call(Model.predict, 0)
            story.expect("pool", now() - began < PROMPT, f"a call waited for {now() - began:.1f} s")
            await asyncio.sleep(1)

    await sim.run(caller, use(sim[caller].services.pool(Model, "models")))
    await asyncio.sleep(20)


async def bystanders(story):
    chance, sim = story.chance, story.sim
    child, parent = chance.choice(story.children), chance.choice(story.parents)
    sim.pause(child)
    await asyncio.sleep(chance.choice([0, 3, 30]))

    async def visit(node):
        began, chat = now(), node.topic("chat", history=1)
        await chat.publish("hello")
        async with chat.subscribe() as messages:
            story.expect("bystander", not isinstance(await anext(messages), Lagged), "a subscriber got a Lagged")
        story.expect("bystander", now() - began < PROMPT, f"a chat took {now() - began:.1f} s")

        began = now()
        await node.actors(Visit)["first"].count()
        story.expect("bystander", now() - began < PROMPT, f"the first key of a class took {now() - began:.1f} s")

    await sim.run(parent, visit(sim[parent]))
    sim.resume(child)


class Visit(GenServer):
    visits: int

    @call
    async def count(self) -> None:
        self.visits += 1


WORK = {
    "many short handlers": many_short_handlers,
    "a large transfer": a_large_transfer,
    "a blocked child behind a pool": a_blocked_child_behind_a_pool,
    "bystanders": bystanders,
}
