"""Two versions of a program, whose classes differ, share stores, topics and caches."""

import asyncio
import sys
from contextlib import nullcontext
from dataclasses import make_dataclass
from types import ModuleType

import pytest
from pydantic import Field, RootModel, create_model

from clusterkit import CacheGroup, Lagged, LoadFailed, UnsupportedPayload, ValueUnreadable, message
from clusterkit.core.values import message_types
from clusterkit.core.values.payload import Packed, encode
from clusterkit.testing import SimCluster
from tests.integration.cache.cache_source import Source

pytestmark = [pytest.mark.simulation(seed=1), pytest.mark.quick]
KEYS = [*map(str, range(20))]


@pytest.fixture(autouse=True)
def _own_messages(monkeypatch):
    monkeypatch.setattr(message_types, "_types", dict(message_types._types))


def record(module="rows_v1", name="Row", **fields):
    kind = make_dataclass(name, [*({"id": int} | fields).items()])
    kind.__module__ = module
    return kind


def model(extra=None, **fields):
    return create_model("Row", __config__={"extra": extra}, id=int, **fields)


def from_other_program(value, *names):
    """Pack a value, and forget the marked classes with these names."""
    packed = Packed(encode(value))
    for name in names:
        del message_types._types[name]
    return packed


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("is_set", [False, True])
async def test_an_older_update_does_not_drop_a_newer_field(is_set, is_plain):
    def rows_of(row):
        return RootModel[dict[str, list[row]]]

    new = rows_of(model(tags=(list[str], Field(default_factory=list))))
    rows = new({"all": [{"id": 1, "tags": []} if is_set else {"id": 1}]})
    rows.root["all"][0].tags.append("gift")
    async with SimCluster(1) as sim:
        store = sim["a"].store
        await (store("rows").put("k", rows.model_dump()) if is_plain else store("rows", type=new).put("k", rows))
        old = store("rows", type=rows_of(model()))
        with pytest.raises(ValueUnreadable, match="tags") if is_plain else nullcontext():
            await old.update("k", lambda same: same)
        assert (await old.get("k")).model_dump() == {"all": [{"id": 1}]}
        assert (await store("rows", type=new).get("k")).model_dump() == rows.model_dump()
        await store("rows", type=rows_of(model("ignore"))).update("k", lambda same: same)
        assert (await store("rows", type=new).get("k")).root["all"][0].tags == []


async def test_an_update_accepts_an_empty_newer_field_and_an_alias():
    new, aliased = model(note=(str | None, None)), model(full_name=(str, Field(alias="fullName")))
    async with SimCluster(1) as sim:
        store = sim["a"].store
        await store("rows", type=new).put("k", new(id=1))
        assert (await store("rows", type=model()).update("k", lambda row: row)).id == 1
        await store("rows").put("k", {"id": 1, "fullName": "x", "note": None})
        assert (await store("rows", type=aliased).update("k", lambda row: row)).full_name == "x"


async def test_only_an_update_reads_an_untyped_value_back():
    kind = record()
    row = kind(0)
    kind.__post_init__ = lambda self: 1 / self.id
    message(kind)
    async with SimCluster(1) as sim:
        store = sim["a"].store("rows")
        await store.put_many({"good": kind(1), "bad": row})
        with pytest.raises(UnsupportedPayload, match="ZeroDivisionError"):
            await store.update("good", lambda _: [row])
        assert await store.get("good") == kind(1)


async def test_moved_messages_are_followed_by_stores_and_only_by_typed_topics():
    def order_in(module):
        row = message(record(module))
        return message(record(module, "Order", rows=list[row]))(1, [row(2)])

    old, new = from_other_program(order_in("rows_v1"), "rows_v1.Row", "rows_v1.Order"), order_in("rows_v2")
    async with SimCluster(1) as sim:
        node = sim["a"]
        await node.store("rows").put("k", old)
        assert await node.store("rows", type=type(new)).get("k") == await node.store("rows").get("k") == new
        async with node.topic("rows", type=type(new)).subscribe() as typed, node.topic("rows").subscribe() as untyped:
            await node.topic("rows").publish(old)
            assert await anext(typed.values()) == new
            assert await anext(untyped) == Lagged(1)


async def test_a_live_message_is_not_taken_for_a_namesake_of_a_loaded_class(monkeypatch):
    old, new = record("rows_v1"), record("rows_v2")
    async with SimCluster(2) as sim, sim["b"].topic("rows", type=new).subscribe() as messages:
        await sim["a"].topic("rows", type=old).publish(old(1))
        assert await anext(messages.values()) == new(1)
        monkeypatch.setitem(sys.modules, "rows_v1", ModuleType("rows_v1"))
        sys.modules["rows_v1"].Row = old
        await sim["a"].topic("rows", type=old).publish(old(1))
        assert await anext(messages) == Lagged(1)


async def cache_on(node, value, kind=None):
    source = Source(**{"*": value})
    cache = CacheGroup(node, "rows", source.load, type=kind)
    await asyncio.sleep(2)
    return cache, source


@pytest.mark.parametrize("old_value", [record()(1), b"raw"])
@pytest.mark.parametrize("has_left", [False, True])
async def test_a_cache_entry_that_no_longer_fits_is_loaded_once(old_value, has_left):
    row = record(currency=str)(1, "EUR")
    async with SimCluster(2) as sim:
        old, _ = await cache_on(sim["a"], old_value, None if old_value == b"raw" else type(old_value))
        await old.get_many(KEYS)
        new, source = await cache_on(sim["b"], row, type(row))
        if has_left:
            await old.aclose()
        assert await new.get("0") == (await new.fetch("1")).value == row
        for _ in range(2):
            assert await new.get_many(KEYS) == dict.fromkeys(KEYS, row)
        assert sorted(source.asked) == sorted(KEYS)
        assert has_left or await old.get_many(KEYS) == dict.fromkeys(KEYS, old_value)


async def test_an_owner_does_not_serve_an_unfit_entry_to_a_node_without_a_loader():
    former, row = record(), record(currency=str)(1, "EUR")
    async with SimCluster(3) as sim:
        old, _ = await cache_on(sim["a"], former(1), former)
        await old.get_many(KEYS)
        reader = CacheGroup(sim["c"], "rows", None, owns=False, type=type(row))
        new, _ = await cache_on(sim["b"], row, type(row))
        assert await reader.get_many(KEYS) == dict.fromkeys(filter(new.is_owner, KEYS), row)
        await old.aclose()
        await asyncio.sleep(2)
        assert await reader.get_many(KEYS) == dict.fromkeys(KEYS, row)


@pytest.mark.parametrize("has_changed", [False, True])
async def test_a_cache_keeps_an_entry_until_its_module_is_imported(has_changed, tmp_path, monkeypatch):
    (tmp_path / "rows_v1.py").touch()
    monkeypatch.syspath_prepend(tmp_path)
    async with SimCluster(2) as sim:
        old, _ = await cache_on(sim["a"], message(record())(1))
        await old.get("k")
        del message_types._types["rows_v1.Row"]
        new, source = await cache_on(sim["b"], None)
        await old.aclose()
        source.error = OSError("no database")
        with pytest.raises(LoadFailed):
            await new.get("k")
        row = message(record(currency=str))(1, "EUR") if has_changed else message(record())(1)
        source.error, source.values["k"] = None, row
        assert await new.fetch("k") == (row, "load" if has_changed else "hit")


async def test_a_front_end_without_a_type_or_a_loader_gets_the_fields():
    row = record()(1)
    async with SimCluster(2) as sim:
        front = CacheGroup(sim["b"], "rows", None, owns=False)
        await cache_on(sim["a"], row, type(row))
        assert await front.get("k") == {"id": 1}
