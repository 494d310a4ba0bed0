"""What docs/guides/stopping.md says about the resources of a web application."""

import asyncio
import io
import signal
from contextlib import asynccontextmanager

import pytest
from starlette.applications import Starlette

from clusterkit import Config, GenServer, call, cast, job, web
from tests.conftest import COOKIE


async def test_accepted_work_has_the_client_of_the_lifespan_and_the_lifespan_still_has_its_actors():
    client = io.StringIO()

    class Mailer(GenServer):
        sent = 0

        @cast
        async def mail(self) -> None:
            await asyncio.sleep(0.01)
            self.create_task(self.deliver())

        async def deliver(self):
            with self.node.delay_close():
                await self.node.wait_closing()
                await asyncio.sleep(0.05)
                self.sent += client.write("x")

        @call
        async def count(self) -> int:
            return self.sent

    @asynccontextmanager
    async def resources(app):
        with client:
            yield
        counts.append(await mailer.call(Mailer.count))

    counts = []
    async with web.lifespan("a@127.0.0.1:0", cookie=COOKIE, app_lifespan=resources)(object()) as state:
        mailer = await state["node"].start(Mailer())
        for _ in range(10):
            await mailer.cast(Mailer.mail)
    assert counts == [10]


@asynccontextmanager
async def served(way, own, **settings):
    """Run the lifespan of an application as a server does, and yield its node."""
    settings |= {"cookie": COOKIE, "database": "memory"}
    if way == "lifespan":
        app = Starlette(lifespan=web.lifespan("a@127.0.0.1:0", app_lifespan=own, **settings))
    else:
        app = web.NodeMiddleware(Starlette(lifespan=own), "a@127.0.0.1:0", **settings)

    received, sent, state = asyncio.Queue(), asyncio.Queue(), {}
    living = asyncio.create_task(app({"type": "lifespan", "state": state}, received.get, sent.put))
    received.put_nowait({"type": "lifespan.startup"})
    assert await sent.get() == {"type": "lifespan.startup.complete"}
    try:
        yield state["node"]
    finally:
        received.put_nowait({"type": "lifespan.shutdown"})
        await living


@pytest.mark.parametrize("way", ["lifespan", "middleware"])
async def test_running_jobs_and_their_casts_have_the_client_of_the_application_and_no_other_job_begins(way):
    client, begun, log = io.StringIO(), asyncio.Event(), []

    class Mailer(GenServer):
        @cast
        async def mail(self) -> None:
            await asyncio.sleep(0.05)
            log.append(("mail", client.closed))

    @job(name="report")
    async def report() -> None:
        begun.set()
        await node.wait_closing()
        await asyncio.sleep(0.1)
        log.append(("job", client.closed))
        await mailer.cast(Mailer.mail)

    @asynccontextmanager
    async def resources(app):
        with client:
            yield

    async with served(way, resources) as node:
        mailer = await node.start(Mailer())
        node.jobs.work(report, concurrency=1)
        for _ in range(3):
            await node.jobs.enqueue(report)
        await begun.wait()
    assert log == [("job", False), ("mail", False)]


@pytest.mark.parametrize("way", ["lifespan", "middleware"])
async def test_the_shutdown_of_an_application_can_wait_for_a_job_of_its_own_worker(way):
    @job(name="flush")
    async def flush() -> str:
        return "flushed"

    @asynccontextmanager
    async def resources(app):
        yield
        results.append(await (await node.jobs.enqueue(flush)).result(timeout=30))

    results = []
    async with served(way, resources) as node:
        node.jobs.work(flush)
    assert results == ["flushed"]


async def test_an_endless_stream_uses_up_its_time_while_the_server_waits_for_its_responses():
    class Log(GenServer):
        @call
        async def follow(self):
            yield "first"
            await asyncio.Event().wait()

    former = signal.signal(signal.SIGTERM, lambda *_: None)  # in place of the server's handler
    try:
        async with served("lifespan", None, config=Config(drain_timeout=1)) as node:
            log = await node.start(Log())
            async with log.stream(Log.follow), asyncio.timeout(30):
                assert node.close_plan.streams
                signal.raise_signal(signal.SIGTERM)
                while node.close_plan.streams:
                    await asyncio.sleep(0.01)
    finally:
        signal.signal(signal.SIGTERM, former)
