"""A job that reports its progress, and a worker that runs it.

python -m examples.jobs.worker GROUP DATABASE        # run.py starts three
"""

import asyncio
import sys

from clusterkit import Node, current_job, job


@job
async def process(steps: int) -> None:
    for step in range(steps):
        await asyncio.sleep(0.05)  # the work of one step
        current_job().progress(step + 1, steps)


async def work(group: str, database: str) -> None:
    async with Node(group, database=database) as node:
        node.jobs.work(process, concurrency=3)
        print(node.id.name, flush=True)
        await node.run_until_signal()


if __name__ == "__main__":
    asyncio.run(work(*sys.argv[1:]))
