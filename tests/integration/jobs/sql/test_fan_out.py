"""A job with many children completes although all workers are killed, again and again."""

import asyncio
import signal
import sys
from asyncio.subprocess import PIPE
from collections import Counter
from contextlib import asynccontextmanager

import pytest

from tests.support.marks import long

WORKER = """
import asyncio, json, os, sys
from clusterkit import Node, NoQuorum, current_job, job

def say(*words):
    os.write(1, (" ".join(map(str, words)) + "\\n").encode())

@job(retries=10)
async def square(number: int) -> int:
    say("child", number)
    return number * number

@job(retries=10)
async def total(count: int) -> int:
    run = current_job()
    say("parent")
    await run.step("once", say, "step")
    squares = await run.map("squares", square, range(count))
    assert squares == [number * number for number in range(count)]
    return sum(squares)

async def enqueue(node, count):
    while True:
        try:
            return await node.jobs.enqueue(total, count, id="total")
        except NoQuorum:  # on a busy machine, the elections after a restart of all members can outlast the timeout
            pass

async def main(count, setting, value):
    async with Node("shop", **{setting: value}) as node:
        say("open")
        await asyncio.to_thread(sys.stdin.readline)
        node.jobs.work(total, square, concurrency=50)
        say("result", await (await enqueue(node, int(count))).result())
        await node.run_until_signal()

asyncio.run(main(*sys.argv[1:]))
"""


@asynccontextmanager
async def workers(storage, count):
    """Start workers, yield a queue of the lines that they print, and kill them all at once."""
    lines, processes = asyncio.Queue(), []

    async def read(process):
        async for line in process.stdout:
            lines.put_nowait(line.decode().split())
        lines.put_nowait(["exit"])

    async with asyncio.TaskGroup() as readers:
        try:
            for number in range(3 if storage.kind == "disk" else 2):
                [setting] = storage.settings(number).items()
                command = sys.executable, "-c", WORKER, str(count), *setting
                processes.append(await asyncio.create_subprocess_exec(*command, stdin=PIPE, stdout=PIPE))
                readers.create_task(read(processes[-1]))
            assert [await lines.get() for _ in processes] == [["open"]] * len(processes)
            for process in processes:
                process.stdin.write(b"\n")
            yield lines
        finally:
            for process in processes:
                if process.returncode is None:
                    process.send_signal(signal.SIGKILL)
            await asyncio.gather(*(process.wait() for process in processes))


@pytest.mark.timeout(900)
@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "kind"),
    [
        (600, "disk"),
        (600, "postgresql"),
        long(600, "sqlite"),
        *(long(10_000, kind) for kind in ("disk", "sqlite", "postgresql")),
    ],
)
async def test_a_fan_out_completes_through_the_death_of_all_workers(make_storage, kind, count):
    storage, said, children = make_storage(kind), Counter(), Counter()

    def count_line(line):
        said[line[0]] += 1
        children.update(line[1:] if line[0] == "child" else ())

    for kill_at in (1, count // 2, count, None):  # while children are added, halfway, and before the parent wakes
        async with asyncio.timeout(400), workers(storage, count) as lines:
            while (line := await lines.get())[0] != "result":
                assert line != ["exit"]
                count_line(line)
                if kill_at is not None and len(children) >= kill_at:
                    break
        while not lines.empty():
            count_line(lines.get_nowait())
    assert line == ["result", str(sum(number * number for number in range(count)))]
    assert len(children) == count
    assert children.total() <= count + 900  # only those whose results were not stored yet ran again
    assert said["step"] == 1
    assert said["parent"] <= 5
