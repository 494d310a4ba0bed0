"""What docs/guides/stopping.md says about the resources of a web application."""

import asyncio
import io
from contextlib import asynccontextmanager

from clusterkit import GenServer, cast, web
from tests.conftest import COOKIE


async def test_an_actors_own_client_outlasts_the_client_of_the_lifespan():
    shared, closed = io.StringIO(), []

    class Mailer(GenServer):
        async def init(self):
            self.client = io.StringIO()

        @cast
        async def mail(self) -> None:
            with self.node.delay_close():
                await self.node.wait_closing()
                closed.append((shared.closed, self.client.closed))

        async def terminate(self, reason):
            self.client.close()

    @asynccontextmanager
    async def resources(app):
        with shared:
            yield

    async with web.lifespan("a@127.0.0.1:0", cookie=COOKIE, app_lifespan=resources)(object()) as state:
        mailer = await state["node"].start(Mailer())
        for _ in range(10):
            await mailer.cast(Mailer.mail)
            await asyncio.sleep(0)
    assert closed == [(True, False)] * 10
