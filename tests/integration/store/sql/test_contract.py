"""What stores, actors by key and locks promise, whichever storage keeps them."""

import asyncio
from datetime import timedelta
from pathlib import Path

import pytest

from clusterkit import (
    Conflict,
    GenServer,
    KeyDeleted,
    KeyPut,
    LockTimeout,
    MessageTooLarge,
    NoQuorum,
    StaleToken,
    Synced,
    UnsupportedPayload,
    ValueUnreadable,
    call,
)
from tests.support.bids import BID, SAMPLES, Bid
from tests.support.carts import Cart

pytestmark = pytest.mark.essential

ODD_KEYS = ["'; DROP TABLE clusterkit_entry; --", "$1", "%", "NOW", "a\0b", "A", "a", "é", "\uffff", "😀", "k" * 1024]


async def test_versions_guard_writes_and_a_repeated_write_applies_once(storage):
    a, b, _ = (node.store("carts") for node in await storage.start(3))
    assert await a.get("ada", "nothing") == "nothing"
    first = await a.put("ada", {"pears": 1}, version="")
    assert (await b.item("ada")).version == first
    with pytest.raises(Conflict) as refused:
        await b.put("ada", 2, version="")
    assert refused.value.current.value == {"pears": 1}
    second = await b.put("ada", None, version=first)
    assert (await a.item("ada")).exists
    with pytest.raises(Conflict):
        await a.delete("ada", version=first)
    await a.delete("ada", version=second)
    await a.delete("ada")
    assert await a.put("ada", 3) not in (first, second)
    with pytest.raises(MessageTooLarge):
        await a.put("ada", bytes(2 << 20))

    retry = NoQuorum("", executed="maybe", request=storage.nodes[0].store.backend.new_request())
    once = await a.put("bob", 1, retry=retry)
    await b.put("bob", 2)
    assert await a.put("bob", 1, retry=retry) == await b.put("bob", 1, version="", retry=retry) == once
    assert await a.get("bob") == 2

    outcomes = await asyncio.gather(*(s.put("one", 0, version="") for s in (a, b) * 10), return_exceptions=True)
    assert sorted(type(outcome).__name__ for outcome in outcomes) == ["Conflict"] * 19 + ["str"]
    await asyncio.gather(*(s.update("count", lambda count: (count or 0) + 1) for s in (a, b) * 15))
    assert await a.get("count") == 30


@pytest.mark.slow
async def test_items_are_in_order_whatever_the_keys_and_sizes(storage):
    one, two, _ = await storage.start(3)
    store = one.store("things")
    expected = {key: key for key in ODD_KEYS} | {f"n{number:04}": number for number in range(1_100)}
    expected |= {f"large{number}": bytes([number]) * 900_000 for number in range(6)}
    await asyncio.gather(*(store.put(key, value) for key, value in expected.items()))
    await one.store("things2").put("other", 1)
    await one.store("thing").put("other", 1)
    assert [item async for item in two.store("things").items()] == sorted(expected.items())
    assert [key async for key, _ in store.items("a")] == ["a", "a\0b"]
    assert [key async for key, _ in store.items("%")] == ["%"]
    assert [key async for key, _ in store.items("n", after="n1097")] == ["n1098", "n1099"]


async def test_a_watcher_gets_the_state_then_every_change_and_expiry(storage):
    nodes = await storage.start(3)
    a, b, c = (node.store("stock") for node in nodes)
    version = await a.put("fruit/apple", 0)
    async with c.watch("fruit/") as changes, asyncio.timeout(120):
        assert [await anext(changes), await anext(changes)] == [KeyPut("fruit/apple", 0, version), Synced()]

        async def count(store, key):
            for number in range(40):
                await store.put(key, number)
                await store.put("other", number)

        await asyncio.gather(count(a, "fruit/a"), count(b, "fruit/b"), count(c, "fruit/c"))
        events = [await anext(changes) for _ in range(120)]
        for key in ("fruit/a", "fruit/b", "fruit/c"):
            assert [event.value for event in events if event.key == key] == list(range(40))
        await a.delete("fruit/missing")
        await a.delete("fruit/apple")
        assert await anext(changes) == KeyDeleted("fruit/apple")
        await b.put("fruit/a", "ripe", ttl=0.2)
        assert (await anext(changes)).value == "ripe"
        assert await anext(changes) == KeyDeleted("fruit/a", expired=True)
    assert not (await a.item("fruit/a")).exists

    await a.put("session", 1, ttl=1_000)
    await b.update("session", lambda value: value + 1)
    assert 500 < (await c.item("session")).ttl <= 1_000
    await b.put("session", 3)
    assert (await c.item("session")).ttl is None


async def test_locks_exclude_fences_refuse_stale_tokens_and_once_runs_once(storage):
    one, two, _ = await storage.start(3)
    async with one.lock("report") as first:
        await one.store("reports").put("day", 1, fence=first)
        old = first.name, first.token
        with pytest.raises(LockTimeout):
            async with two.lock("report", timeout=0):
                pass
        assert [lock["name"] for lock in await two.locks.list()] == ["report"]
    async with two.lock("report") as second:
        assert second.token > old[1]
        await two.store("reports").put("week", 2, fence=second)
    with pytest.raises(StaleToken):
        await one.store("reports").put("day", 3, fence=old)
    with pytest.raises(StaleToken):
        await one.store("reports").delete("week", fence=old)
    assert [item async for item in one.store("reports").items()] == [("day", 1), ("week", 2)]
    assert [name for name, _ in await one.store.backend.fences(3, "")] == ["reports\0report"]

    runs = []

    async def job():
        runs.append(1)

    assert sorted(await asyncio.gather(*(node.once("job", job) for node in storage.nodes))) == [False, False, True]
    assert runs == [1]


class Timer(GenServer):
    rings: int = 0

    @call
    async def set(self, delay: float) -> None:
        self.set_alarm("ring", delay=timedelta(seconds=delay))

    @call
    async def count(self) -> int:
        return self.rings

    async def handle_info(self, info):
        self.rings += 1
        await self.node.store("rung").put(self.key, self.rings)


async def test_state_alarms_and_jobs_survive_a_restart(storage):
    nodes = await storage.start(3)
    carts = [node.actors(Cart) for node in nodes]
    timers = [node.actors(Timer) for node in nodes]
    await asyncio.gather(*(each[f"cart{key}"].add("pear") for each in carts for key in range(10)))
    assert await nodes[0].once("job", lambda: asyncio.sleep(0))
    await timers[0]["egg"].set(1.0)
    if storage.url:  # the ring's own restarts have tests of their own
        await storage.stop()
        nodes = await storage.start(1)
        nodes[0].actors(Timer)
    for key in range(10):
        assert await nodes[0].actors(Cart)[f"cart{key}"].read() == {"pear": 3}
    assert not await nodes[0].once("job", lambda: asyncio.sleep(0))
    async with nodes[0].store("rung").watch() as changes, asyncio.timeout(120):
        assert await anext(change.key async for change in changes if change != Synced()) == "egg"


async def test_typed_values_are_read_in_every_way_and_wrong_writes_change_nothing(storage):
    one, two, _ = await storage.start(3)
    writer, bids = one.store("bids", type=Bid), two.store("bids", type=Bid)
    await writer.put("new", BID)
    await one.store("bids").put("old", BID.model_dump(mode="json"))
    for write in (
        writer.put("new", "text"),
        writer.put_many({"other": BID, "new": None}),
        writer.update("new", lambda bid: bid.model_copy(update={"amount": -1})),
        writer.increment("other"),
    ):
        with pytest.raises(UnsupportedPayload):
            await write
    assert (
        await bids.get_many(["new", "old"]) == {key: bid async for key, bid in bids.items()} == {"new": BID, "old": BID}
    )
    assert await bids.get("old") == (await bids.item("old")).value == await bids.update("old", lambda bid: bid) == BID
    with pytest.raises(Conflict) as refused:
        await bids.put("new", BID, version="")
    assert refused.value.current.value == BID
    async with bids.watch("late") as typed, two.store("bids").watch("late") as untyped:
        assert await anext(typed) == await anext(untyped) == Synced()
        await writer.put("late", BID)
        assert (await anext(untyped)).value["amount"] == "1.10"
        assert (await anext(typed)).value == BID
    assert await one.store("bids", type=int).increment("number") == 1
    with pytest.raises(ValueUnreadable):
        await bids.get("number")


@pytest.mark.stored
async def test_typed_values_of_the_kept_sample_are_read_and_survive_a_backup(storage, make_storage, tmp_path):
    [first], [second] = await storage.start(), await make_storage("sqlite").start(group="copy")
    await first.store.import_(Path(__file__).with_name("samples") / "typed_values_1.ckb")
    await first.store.export(tmp_path / "backup.ckb")
    await second.store.import_(tmp_path / "backup.ckb")
    for node in (first, second):
        for key, (kind, value) in SAMPLES.items():
            assert await node.store("typed", type=kind).get(key) == value
        with pytest.raises(ValueUnreadable):  # it still has its class
            await node.store("typed", type=dict).get("model")
