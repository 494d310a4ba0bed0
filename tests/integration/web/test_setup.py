"""The node of a lifespan gets keys only when the application has started."""

import asyncio
import os
from contextlib import asynccontextmanager

import pytest

from clusterkit import GenServer, Node, call, web
from tests.conftest import COOKIE

KEYS = [f"key {number}" for number in range(60)]


class Counter(GenServer):
    count: int = 0

    @call
    async def add(self) -> int:
        self.count += 1
        return self.count


class App:
    class state:  # noqa: N801
        node: Node


@pytest.fixture
def group(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)
    return "setups"


async def owners(node):
    await asyncio.sleep(0.2)  # so that a wrong announcement has time to arrive
    return {node.ring.find(key, alive=True).name for key in KEYS}


async def until_owners(node, count):
    async with asyncio.timeout(30):
        while len(await owners(node)) != count:
            pass


def lifespan_with(group, setup, **settings):
    @asynccontextmanager
    async def app_lifespan(app):
        await setup(app.state.node)
        yield

    app = App()
    app.state = App.state()
    return web.lifespan(group, app_lifespan=app_lifespan, **settings)(app)


@pytest.mark.parametrize("settings", [{}, {"environ": os.environ, "ready": True}], ids=["shared", "private"])
async def test_a_lifespan_gets_keys_after_its_setup(group, settings):
    async def setup(node):
        assert await owners(other) == {other.id.name}
        assert await owners(node) == {other.id.name, node.id.name}

    async with Node(group) as other, lifespan_with(group, setup, **settings):
        await until_owners(other, 2)


async def test_the_middleware_gets_keys_after_the_startup_of_its_application(group):
    seen = []

    async def application(_scope, receive, send):
        await receive()
        seen.append(len(await owners(other)))
        await send({"type": "lifespan.startup.complete"})
        await until_owners(other, 2)
        await send({"type": "lifespan.shutdown.complete"})

    async with Node(group) as other:
        await web.NodeMiddleware(application, group)(
            {"type": "lifespan"}, lambda: asyncio.sleep(0), asyncio.Queue().put
        )
    assert seen == [1]


async def test_the_setup_of_the_only_member_can_use_the_cluster(group):
    async def setup(node):
        assert await owners(node) == {node.id.name}
        await node.store("s").put("key", 1)
        assert await node.actors(Counter)["ada"].add() == 1

    async with lifespan_with(group, setup):
        pass


async def test_members_that_all_run_their_setups_agree_on_the_owners(group):
    both, first_done, seen = asyncio.Barrier(2), asyncio.Event(), []

    async def agree(node):
        await both.wait()
        await until_owners(node, 2)
        await both.wait()

    async def slow(node):
        await agree(node)
        await first_done.wait()
        seen.append(await owners(node) == {member.name for member in node.ring.nodes})
        await both.wait()

    async def run(setup):
        async with lifespan_with(group, setup):
            if setup is agree:
                first_done.set()
                await both.wait()

    await asyncio.gather(run(agree), run(slow))
    assert seen == [True]


async def test_a_service_of_a_setup_can_be_found_before_the_setup_ends(group):
    async def setup(node):
        await node.start(Counter(), name="counter")
        await node.services.register("counter", "counter")
        await other.services.wait_for("counter", timeout=10)

    async with Node(group) as other, lifespan_with(group, setup):
        pass


@pytest.mark.parametrize("way", ["argument", "set_ready", "check_health"])
async def test_a_program_that_says_it_is_not_ready_stays_so(group, way):
    async def setup(node):
        if way == "set_ready":
            node.ring.set_ready(False)
        elif way == "check_health":
            node.ring.check_health(lambda: False)
            await asyncio.sleep(0.05)

    async with Node(group) as other, lifespan_with(group, setup, ready=way != "argument") as state:
        assert await owners(other) == {other.id.name}
        state["node"].ring.set_ready(True)
        await until_owners(other, 2)


async def test_a_program_can_be_ready_before_its_setup_ends(group):
    async def setup(node):
        node.ring.set_ready(True)
        await until_owners(other, 2)

    async with Node(group) as other, lifespan_with(group, setup):
        pass


async def test_a_member_whose_setup_fails_never_gets_keys(group):
    async def setup(_node):
        raise ValueError("no index")

    async with Node(group) as other:
        events = other.ring.events()
        with pytest.raises(ValueError, match="no index"):
            await lifespan_with(group, setup).__aenter__()
        other.ring.end_streams()
        members = [event.member async for event in events if hasattr(event, "member")]
        assert not any(member.available for member in members if member.name != other.id.name)
