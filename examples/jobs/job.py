"""A job is an actor by key. An alarm drives it from step to step, so it goes on wherever its key runs next.

python -m examples.jobs.job GROUP        # a worker; run.py starts three
"""

import asyncio
import sys
from dataclasses import dataclass
from datetime import timedelta

from clusterkit import GenServer, Node, TimerFired, call


@dataclass
class Progress:
    done: int
    steps: int
    workers: list[str]


class Job(GenServer):
    steps: int
    done: int
    workers: list[str]

    @call
    async def submit(self, steps: int) -> None:
        if not self.steps:  # a second submit changes nothing, so a caller may repeat it
            self.steps = steps
            self.remind_at(timedelta(0), "step")

    @call
    async def progress(self) -> Progress:
        return Progress(self.done, self.steps, self.workers)

    async def handle_info(self, info: TimerFired) -> None:
        await asyncio.sleep(0.1)  # the work of one step; it is done again if this worker dies before the save
        self.done += 1
        if self.node.id.name not in self.workers:
            self.workers.append(self.node.id.name)
        if self.done < self.steps:
            self.remind_at(timedelta(0), str(info.tag))


async def work(group: str) -> None:
    async with Node(group) as node:
        node.actors(Job)
        print(node.id.name, flush=True)
        await node.run_until_signal()


if __name__ == "__main__":
    asyncio.run(work(sys.argv[1]))
