"""A stuck key is freed with every storage, by members of a group and by its clients."""

import asyncio

import pytest

from clusterkit import ServerDown, connect, sync
from tests.integration.keyed.stuck_app import StuckCart, get_stuck
from tests.support.carts import key_owned_by
from tests.support.nodes import QUICK, eventually

SLOW = ("disk", "postgresql")


def kill_blocking(key):
    with sync.connect("shop", config=QUICK) as shop:
        return shop.actors(StuckCart).with_(timeout=60).kill(key)


@pytest.mark.parametrize("save", ["before", pytest.param("after", marks=pytest.mark.slow)])
@pytest.mark.parametrize("kind", ["sqlite", *(pytest.param(kind, marks=pytest.mark.slow) for kind in SLOW)])
async def test_members_and_clients_free_a_stuck_key(make_storage, kind, save):
    first, second = await make_storage(kind).start(2)
    carts, theirs = (node.actors(StuckCart, save=save).with_(timeout=60) for node in (first, second))
    await eventually(lambda: all(carts.owner(key) == theirs.owner(key) for key in map(str, range(50))))
    key = key_owned_by(carts, second.id.name)
    async with connect("shop", config=QUICK) as shop:
        remote = shop.actors(StuckCart).with_(timeout=60)
        kills = carts.kill, theirs.kill, remote.kill, lambda key: asyncio.to_thread(kill_blocking, key)
        for number, kill in enumerate(kills, 1):
            assert await carts[key].add("pear") == number
            stuck = await get_stuck(first, key)
            assert await kill(key) is True
            with pytest.raises(ServerDown):
                await stuck
            assert await kill(key) is False
    assert await carts[key].read() == {"pear": 4}


async def test_a_kill_releases_the_lock_of_a_key_for_the_other_side(site):
    def hold(node):
        node.actors(StuckCart)

    one, other = await site.stranger(hold), await site.stranger(hold)
    carts, theirs = (node.actors(StuckCart).with_(timeout=60) for node in (one, other))
    for number, side in enumerate((carts, theirs, carts), 1):
        assert await side["ada"].add("pear") == number
    stuck = await get_stuck(one, "ada")
    waiting = asyncio.create_task(theirs["ada"].add("pear"))
    assert await carts.kill("ada")
    with pytest.raises(ServerDown):
        await stuck
    assert await waiting == 4
    assert await carts["ada"].read() == {"pear": 4}


@pytest.mark.slow
async def test_a_kill_does_not_wait_behind_the_other_requests_of_its_client(make_storage):
    [node] = await make_storage("memory").start(1)
    node.actors(StuckCart)
    async with connect("shop", config=QUICK) as shop:
        carts, stuck = shop.actors(StuckCart), await get_stuck(node, "ada")
        waiting = asyncio.gather(*(carts.with_(timeout=200)["ada"].look() for _ in range(1_000)))
        await eventually(lambda: any(actor.depth == 1_000 for actor in node.inspect()))
        assert await carts.with_(timeout=30).kill("ada")
        assert await waiting == list(range(1, 1_001))
        with pytest.raises(ServerDown):
            await stuck
