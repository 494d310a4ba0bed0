"""examples/nightly.py with a short lease. The first worker that makes the report stops itself in the middle."""

import os
import signal
from pathlib import Path
from typing import Any

from clusterkit import Config, Fence, Node, web
from examples import nightly

nightly.FOLDER = Path(os.environ["REPORTS"])
STOPPED = nightly.FOLDER / "stopped"
usual_report_of = nightly.report_of


async def collect() -> str:
    """Stop this process, if no other one was: in the thread that writes locks, so that it does not stop within a write."""
    try:
        with STOPPED.open("x") as file:
            file.write(str(os.getpid()))
    except FileExistsError:
        return "all is well\n"
    registers: Any = (await app.state.node.locks.client()).registers
    await registers._threads.run(lambda: os.kill(os.getpid(), signal.SIGSTOP))
    return "written by a worker that was stopped\n"


async def report_of(node: Node, day: str) -> str:
    """Give the workers after the stopped one a lease that outlasts a slow disk."""
    if STOPPED.exists():
        (await node.locks.client())._lease = 60.0
    return await usual_report_of(node, day)


class CountingFence(Fence):
    """A fence that also writes down who passes it."""

    def __call__(self, lock: Any) -> Any:
        admitted = super().__call__(lock)
        with (nightly.FOLDER / "written").open("a") as file:
            file.write(f"{os.getpid()}\n")
        return admitted


nightly.collect = collect
nightly.report_of = report_of
nightly.Fence = CountingFence  # type: ignore[attr-defined]
app = nightly.app
app.router.lifespan_context = web.lifespan(
    "nightly", app_lifespan=nightly.scheduler, config=Config(lock_lease=1.0, call_timeout=60.0)
)
