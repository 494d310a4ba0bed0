"""Write a report every night, once, though each of four web workers runs this program.

$ pip install starlette uvicorn cronsim
$ uvicorn examples.nightly:app --workers 4
$ curl -X POST http://127.0.0.1:8000      # do not wait for the night
"""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime
from pathlib import Path

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse, Response
from starlette.routing import Route

from clusterkit import job, web

FOLDER = Path("reports")


@job(retries=5, timeout=3600)
def make_report() -> str:  # a plain function runs in a thread
    FOLDER.mkdir(exist_ok=True)
    path = FOLDER / f"report-{datetime.now(UTC):%Y-%m-%d}.txt"
    path.write_text("all is well\n")  # replacing a file is safe to repeat if a worker dies
    return str(path)


@asynccontextmanager
async def scheduler(app: Starlette) -> AsyncIterator[None]:
    await app.state.node.jobs.cron(make_report, "0 3 * * *", timezone="Europe/Berlin")
    yield


async def report_now(request: Request) -> Response:
    handle = await request.state.node.jobs.enqueue(make_report)
    return PlainTextResponse(f"wrote {await handle.result()}\n")


app = Starlette(
    # With a database, a night on which the service was down is made up for at the next start.
    lifespan=web.lifespan("nightly", database="sqlite:///nightly.db", app_lifespan=scheduler),
    routes=[Route("/", report_now, methods=["POST"])],
)
