"""The lifespan and the middleware, as ASGI servers and frameworks call them."""

import warnings
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import PlainTextResponse
from starlette.routing import Route

from clusterkit import Node, UsageError
from clusterkit.errors import AddressError, ConfigError
from clusterkit.web import NodeMiddleware, lifespan, until_one_ends

with warnings.catch_warnings():
    warnings.simplefilter("ignore")  # it asks for httpx2
    from starlette.testclient import TestClient


@pytest.fixture(autouse=True)
def own_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))


@asynccontextmanager
async def own(app: Starlette) -> AsyncIterator[dict[str, str]]:
    yield {"greeting": "hello"}


async def greet(request: Request) -> PlainTextResponse:
    return PlainTextResponse(f"{request.state.greeting} from {request.state.node.id.name}")


ROUTES = [Route("/", greet)]


@pytest.mark.parametrize(
    "app",
    [
        Starlette(routes=ROUTES, lifespan=lifespan("shop", app_lifespan=own)),
        NodeMiddleware(Starlette(routes=ROUTES, lifespan=own), "shop"),
    ],
    ids=["lifespan", "middleware"],
)
def test_an_application_keeps_its_own_lifespan_and_can_start_again(app: Any) -> None:
    for _ in range(2):
        with TestClient(app) as client:
            assert client.get("/").text == "hello from shop-1"


def test_settings_of_a_node_are_checked_at_once() -> None:
    with pytest.raises(TypeError, match="seed"):
        lifespan("shop", seed=["10.0.0.1"])
    with pytest.raises(ConfigError, match=r"group=.*NodeMiddleware.*state_dir"):
        NodeMiddleware(Starlette(), group="shop")
    with pytest.raises(ConfigError, match="application comes first"):
        NodeMiddleware("shop", Starlette())


def test_middleware_without_a_lifespan_raises_usage_error() -> None:
    with pytest.raises(UsageError, match="--lifespan on"):
        TestClient(NodeMiddleware(Starlette(routes=ROUTES), "shop")).get("/")


async def test_a_node_that_cannot_open_fails_the_startup() -> None:
    sent: list[Any] = []

    async def receive() -> dict[str, str]:
        return {"type": "lifespan.startup"}

    async def send(message: Any) -> None:
        sent.append(message)

    with pytest.raises(AddressError, match="address"):
        await NodeMiddleware(Starlette(), "a@0.0.0.0:1")({"type": "lifespan"}, receive, send)
    assert [message["type"] for message in sent] == ["lifespan.startup.failed"]
    assert "AddressError" in sent[0]["message"]


async def test_until_one_ends_cancels_the_other_coroutines() -> None:
    class WebSocketDisconnect(Exception):
        pass

    async with Node("a@127.0.0.1:0", cookie="c" * 32) as node:
        topic = node.topic("room")

        async def read() -> None:
            async with topic.subscribe() as messages:
                await anext(messages)

        async def fail(error: Exception) -> None:
            raise error

        await until_one_ends(read(), fail(WebSocketDisconnect()))
        with pytest.raises(ValueError, match="broken"):
            await until_one_ends(fail(ValueError("broken")), read())
        assert topic.subscribers() == []
