"""Long lists of objects reach members and clients of the previous release, which cannot read columns."""

import asyncio

import pytest

from clusterkit import Node
from clusterkit.base.previous_release import OLDEST
from clusterkit.testing.processes import Processes
from tests.integration.releases import typed_traffic
from tests.integration.releases.typed_traffic import CONFIG, Desk, Order, orders, set_up
from tests.integration.support.store_members import release_environment, unpack_previous
from tests.support.nodes import COOKIE

PROGRAM = typed_traffic.__name__
pytestmark = [pytest.mark.slow, pytest.mark.essential]


@pytest.fixture
async def previous(tmp_path):
    environment = release_environment(unpack_previous(tmp_path / "previous"))
    async with Processes(environment=environment, fork=False) as processes:
        yield processes


@pytest.fixture
async def new():
    async with Node("new@127.0.0.1:0", cookie=COOKIE, config=CONFIG) as node:
        await set_up(node)
        await node.ring.join("test")
        yield node


async def test_members_and_clients_of_both_releases_exchange_lists_of_objects(previous, new):
    old = await previous.start("old", f"{PROGRAM}:member", ["old@127.0.0.1:0", new.id.address])
    assert (await old.reported("version"))["version"].startswith(OLDEST)
    await new.ring.converged()
    await new.store("orders", type=list[Order]).put("first", orders())

    for name in "old", "new":
        version = await new.ref(typed_traffic.Tester, "tester", on=name).proxy.try_all()
        assert version.startswith(OLDEST) == (name == "old")

        address = new.ring.get(name).address
        await typed_traffic.client(address)
        old_client = await previous.start(f"client of {name}", f"{PROGRAM}:client", address)
        assert (await old_client.reported("version"))["version"].startswith(OLDEST)


async def test_queued_casts_reach_a_member_that_is_rolled_back(previous, new):
    async with Processes() as today:
        upgraded = await today.start("old", f"{PROGRAM}:member", ["old@127.0.0.1:0", new.id.address])
        await upgraded.reported("version")
        await new.ring.converged()
        address, desk = new.ring.get("old").address, new.ref(Desk, "desk", on="old").proxy
        assert await desk.take() == []
        upgraded.kill()
        await upgraded.ended()

    link = new.kernel.links.get("old")
    while link.open:
        await asyncio.sleep(0.01)
    assert link.is_current  # so the cast is queued in columns
    await desk.keep(orders())

    old = await previous.start("old", f"{PROGRAM}:member", [f"old@{address}", new.id.address])
    assert (await old.reported("version"))["version"].startswith(OLDEST)
    await new.ring.converged()
    assert await desk.take() == orders()
