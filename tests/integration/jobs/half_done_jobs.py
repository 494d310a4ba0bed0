"""Jobs that an earlier release has begun. As a program, it begins two on a database, and stops when they wait."""

import asyncio
import sys
from pathlib import Path

from clusterkit import Node, current_job, job


class DeclinedError(Exception):
    pass


def charge(path: str, text: str) -> str:
    with Path(path).open("a") as file:
        print(text, file=file)
    if text == "declined":
        raise DeclinedError(text)
    return text


@job
async def label() -> None:
    pass


@job(retries=0)
async def plain(path: str) -> str:
    run = current_job()
    receipt = await run.step("charge", charge, path, run.id)
    await run.call("label", label)
    await run.sleep("pause", 0.05)
    return receipt


@job(retries=0)
async def racing(_path: str) -> str:
    run = current_job()
    limit, child = asyncio.create_task(run.sleep("limit", 3600)), asyncio.create_task(run.call("label", label))
    await asyncio.wait([limit, child], return_when=asyncio.FIRST_COMPLETED)
    is_in_time = await run.step("in time", bool, child.done())
    limit.cancel()
    await run.sleep("pause", 0.05)
    return "in time" if is_in_time and child.done() else "late"


@job(retries=0)
async def everything() -> list[object]:
    run, seen = current_job(), []

    async def branch(name, seconds):
        seen.append(await run.step(name, asyncio.sleep, seconds, name))

    try:
        await run.step("charge", charge, "notes", "declined")
    except DeclinedError as error:
        seen.append(str(error))
    try:
        await asyncio.wait_for(run.step("slow", asyncio.sleep, 60), 0.2)
    except TimeoutError:
        seen.append("cancelled")
    try:
        await run.wait("never", timeout=0)
    except TimeoutError:
        seen.append("late")
    await asyncio.gather(branch("first", 0.3), branch("second", 0))
    return [*seen, await run.wait("approval", int), await run.wait("extra", int), await run.wait("approval", int)]


async def main(url, notes):
    async with Node("shop", database=url) as node:
        node.jobs.work(plain, racing)  # but not their child
        for function, job_id in ((plain, "plain"), (racing, "racing")):
            handle = await node.jobs.enqueue(function, notes, id=job_id)
            while "its children" not in ((await handle.info()).waiting_for or ""):
                await asyncio.sleep(0.05)


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
