"""Reports in child processes. The alarm of the key "huge" kills its process."""

import asyncio
import os
import signal
from pathlib import Path

from clusterkit import GenServer, Node, alarm, call


class Report(GenServer):
    log: str
    is_built: bool

    @call
    async def plan(self, log: str) -> None:
        self.log = log
        self.set_alarm(self.build, delay=0.5)

    @call
    async def read(self) -> bool:
        return self.is_built

    @alarm
    async def build(self) -> None:
        if self.key == "huge":
            with Path(self.log).open("a") as log:
                log.write("x")
            os.kill(os.getpid(), signal.SIGKILL)
        await asyncio.sleep(0.5)
        self.is_built = True


def serve(node: Node) -> None:
    node.actors(Report, alarm_attempts=1)
