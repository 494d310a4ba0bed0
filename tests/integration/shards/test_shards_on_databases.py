"""Shards whose rows are in SQLite or PostgreSQL, where no member leads and a query selects each owner's rows."""

import asyncio
from collections import Counter

import pytest

from clusterkit import connect
from clusterkit.services.store.sql.database import Database
from tests.integration.shards.ledger_app import Ledger, open_everywhere
from tests.support.nodes import QUICK

# Their order differs between code points, UTF-16 and the usual collations, and some are special in patterns.
KEYS = ["a", "A", "a b", "a%", "a_", "a'\\", "é", "e\u0301", "ключ", "鍵", "\uffff", "😀", "\U0010ffff", "é" * 100]


async def keys_in(ledger):
    return sorted(key for part in await ledger.call_all(Ledger.starting_with, "") for key in part)


async def test_members_and_a_client_call_keys_and_change_all_rows(database):
    nodes = await database.start(3)
    ledgers = await open_everywhere(nodes)
    for neighbour in ("ledge", "ledger2"):
        await nodes[0].store(neighbour).put("other", ["first"])

    async with connect("shop", config=QUICK) as client:
        for number, ledger in enumerate([*ledgers, client.shards(Ledger, "ledger")]):
            lengths = await asyncio.gather(*(ledger.proxy.append(key, "first") for key in KEYS))
            assert lengths == [1] * len(KEYS)
            assert await keys_in(ledger) == sorted(KEYS)

            await ledger.proxy.append("é", str(number))
            await ledger.call_all(Ledger.append_to_all, "all")
            expected = {key: ["first", "all"] for key in KEYS} | {"é": ["first", str(number), "all"]}
            assert {key: value async for key, value in nodes[0].store("ledger").items()} == expected

            for entry in ("first", "all"):
                await ledger.call_all(Ledger.remove, entry)
            assert await keys_in(ledger) == ["é"]
            await ledger.call_all(Ledger.remove, str(number))
    assert await nodes[0].store("ledger2").get("other") == ["first"]


async def test_a_hot_key_takes_each_write_once_from_members_scans_and_the_store(database):
    nodes = await database.start(3)
    ledgers = await open_everywhere(nodes)
    await ledgers[0].proxy.append("hot", "first")

    async def append(number):
        ledger, entry = ledgers[number % 3], str(number)
        if number % 50 == 0:
            await ledger.call_all(Ledger.append_to_all, entry)
        elif number % 50 == 1:
            await nodes[number % 3].store("ledger").update("hot", lambda entries: [*entries, entry])
        else:
            length = await ledger.proxy.append("hot", entry)
            assert (await ledger.proxy.entries("hot"))[length - 1] == entry

    await asyncio.gather(*map(append, range(300)))
    assert Counter(await ledgers[1].proxy.entries("hot")) == Counter(["first", *map(str, range(300))])


@pytest.mark.slow
async def test_a_scan_of_several_batches_fetches_each_row_once_and_changes_it_once(database, monkeypatch):
    nodes = await database.start(3)
    ledger = (await open_everywhere(nodes))[0]
    store, keys = nodes[0].store("ledger"), sorted(f"{key} {number}" for key in KEYS for number in range(1_700))
    for start in range(0, len(keys), 2_000):
        await store.put_many({key: [key] for key in keys[start : start + 2_000]})

    fetched, query = Counter(), Database.query

    async def counting_query(*arguments, **options):
        rows = await query(*arguments, **options)
        fetched.update(row[0] for row in rows if isinstance(row[0], bytes) and row[0].startswith(b"ledger\0"))
        return rows

    with monkeypatch.context() as patch:
        patch.setattr(Database, "query", counting_query)
        parts = await ledger.call_all(Ledger.starting_with, "")
    assert len(parts) > len(nodes)
    assert sorted(key for part in parts for key in part) == keys
    assert fetched == Counter(f"ledger\0{key}".encode() for key in keys)

    await ledger.call_all(Ledger.append_to_all, "all")
    assert {key: value async for key, value in store.items()} == {key: [key, "all"] for key in keys}
