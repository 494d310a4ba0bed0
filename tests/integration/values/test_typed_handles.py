"""``type=`` in members, clients and blocking code, and what readers without the classes see."""

import asyncio
import json
import sys
from contextlib import aclosing
from dataclasses import dataclass, make_dataclass
from datetime import datetime
from decimal import Decimal
from typing import Generic, TypeVar, get_args

import httpx
import numpy as np
import pytest
from pydantic import BaseModel, Field, SecretStr

from clusterkit import (
    CacheGroup,
    ConfigError,
    Lagged,
    LoadFailed,
    LocalStore,
    Node,
    Store,
    Topic,
    UnsupportedPayload,
    UsageError,
    cache_app,
    connect,
    message,
    sync,
    web,
)
from clusterkit.dashboard.connection import NodeConnection
from tests.integration.support.web_servers import isolate_group
from tests.simulation.admin.test_dashboard import tab_on
from tests.support.bids import BID, LINE, Bid, Line
from tests.support.nodes import QUICK
from tests.unit.values.test_http_forms import Team


class Profile(BaseModel):
    full_name: str = Field(alias="fullName")
    internal: str = Field("hidden", exclude=True)
    token: SecretStr = SecretStr("hidden")


@message
@dataclass
class Balance:
    cents: int

    def __post_init__(self):
        if self.cents < 0:
            raise ValueError("overdrawn")


@pytest.fixture
def settings(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    return {"database": f"sqlite:///{tmp_path}/shop.db", "config": QUICK}


@pytest.fixture
async def node(settings):
    async with Node("shop", **settings) as opened:
        yield opened


@pytest.mark.quick
@pytest.mark.parametrize("is_client", [False, True])
async def test_a_bad_message_costs_only_the_subscribers_of_that_type_one_lagged(node, is_client):
    async with connect("shop") as client:
        cluster = client if is_client else node
        bids = cluster.topic("bids", history=1, type=Bid)
        await bids.publish(BID)
        async with bids.subscribe() as typed, cluster.topic("b*").subscribe() as untyped:
            with pytest.raises(UnsupportedPayload):
                await bids.publish("refused")
            with pytest.raises(UnsupportedPayload):
                bids.publish_nowait("refused")
            await cluster.topic("bids").publish("text")
            bids.publish_nowait(BID)
            assert [(await anext(typed)).value, await anext(typed), (await anext(typed)).value] == [BID, Lagged(1), BID]
            assert [(await anext(untyped)).value, (await anext(untyped)).value["amount"]] == ["text", "1.10"]


def test_blocking_members_and_clients_have_types(settings):
    with sync.Node("shop", **settings) as member, sync.connect("shop") as client:
        for cluster in (member, client):
            bids, topic = cluster.store("bids", type=Bid), cluster.topic("bids", type=Bid)
            bids.put("a", BID)
            with pytest.raises(UnsupportedPayload):
                bids.increment("b")
            assert cluster.store("bids").get("a")["amount"] == "1.10"
            assert bids.get("a") == bids.get("a", stale=True) == bids.with_(retry=1).update("a", lambda bid: bid) == BID
            with topic.subscribe() as messages:
                topic.publish(BID)
                assert next(messages.values()) == BID
            with pytest.raises(ConfigError, match="merge"):
                cluster.store("bids", type=Bid, merge="map")


async def test_a_merge_rule_a_secret_and_a_wrong_loader_are_refused(node):
    with pytest.raises(ConfigError, match="merge"):
        node.store("bids", type=Bid, merge="map")
    with pytest.raises(ConfigError, match="secret"):
        node.store("profiles", type=Profile)
    cache = CacheGroup(node, "bids", str.encode, type=Bid)
    with pytest.raises(LoadFailed, match="type="):
        await cache.get("a")
    assert cache.stats.entries == 0


async def test_an_update_of_a_local_store_keeps_the_readable_value(tmp_path):
    def overdraw(balance):
        balance.cents = -1
        return balance

    async with LocalStore(tmp_path / "local.db") as store:
        await store.put("a", Balance(1))
        with pytest.raises(UnsupportedPayload, match="overdrawn"):
            await store.update("a", overdraw)
        assert await store.get("a") == Balance(1)


@pytest.mark.parametrize(
    ("kind", "value", "shown"),
    [
        (Bid, BID, BID.model_dump(mode="json")),
        (Line, LINE, {"count": 2, "price": "9.9"}),
        (dict[str, datetime], {"at": BID.at}, {"at": "2026-01-01T00:00:00+00:00"}),
        (list[Profile], [Profile(fullName="x")], [{"fullName": "x", "token": "**********"}]),
    ],
)
async def test_http_and_event_streams_show_the_fields(node, kind, value, shown):
    app = cache_app(CacheGroup(node, "rows", lambda _: value, type=kind))
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as http:
        assert (await http.get("http://127.0.0.1/api?key=a")).json() == shown
    topic = node.topic("rows", type=kind)
    async with aclosing(web.event_stream(topic.subscribe(), heartbeat=None)) as events:
        await anext(events)
        await topic.publish(value)
        assert json.loads((await anext(events)).partition("data: ")[2]) == shown


async def test_the_dashboard_shows_the_fields(node):
    await node.store("bids", type=Bid).put("a", BID)
    async with tab_on(NodeConnection(node)) as tab:
        shown = str(await tab.view("value", store="bids", key="a"))
    assert "amount" in shown
    assert "1.10" in shown


async def test_what_the_command_line_shows_can_be_written_back(node):
    async def command(*words):
        program = sys.executable, "-m", "clusterkit", "--group", "shop", "-t", "20"
        process = await asyncio.create_subprocess_exec(*program, *words, stdout=asyncio.subprocess.PIPE)
        return json.loads((await process.communicate())[0])["data"]

    CacheGroup(node, "bids", lambda _: BID, type=Bid)
    await node.store("bids", type=Bid).put("a", BID)
    shown = (await command("store", "get", "bids", "a"))["value"]
    assert (await command("cache", "get", "bids", "a"))["value"] == shown
    await command("store", "put", "bids", "b", json.dumps(shown))
    assert await node.store("bids", type=Bid).get("b") == BID


@pytest.mark.parametrize("base", [CacheGroup, Store, Topic])
def test_a_subclass_can_have_its_own_type_variable(base):
    T = TypeVar("T")

    class First(Generic[T], base):  # noqa: PYI059 - programs have this order too
        pass

    class Last(base, Generic[T]):
        pass

    assert get_args(First[int]) == get_args(Last[int]) == get_args(base[int]) == (int,)


async def test_a_subclass_of_a_cache_can_name_its_loader_read(node):
    class Files(CacheGroup):
        def __init__(self):
            super().__init__(node, "files", self._read)

        async def _read(self, key):
            return key.upper()

    assert await Files().get("a") == "A"


@pytest.mark.parametrize("name", ["Offer", "Line"])
async def test_a_value_whose_class_has_changed_is_repaired_from_its_plain_item(node, name):
    changed = make_dataclass(name, [("price", Decimal)], module=__name__)
    await node.store("lines", type=Line).put("a", LINE)
    old, lines = await node.store("lines").item("a"), node.store("lines", type=changed)
    await lines.put("a", changed(Decimal(old.value["price"])), version=old.version)
    assert await lines.get("a") == changed(LINE.price)


@pytest.mark.parametrize(
    ("kind", "value"), [(Line, LINE), (list[Decimal | str], [Decimal(1)]), (dict[str, np.ndarray], {"a": np.ones(1)})]
)
async def test_a_store_without_the_type_does_not_write_back_a_typed_value(node, kind, value):
    typed, plain = node.store("lines", type=kind), node.store("lines")
    version = await typed.put("a", value)
    with pytest.raises(UsageError, match=r"'a'.*type="):
        await plain.update("a", lambda same: same)
    item = await plain.item("a")
    with pytest.raises(UsageError, match="type="):
        await plain.put("a", item.value, version=item.version)
    assert (await typed.item("a")).version == version


async def test_a_store_without_the_type_replaces_a_typed_value_by_a_scalar(node):
    await node.store("prices", type=Decimal).put("a", Decimal("1.10"))
    await node.store("prices").update("a", lambda price: str(Decimal(price) + 1))
    assert await node.store("prices", type=Decimal).get("a") == Decimal("2.10")


@message
@dataclass
class Tip:
    amount: Decimal


@pytest.mark.parametrize(("kind", "value"), [(None, np.ones(1)), (Tip, Tip(Decimal(1))), (list[int], [1])])
async def test_a_store_without_the_type_updates_a_value_that_needs_none(node, kind, value):
    await node.store("lines", type=kind).put("a", value)
    await node.store("lines").update("a", lambda same: same)
    read = await node.store("lines", type=kind).get("a")
    assert (type(read), read) == (type(value), value)


async def test_a_type_that_cannot_be_read_or_served_is_refused_before_the_first_value(node):
    with pytest.raises(ConfigError, match="Missing"):
        node.topic("teams", type=make_dataclass("Broken", [("part", "Missing")])).subscribe()
    with pytest.raises(ConfigError, match="Account"):
        cache_app(CacheGroup(node, "teams", str, type=Team))
    with pytest.raises(ConfigError, match="Account"):
        web.event_stream(node.topic("teams", type=Team).subscribe())
