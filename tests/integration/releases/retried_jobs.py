"""Generated jobs that work through some items while a service fails now and then, and so depend on their retries.

Such a job is right if it ends, has returned each item's own result, and the service has accepted nothing twice.
"""

import asyncio
import inspect
from collections import Counter, defaultdict
from contextlib import suppress
from itertools import product
from typing import NamedTuple

from clusterkit import JobFailed, current_job, job
from clusterkit.testing import SimCluster

ITEMS = "ada", "bob", "cy", "dee"
CONTROLS = "loop", "group", "first", "summary", "gather", "gather all", "TaskGroup"
WORKS = "step", "lambda", "nested", "child", "two tries", "inside except", "retry after"


class Program(NamedTuple):
    control: str
    """How it goes through the items, and what it raises."""
    work: str
    """What it does for one item."""
    shares_name: bool
    sleeps: bool
    """Whether it waits after each item."""
    failures: dict[str, int]
    """How often the service refuses each request."""

    @property
    def hides_failures(self):
        """Whether it may go past a failure without raising it, so that only an operator can have that tried again."""
        return self.control in ("first", "summary") or (self.control == "gather all" and self.sleeps)


def generate_retried(chance):
    """Return a program for each combination of a control and a work, by its description."""
    programs = []
    for control, work in product(CONTROLS, WORKS):
        is_concurrent = control in ("gather", "gather all", "TaskGroup")
        may_share = not is_concurrent or work in ("step", "lambda", "nested", "child")  # else their order is open
        failures = {request: chance.choice([0, 0, 1, 2]) for item in ITEMS for request in (item, f"{item} receipt")}
        programs.append(Program(control, work, may_share and chance.random() < 0.6, chance.random() < 0.3, failures))
    return {repr(program): program for program in programs}


class Response:
    def __init__(self):
        self.status_code, self.headers = 429, {"Retry-After": "2"}


class RefusedError(Exception):
    def __init__(self, request):
        super().__init__(request)
        self.response = Response()


PROGRAMS = {}
ASKED, ACCEPTED = defaultdict(Counter), defaultdict(Counter)  # by program and request


async def serve(key: str, request: str) -> str:
    ASKED[key][request] += 1
    await asyncio.sleep(0.01)
    if ASKED[key][request] <= PROGRAMS[key].failures[request]:
        raise RefusedError(request)
    ACCEPTED[key][request] += 1
    return request


@job(retries=0)
async def child(key: str, request: str) -> str:
    return await serve(key, request)


async def nested(key: str, item: str) -> str:
    return await current_job().step("inner", serve, key, item)


async def do_work(key, item):
    run, program = current_job(), PROGRAMS[key]
    name = "send" if program.shares_name else f"send {item}"
    if program.work == "lambda":
        return await run.step(name, lambda: serve(key, item))
    if program.work == "child":
        return await run.call(name, child, key, item)
    if program.work in ("step", "nested"):
        return await run.step(name, serve if program.work == "step" else nested, key, item)
    try:
        return await run.step(name, serve, key, item)
    except RefusedError as error:
        if program.work == "retry after":
            await run.sleep(f"back off {item}", int(error.response.headers["Retry-After"]))
        if program.work == "inside except":
            result = await run.step(name, serve, key, item)
            await run.step(f"receipt {item}", serve, key, f"{item} receipt")
            return result
    return await run.step(name, serve, key, item)


async def outcome_of(key, item):
    """Return the result or the exception of one item."""
    try:
        outcome = await do_work(key, item)
    except (RefusedError, JobFailed) as error:
        outcome = error
    if PROGRAMS[key].sleeps:
        await current_job().sleep(f"pause {item}", 1)
    return outcome


async def result_of(key, item):
    if isinstance(outcome := await outcome_of(key, item), Exception):
        raise outcome
    return outcome


@job(retries=3, backoff=0.1, max_backoff=0.1)
async def retried(key: str) -> list[str]:
    control = PROGRAMS[key].control
    if control == "loop":
        return [await result_of(key, item) for item in ITEMS]
    if control == "gather":
        return await asyncio.gather(*(result_of(key, item) for item in ITEMS))
    if control == "TaskGroup":
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(result_of(key, item)) for item in ITEMS]
        return [task.result() for task in tasks]
    if control == "gather all":
        outcomes = await asyncio.gather(*(outcome_of(key, item) for item in ITEMS))
    else:
        outcomes = [await outcome_of(key, item) for item in ITEMS]
    if errors := [outcome for outcome in outcomes if isinstance(outcome, Exception)]:
        summary = RuntimeError(f"{len(errors)} items have failed")
        raise {"first": errors[0], "summary": summary}.get(control, ExceptionGroup("some items", errors))
    return outcomes


@job(retries=8, backoff=0.1, max_backoff=0.1)
async def patient(key: str) -> list[str]:
    """For the programs that wait. Release 0.3.0 gave each failed step a free try after every wait."""
    return await retried(key)


async def verdict_of(jobs, key):
    """Run a program. If it fails, retry it by hand, and in the end with the option to forget failures."""
    program = PROGRAMS[key]
    handle = await jobs.enqueue(patient if program.sleeps or program.work == "retry after" else retried, key)
    options = {"forget_failures": True} if "forget_failures" in inspect.signature(handle.retry).parameters else {}
    for help_needed in ("none", "retry", "option"):
        for _ in range(1 if help_needed == "none" else 8):
            asked = ASKED[key].total()
            if help_needed != "none":
                await handle.retry(**options if help_needed == "option" else {})
            with suppress(JobFailed):
                result = await handle.result(300)
                problems = [f"{request} was accepted twice" for request, count in ACCEPTED[key].items() if count > 1]
                return {"problems": problems + [f"it returned {result}"] * (result != [*ITEMS]), "help": help_needed}
            if ASKED[key].total() == asked:
                break
    return {"problems": [f"it never ends: {(await handle.info()).error}"]}


async def verdicts_of(programs):
    PROGRAMS.update(programs)
    ASKED.clear()
    ACCEPTED.clear()
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(retried, patient, child, concurrency=500)
        verdicts = await asyncio.gather(*(verdict_of(sim["a"].jobs, key) for key in programs))
    for verdict, program in zip(verdicts, programs.values(), strict=True):
        verdict["may_need_help"] = program.hides_failures
    return dict(zip(programs, verdicts, strict=True))
