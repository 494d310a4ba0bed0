"""A web server ends its responses before it closes the node, so ``wait_closing`` must return at the signal."""

import pytest
from starlette.applications import Starlette
from starlette.responses import StreamingResponse
from starlette.routing import Route

from clusterkit import web
from tests.integration.support.web_servers import isolate_group, listen, serve

isolate_group = pytest.fixture(autouse=True)(isolate_group)


async def poll(request):
    async def events():
        yield "retry: 1000\n"
        await request.state.node.wait_closing()
        yield "data: ask again\n\n"

    return StreamingResponse(events(), media_type="text/event-stream")


def create_app():
    return Starlette(routes=[Route("/", poll)], lifespan=web.lifespan("polls"))


@pytest.mark.slow
async def test_a_long_poll_answers_when_its_worker_gets_sigterm():
    command = "uvicorn", "--port", "0", "--factory", "tests.integration.web.test_long_polls:create_app"
    async with serve(*command) as server, listen(server.url) as events:
        _, log = await server.stop()
        assert [event async for event in events] == [{"data": "ask again"}]
    assert "Application shutdown complete" in log
