"""Write a report every night, once, though each of four web workers runs this program.

$ pip install starlette uvicorn
$ uvicorn examples.nightly:app --workers 4
$ curl -X POST http://127.0.0.1:8000      # do not wait for the night
"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from clusterkit import Fence, Lock, LockLost, Node, web

FOLDER = Path("reports")
logger = logging.getLogger(__name__)


async def collect() -> str:
    await asyncio.sleep(1)  # the work of the night
    return "all is well\n"


def write(report: str, lock: Lock) -> None:
    FOLDER.mkdir(exist_ok=True)
    with Fence(FOLDER / "fence")(lock):  # refuses a worker that has lost the lock
        (FOLDER / f"{lock.name}.txt").write_text(report)


async def make_report(lock: Lock) -> None:
    report = await collect()  # if this worker is stopped here for long, another one makes the report
    write(report, lock)


async def report_of(node: Node, day: str) -> str:
    try:
        here = await node.once(f"report-{day}", make_report)
    except LockLost as error:
        return f"{node.id.name}: {error}\n"
    return f"{node.id.name} {'made the report' if here else 'found it done'}\n"


async def each_night(node: Node) -> None:
    while True:
        now = datetime.now(UTC)
        night = (now + timedelta(hours=21)).replace(hour=3, minute=0, second=0)  # the next 03:00
        await asyncio.sleep((night - now).total_seconds())
        try:
            print(await report_of(node, f"{night:%Y-%m-%d}"), end="")
        except Exception:  # an error that left this task would end the lifespan, and close the node
            logger.exception("the report of %s failed; the next worker that waits tries it", night.date())


@asynccontextmanager
async def scheduler(app: Starlette) -> AsyncIterator[None]:
    async with asyncio.TaskGroup() as tasks:
        task = tasks.create_task(each_night(app.state.node))
        yield
        task.cancel()


async def report_now(request: Request) -> Response:
    return PlainTextResponse(await report_of(request.state.node, f"{datetime.now(UTC):%Y-%m-%d}"))


app = Starlette(
    lifespan=web.lifespan("nightly", app_lifespan=scheduler),
    routes=[Route("/", report_now, methods=["POST"])],
)
