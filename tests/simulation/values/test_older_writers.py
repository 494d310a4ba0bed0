"""A program whose classes lack a stored field keeps that field when it updates the value, or puts it with a version."""

import asyncio
import pickle
from dataclasses import make_dataclass, replace
from datetime import datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from pydantic import Field, create_model
from typing_extensions import TypedDict

from clusterkit import Conflict, LocalStore, UsageError, ValueUnreadable
from clusterkit.services.store.store import WriteId
from clusterkit.testing import SimCluster, simulate

DUE = datetime(2027, 3, 1, 0, 30, tzinfo=ZoneInfo("Europe/Berlin"))
NEW = {"fee": Decimal, "due": datetime, "dates": list[datetime]}


def classes(kind, *, is_new):
    """Return one version of the classes Cart and Line."""

    def make(name, **fields):
        if kind == "dataclass":
            return make_dataclass(name, [*fields.items()], slots=True)
        return create_model(name, **fields)

    line = make("Line", sku=str, count=int, **(NEW if is_new else {}))
    return make("Cart", owner=str, lines=list[line], **({"note": str} if is_new else {})), line


async def carts_of_two_versions(sim, kind):
    cart, line = classes(kind, is_new=True)
    lines = [line(sku=sku, count=1, fee=Decimal(fee), due=DUE, dates=[DUE]) for fee, sku in enumerate("ab")]
    newer = sim["a"].store("carts", type=cart)
    await newer.put("7", cart(owner="Ada", lines=lines, note="gift"))
    cart, line = classes(kind, is_new=False)
    return newer, sim["b"].store("carts", type=cart), line


async def write(store, way, change):
    if way == "update":
        await store.update("7", change)
        return
    item = await store.item("7")
    if way == "conflict":
        with pytest.raises(Conflict) as caught:
            await store.put("7", item.value, version="")
        item = caught.value.current
    version = pickle.loads(pickle.dumps(item.version)) if way == "version from a form" else item.version
    await store.put("7", change(item.value), version=version)


each_kind = pytest.mark.parametrize("kind", ["model", "dataclass"])
each_way = pytest.mark.parametrize("way", ["update", "put", "conflict", "version from a form"])


@each_kind
@each_way
def test_unknown_fields_follow_their_objects(kind, way):
    async def main():
        async with SimCluster(2) as sim:
            newer, older, _ = await carts_of_two_versions(sim, kind)
            await write(older, way, lambda cart: type(cart)(owner="Ada L.", lines=cart.lines[::-1]))
            return await newer.get("7")

    cart = simulate(main, seed=1)
    assert (cart.owner, cart.note) == ("Ada L.", "gift")
    assert [(line.sku, line.fee) for line in cart.lines] == [("b", 1), ("a", 0)]
    assert {repr(due) for line in cart.lines for due in (line.due, *line.dates)} == {repr(DUE)}


@each_kind
@pytest.mark.parametrize("way", ["update", "put"])
def test_an_element_may_be_changed_and_another_removed(kind, way):
    def change(cart):
        del cart.lines[0]
        cart.lines[0].count = 5
        return cart

    async def main():
        async with SimCluster(2) as sim:
            newer, older, _ = await carts_of_two_versions(sim, kind)
            await write(older, way, change)
            return await newer.get("7")

    assert [(line.sku, line.count, line.fee) for line in simulate(main, seed=1).lines] == [("b", 5, 1)]


@each_kind
@each_way
def test_a_write_is_refused_if_nothing_says_whose_field_it_is(kind, way):
    async def main():
        async with SimCluster(2) as sim:
            newer, older, line = await carts_of_two_versions(sim, kind)
            before = await newer.item("7")
            with pytest.raises(ValueUnreadable, match="'fee'"):
                await write(older, way, lambda cart: type(cart)(owner="Ada", lines=[line(sku="a", count=2)]))
            assert await newer.item("7") == before

    simulate(main, seed=1)


def test_a_dataclass_still_refuses_an_unknown_field_in_a_read_that_cannot_write_it_back():
    async def main():
        async with SimCluster(2) as sim:
            _, older, _ = await carts_of_two_versions(sim, "dataclass")
            await older.update("7", lambda cart: replace(cart, owner="Bo"))
            with pytest.raises(ValueUnreadable, match="has no field"):
                await older.get("7")

    simulate(main, seed=1)


@each_way
@pytest.mark.parametrize(("extra", "keeps"), [(None, True), ("forbid", True), ("ignore", False)])
def test_a_field_stays_unset_and_only_extra_ignore_drops_it(way, extra, keeps):
    new = create_model("User", name=str, roles=(list[str], Field(default_factory=lambda: ["member"])))
    old = create_model("User", name=str, __config__={"extra": extra})

    async def main():
        async with SimCluster(1) as sim:
            (user := new(name="Ada")).roles.clear()
            await sim["a"].store("users", type=new).put("7", user)
            await write(sim["a"].store("users", type=old), way, lambda user: user.model_copy(update={"name": "Bo"}))
            return await sim["a"].store("users", type=new).get("7")

    user = simulate(main, seed=1)
    assert (user.name, user.roles, user.model_fields_set) == ("Bo", [] if keeps else ["member"], {"name"})


@pytest.mark.parametrize("way", ["update", "put"])
def test_the_unknown_keys_of_a_typed_dict_in_a_model_are_kept(way):
    new = create_model("User", places=list[TypedDict("Place", {"city": str, "floor": int})])
    old = create_model("User", places=list[TypedDict("Place", {"city": str})])

    def move(user):
        user.places[0]["city"] = "Bergen"
        return user

    async def main():
        async with SimCluster(1) as sim:
            await sim["a"].store("users", type=new).put("7", new(places=[{"city": "Oslo", "floor": 3}]))
            await write(sim["a"].store("users", type=old), way, move)
            return await sim["a"].store("users", type=new).get("7")

    assert simulate(main, seed=1).places == [{"city": "Bergen", "floor": 3}]


def test_a_put_reads_only_a_version_that_its_node_has_not_seen(monkeypatch):
    async def main():
        async with SimCluster(2) as sim:
            store, _, _ = await carts_of_two_versions(sim, "model")
            item, kinds, do = await store.item("7"), [], type(store._backend).do
            monkeypatch.setattr(type(store._backend), "do", lambda *args: kinds.append(args[1].kind) or do(*args))
            version = await store.put("7", item.value, version=item.version)
            version = await store.put("7", item.value, version=version)
            assert (type(item.version), kinds) == (str, ["put", "put"])

    simulate(main, seed=1)


@pytest.mark.parametrize("is_local", [False, True])
def test_an_update_that_returns_none_for_a_list_writes_nothing(is_local):
    async def main():
        async with SimCluster(1) as sim, LocalStore() as local:
            store = local if is_local else sim["a"].store("carts")
            await store.put_many({"cart": ["pear"], "name": "Ada"})
            with pytest.raises(UsageError, match="returned None"):
                await store.update("cart", lambda cart: cart.append("fig"))
            await store.update("name", lambda _: None)
            return await store.get_many(["cart", "name"])

    assert simulate(main, seed=1) == {"cart": ["pear"], "name": None}


async def seats_of_two_versions(sim):
    new, old = create_model("Seat", name=str, card=str), create_model("Seat", name=str)
    newer = sim["a"].store("seats", type=dict[str, new])
    await newer.put("7", {"owner": new(name="A", card="a"), "guest": new(name="B", card="b")})
    return newer, sim["a"].store("seats", type=dict[str, old])


@each_way
def test_fields_follow_their_objects_to_other_keys_or_the_write_is_refused(way):
    async def main():
        async with SimCluster(1) as sim:
            newer, older = await seats_of_two_versions(sim)
            await write(older, way, lambda seats: {"owner": seats["guest"], "guest": seats["owner"]})
            with pytest.raises(ValueUnreadable, match="'card'"):
                await write(older, way, lambda seats: {"boss": seats["owner"].model_copy(update={"name": "C"})})
            return await newer.get("7")

    assert {key: seat.card for key, seat in simulate(main, seed=1).items()} == {"owner": "b", "guest": "a"}


def test_a_put_that_reads_first_writes_the_value_as_it_was_given():
    async def main():
        async with SimCluster(1) as sim:
            newer, older = await seats_of_two_versions(sim)
            item = await older.item("7")
            put = asyncio.create_task(older.put("7", item.value, version=str(item.version)))
            await asyncio.sleep(0)
            item.value.clear()
            await put
            return await newer.get("7")

    assert simulate(main, seed=1).keys() == {"owner", "guest"}


def test_a_put_after_a_repeated_one_still_keeps_the_fields():
    async def main():
        async with SimCluster(1) as sim:
            newer, older = await seats_of_two_versions(sim)
            item, write_id = await older.item("7"), WriteId(older._backend.new_request())
            for _ in range(2):
                version = await older.put("7", item.value, version=str(item.version), retry=write_id)
            await older.put("7", item.value, version=version)
            return await newer.get("7")

    assert simulate(main, seed=1)["owner"].card == "a"
