"""What docs/guides/stopping.md says about the resources of a web application."""

import asyncio
import io
from contextlib import asynccontextmanager

from clusterkit import GenServer, call, cast, web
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
