"""A member that cannot reach PostgreSQL says so, and gives up its keys if another member can run them."""

import asyncio
from urllib.parse import urlsplit

import pytest

from clusterkit import Node
from tests.conftest import COOKIE
from tests.integration.cli.test_status import look, row
from tests.support.dashboard_app import Cart
from tests.support.nodes import QUICK, eventually
from tests.support.relay import Relay

pytestmark = pytest.mark.slow
KEYS = [f"key-{number}" for number in range(16)]


async def until_keys_run_on(node, names):
    async with asyncio.timeout(60):
        while True:
            found = await asyncio.gather(*(node.actors(Cart)[key].add("tea") for key in KEYS), return_exceptions=True)
            if set(found) == names:
                return
            await asyncio.sleep(0.1)


@pytest.fixture
async def pair(make_storage):
    url = make_storage("postgresql").url
    port = urlsplit(url).port

    def member(name, relay):
        through = url.replace(f":{port}/", f":{relay.port}/")
        return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, database=through, config=QUICK)

    async with Relay(port) as first, Relay(port) as second, member("a", first) as a, member("b", second) as b:
        await a.ring.join("shop")
        await b.ring.join("shop", [a.id.address])
        b.actors(Cart)
        await until_keys_run_on(a, {"a", "b"})
        yield a, b, first, second


def owners(node):
    return {owner and owner.name for owner in map(node.actors(Cart).owner, KEYS)}


async def test_the_keys_move_away_and_come_back(pair):
    a, b, _, route = pair
    with route.cut():
        await eventually(lambda: owners(a) == {"a"}, timeout=60)
        await until_keys_run_on(a, {"a"})
        await until_keys_run_on(b, {"a"})
        found = row(await look(a), "database")
        assert (found["state"], found["problems"][0]["node"]) == ("fail", "b")
        assert "database" in found["remedy"]
    await until_keys_run_on(a, {"a", "b"})


async def test_all_members_recover_from_an_outage_that_reaches_them_in_turn(pair):
    a, b, first, second = pair
    with second.cut():
        await eventually(lambda: owners(a) == {"a"}, timeout=60)
        with first.cut():
            await eventually(lambda: owners(a) == owners(b) == {"a", "b"}, timeout=60)
            assert not a.ready
            assert not b.ready
    await until_keys_run_on(a, {"a", "b"})
    await until_keys_run_on(b, {"a", "b"})
