"""How do I run jobs on several processes, see their progress, and have them finished when a process dies?

    python -m examples.jobs.run

This starts three workers and six jobs, and kills one worker in the middle. The bars need the extra [cli].
"""

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress

from rich.progress import BarColumn, MofNCompleteColumn, Progress

from clusterkit import CallTimeout, Node, NodeDown, NoQuorum, NotSaved
from examples.jobs.job import Job

GROUP = f"jobs{os.getpid()}"
NAMES = ["backup", "invoices", "thumbnails", "index", "newsletter", "report"]
STEPS = 40


@asynccontextmanager
async def worker() -> AsyncIterator[tuple[str, asyncio.subprocess.Process]]:
    command = sys.executable, "-m", "examples.jobs.job", GROUP
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    try:
        assert process.stdout is not None
        yield (await process.stdout.readline()).decode().strip(), process
    finally:
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()


async def show(name: str, job: Job, bars: Progress) -> None:
    bar = bars.add_task(name, total=STEPS, workers="")
    while not bars.tasks[bar].finished:
        with suppress(NodeDown, CallTimeout, NoQuorum, NotSaved):  # its worker has just died: ask again
            await job.submit(STEPS)
            progress = await job.progress()
            bars.update(bar, completed=progress.done, workers=", then ".join(progress.workers))
        await asyncio.sleep(0.05)


async def main() -> None:
    async with AsyncExitStack() as stack:
        node = await stack.enter_async_context(Node(GROUP))
        stack.push_async_callback(node.aclose, leave=False)  # no worker is left to hand anything to
        workers = dict([await stack.enter_async_context(worker()) for _ in range(3)])
        jobs = node.actors(Job, hold=False)
        with Progress("{task.description}", BarColumn(20), MofNCompleteColumn(), "{task.fields[workers]}") as bars:
            async with asyncio.TaskGroup() as group:
                for name in NAMES:
                    group.create_task(show(name, jobs[name], bars))
                while not bars.tasks or bars.tasks[0].completed < STEPS // 4:  # noqa: ASYNC110 - a bar has no event
                    await asyncio.sleep(0.05)
                if (victim := jobs.owner(NAMES[0])) is not None:
                    workers[victim.name].kill()
                    bars.print(f"kill -9 {victim.name}", highlight=False)


if __name__ == "__main__":
    asyncio.run(main())
