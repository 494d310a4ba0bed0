"""Jobs that workers of several releases begin and finish. As a program, it runs them on the database in its argument."""

import asyncio
import sys
from contextlib import suppress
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


@job
async def unrelated() -> None:
    pass


@job
async def add_labels() -> None:
    current_job().node.jobs.work(label)


@job
async def await_job(job_id: str) -> None:
    print(await current_job().node.jobs.handle(job_id).result(), flush=True)


@job(retries=0)
async def plain(path: str) -> str:
    run = current_job()
    receipt = await run.step("charge", charge, path, run.id)
    await run.call("label", label)
    await run.sleep("pause", 0.05)
    return receipt


@job(retries=0)
async def careful(path: str) -> str:
    with suppress(DeclinedError):
        await current_job().step("charge", charge, path, "declined")
    return await plain(path)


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


async def main(url):
    async with Node("shop", database=url) as node:
        node.jobs.work(plain, careful, racing, add_labels, await_job)
        print("ready", flush=True)
        await node.run_until_signal()


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1]))
