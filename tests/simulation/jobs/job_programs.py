"""Random job functions, and a plain model of one straight run of them.

A program is a tree of tuples, which `execute` interprets with a ``run``: the real one, or `StraightRun`. It returns
everything that it has seen. Races have one short and one long side, so their winner does not depend on small delays.
"""

import asyncio
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from itertools import count

from clusterkit import JobFailed, RetryJob, job
from clusterkit.runtime import now, rng

LONG = 30.0  # seconds
LONGEST_STEP = 1.5


class DeclinedError(Exception):
    def __init__(self, label):
        super().__init__(f"{label} was declined")
        self.label = label


def generate(chance):
    """Return a program."""
    names = (f"n{number}" for number in count())

    def short():
        return chance.choice([0.0, 0.1, 0.6, LONGEST_STEP]) * chance.uniform(0.8, 1.0)

    def step(failures=0.2):
        return "step", next(names), short(), chance.random() < failures

    def wait(seconds):
        return chance.choice(["sleep", "call", "ask"]), next(names), seconds, None

    def leaf():
        name, is_late = next(names), chance.random() < 0.4
        seconds, timeout = (LONG, 2.0) if is_late else (short(), LONG)
        return chance.choice(
            [
                step(),
                step(),
                wait(short()),
                ("again", name, short(), chance.randint(0, 3)),
                ("cut", name),
                ("failing child", name),
                ("map", name, [short() for _ in range(chance.randint(0, 3))]),
                (chance.choice(["call", "ask"]), name, seconds, timeout),
                ("values", name, chance.randint(2, 3)),
            ]
        )

    def race():
        sides = [[wait(short()), step(0.0)], [wait(LONG), step(0.0)]]
        return "race", sides if chance.random() < 0.5 else sides[::-1]

    def statement(depth):
        kind = chance.choice(["leaf", "leaf", "leaf", "race", "try", "loop", "if", "branches"] if depth else ["leaf"])
        if kind in ("leaf", "race"):
            return leaf() if kind == "leaf" else race()
        if kind == "branches":
            branches = [block(depth - 1) for _ in range(chance.randint(2, 3))]
            return chance.choice(["gather", "TaskGroup"]), next(names), branches
        return (kind, block(depth - 1)) if kind == "loop" else (kind, block(depth - 1), block(depth - 1))

    def block(depth):
        return [statement(depth) for _ in range(chance.randint(1, 2))]

    return [("try", block(2), block(0)) for _ in range(3)] + [wait(0.1)]


def generate_unsteady(chance, kind):
    """Return a program without branches, in which a later run finds the arguments of a step changed in some way."""
    first, last = (("step", name, chance.uniform(0, LONGEST_STEP), False) for name in ("first", "last"))
    return [first, (kind, "unsteady", chance.choice(["sleep", "retry"])), ("sleep", "pause", 0.1, None), last]


UNSTEADY = ["query", "children of a query", "lost change", "returned change", "clock", "other order"]
MAY_FAIL = {"query", "children of a query", "lost change"}
"""The kinds for which no later run can do what a straight run does. For "clock", it can with an operator's help."""


class World:
    """What the steps and children of some jobs do. ``send(job, name, value, id)`` reaches a job."""

    def __init__(self, send):
        self.effects = Counter()
        self.times = defaultdict(list)  # when each effect began
        self.tasks = []
        self.retried = set()
        self._send = send

    def note(self, job_id, label):
        self.effects[job_id, label] += 1
        self.times[job_id, label].append(now())

    def send_later(self, job_id, name, values, seconds):
        async def send():
            await asyncio.sleep(seconds)
            for value in values:
                await self._send(job_id, name, value, value)

        self.tasks.append(self.spawn(send()))

    spawn = staticmethod(asyncio.ensure_future)


WORLD = []  # the current one


async def act(job_id: str, label: str, seconds: float, fails: bool) -> str:
    WORLD[0].note(job_id, label)
    await asyncio.sleep(seconds)
    if fails:
        raise DeclinedError(label)
    return label


@job(retries=0)
async def child(task: tuple[str, str, float, bool]) -> str:
    return await act(*task)


async def ask(job_id: str, name: str, values: list[str], seconds: float) -> None:
    WORLD[0].note(job_id, name)
    WORLD[0].send_later(job_id, name, values, seconds)


async def same(order: list[int]) -> list[int]:
    return order


async def execute(run, block, path=""):
    seen = []
    for kind, *parts in block:
        if kind in LEAVES:
            seen.append(await LEAVES[kind](run, parts[0], path + parts[0], *parts[1:]))
        elif kind == "try":
            seen.append(await attempt(run, parts[0], path) or [])
            seen.append(await attempt(run, parts[1], path) if "failed" in seen[-1] else None)
        elif kind == "loop":
            seen += [await execute(run, parts[0], f"{path}{turn}.") for turn in range(2)]
        elif kind == "if":
            seen.append(await execute(run, parts[len(repr(seen)) % 2], path))
        else:
            seen.append(await (race(run, *parts, path) if kind == "race" else branch(run, kind, *parts, path)))
    return seen


async def attempt(run, block, path):
    try:
        return await execute(run, block, path)
    except DeclinedError as error:
        return ["failed", error.label, str(error)]
    except JobFailed as error:
        return ["failed", error.error]
    except TimeoutError:
        return ["failed", "late"]


async def race(run, sides, path):
    tasks = [asyncio.create_task(execute(run, side, path)) for side in sides]
    await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    return [task.result() if task.done() else task.cancel() for task in tasks]


async def branch(run, kind, name, blocks, path):
    """The order in which the branches end depends on delays, but every run must see the one that was stored."""
    order = []

    async def one(index):
        seen = await attempt(run, blocks[index], path)
        order.append(index)
        return seen

    if kind == "gather":
        seen = await asyncio.gather(*map(one, range(len(blocks))))
    else:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(one(index)) for index in range(len(blocks))]
        seen = [task.result() for task in tasks]
    return [*seen, await run.step(name, same, order) == order]


async def _again(run, name, label, seconds, failures):
    for number in range(3):
        try:
            return await run.step(name, act, run.id, f"{label}/{number}", seconds, number < failures)
        except DeclinedError:
            continue
    return "given up"


async def _cut(run, name, label):
    async with asyncio.timeout(1.0):
        await run.step(name, act, run.id, label, LONG, False)


async def _ask(run, name, label, seconds, timeout):
    await run.step(f"ask {name}", ask, run.id, label, ["yes"], seconds)
    return await run.wait(label, str, timeout=timeout)


async def _values(run, name, label, number):
    await run.step(f"ask {name}", ask, run.id, label, [f"value {index}" for index in range(number)], 0.3)
    return [[await run.wait(label, str), await run.sleep(name, 0.2)] for _ in range(number)]


async def _interrupt(run, label, how):
    if how == "sleep":
        await run.sleep(f"pause {label}", 0.2)
    elif not isinstance(run, StraightRun) and (run.id, label) not in WORLD[0].retried:
        WORLD[0].retried.add((run.id, label))
        raise RetryJob(0.2)


async def _query(run, name, label, how, *, as_children=False):
    """Loop over what is still to do, and ignore all errors."""
    for item in [item for item in (f"{label}/{n}" for n in range(3)) if not WORLD[0].effects[run.id, item]]:
        with suppress(Exception):
            task = run.id, item, 0.1, False
            await (run.call(name, child, task) if as_children else run.step(name, act, *task))
        await _interrupt(run, item, how)


async def discount(job_id: str, label: str, order: dict[str, int], is_returned: bool) -> dict[str, int] | None:
    order["total"] -= 10
    await act(job_id, label, 0.1, False)
    return order if is_returned else None


async def _change(run, name, label, how, *, is_returned):
    order = {"total": 100}
    with suppress(Exception):
        await run.step(name, discount, run.id, label, order, is_returned)
    await _interrupt(run, label, how)
    return await run.step("charge", act, run.id, f"charge {order['total']}", 0.1, False)


async def act_with(job_id: str, label: str, _argument: object) -> str:
    return await act(job_id, label, 0.1, False)


async def _with_argument(run, name, label, how, argument):
    result = await run.step(name, act_with, run.id, label, argument)
    await _interrupt(run, label, how)
    return result


def _in_another_order():
    """Return equal data whose dict and set have another order in each run, and an object that is not data."""
    keys = rng(f"order at {now()}").sample(range(0, 64, 8), 8)
    return [dict.fromkeys(keys), set(keys), object()]


LEAVES = {
    "query": _query,
    "children of a query": partial(_query, as_children=True),
    "lost change": partial(_change, is_returned=False),
    "returned change": partial(_change, is_returned=True),
    "clock": lambda *parts: _with_argument(*parts, now()),
    "other order": lambda *parts: _with_argument(*parts, _in_another_order()),
    "step": lambda run, name, label, seconds, fails: run.step(name, act, run.id, label, seconds, fails),
    "sleep": lambda run, name, _label, seconds, _timeout: run.sleep(name, seconds),
    "call": lambda run, name, label, seconds, timeout: (run.with_(timeout=timeout) if timeout else run).call(
        name, child, (run.id, label, seconds, False)
    ),
    "failing child": lambda run, name, label: run.call(name, child, (run.id, label, 0.1, True)),
    "map": lambda run, name, label, items: run.map(
        name, child, [(run.id, f"{label}/{index}", seconds, False) for index, seconds in enumerate(items)]
    ),
    "again": _again,
    "cut": _cut,
    "ask": _ask,
    "values": _values,
}


class StraightRun:
    """The model: nothing is stored, and the function simply awaits."""

    def __init__(self, job_id, inboxes, timeout=None):
        self.id, self._inboxes, self._timeout = job_id, inboxes, timeout

    def with_(self, *, timeout):
        return StraightRun(self.id, self._inboxes, timeout)

    async def step(self, _name, function, *args):
        return await function(*args)

    async def sleep(self, _name, seconds):
        await asyncio.sleep(seconds)

    async def call(self, _name, function, *args):
        try:
            return await asyncio.wait_for(function(*args), self._timeout)
        except DeclinedError as error:
            raise JobFailed("", error=f"DeclinedError: {error}") from None

    async def map(self, _name, function, items):
        return await asyncio.gather(*map(function, items))

    async def wait(self, name, _kind, timeout=None):
        return await asyncio.wait_for(self._inboxes[self.id, name].get(), timeout)


async def run_straight(programs):
    """Return the result of each program by its id, and the effects of all."""
    inboxes = defaultdict(asyncio.Queue)
    WORLD[:] = [world := World(lambda job_id, name, value, _id: inboxes[job_id, name].put(value))]
    results = await asyncio.gather(*(execute(StraightRun(key, inboxes), block) for key, block in programs.items()))
    await asyncio.gather(*world.tasks)
    return dict(zip(programs, results, strict=True)), world.effects
