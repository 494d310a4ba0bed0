"""`increment`, `get_many` and `put_many`, whichever storage keeps the values."""

import asyncio

import pytest

from clusterkit import MessageTooLarge, NoQuorum, StaleToken, UsageError


@pytest.fixture(params=("memory", "sqlite", pytest.param("postgresql", marks=pytest.mark.slow)))
def storage(request, make_storage):
    return make_storage(request.param)


async def test_increments_are_exact_and_keep_the_first_ttl(storage):
    nodes = await storage.start(3)
    a, b, c = (node.store("visits") for node in nodes)

    async def count(store):
        return [await store.increment("k", ttl=600) for _ in range(5)]

    counts = await asyncio.gather(*(count(store) for store in (a, b, c) * 10))
    assert sorted(number for numbers in counts for number in numbers) == list(range(1, 151))
    assert await a.increment("k", -0.5, ttl=6_000) == 149.5
    assert 0 < (await b.item("k")).ttl <= 600
    await a.put("text", "1")
    with pytest.raises(UsageError):
        await b.increment("text")

    backend = nodes[0].store.backend
    do = backend.do

    async def lose_the_reply(operation, timeout=None):
        outcome = await do(operation, timeout)
        if operation.kind == "put":
            raise NoQuorum("no reply", executed="maybe", request=operation.request)
        return outcome

    backend.do = lose_the_reply
    errors = await asyncio.gather(a.increment("once"), a.increment("once"), return_exceptions=True)
    backend.do = do
    assert await c.increment("once", 10) == 12
    assert [await b.increment("once", retry=error) for error in errors] == [1, 2]
    assert await a.get("once") == 12


async def test_put_many_and_get_many_handle_large_batches_and_fences(storage):
    a, b, _ = (node.store("things") for node in await storage.start(3))
    values = {f"k{number}": number for number in range(600)} | {"none": None, "x": bytes(900_000), "y": bytes(900_000)}
    versions = await a.put_many(values, ttl=600)
    assert (item := await b.item("k599")).version == versions["k599"]
    assert item.ttl > 0
    assert list((await b.get_many(["missing", *values])).items()) == list(values.items())
    assert await a.get_many([]) == await a.put_many({}) == {}
    with pytest.raises(MessageTooLarge):
        await a.put_many({"new": 1, "large": bytes(2 << 20)})
    await a.put_many({"k1": -1, "k2": -2}, fence=("lock", 2))
    with pytest.raises(StaleToken):
        await b.put_many({"new": 1, "k1": 0}, fence=("lock", 1))
    assert await b.get_many(["new", "k1"]) == {"k1": -1}
