"""The records that members keep in their database."""

import asyncio
import subprocess
import sys
from dataclasses import replace
from itertools import count

import pytest

from clusterkit import Config
from clusterkit.base.identity import NodeId
from clusterkit.errors import ConfigError, NoQuorum
from clusterkit.services.store.sql import dialect as sql
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.records import LIVE, MEMBER, RESERVED, WRITE, Record
from clusterkit.services.store.sql.url import parse_url
from tests.support.nodes import eventually

SAMPLE = (
    b'{"ring":"shop","name":"shop-1","incarnation":7,"address":"10.0.0.5:7022","slot":"folder/1",'
    b'"network":"0123456789abcdef","system":"fedcba9876543210","pid":41,'
    b'"database":"postgresql-0123456789ab","device":0,"is_joining":false}'
)


@pytest.fixture
async def connect(database):
    opened = []

    async def connect():
        opened.append(await open_database(parse_url(database.url), Config(call_timeout=60)))
        return opened[-1]

    yield connect
    for connection in opened:
        await connection.aclose()


def names():
    return (f"shop-{number}" for number in count(1))


async def plant(connection, record, *, age=0.0):
    """Write the record of a process that does not renew it."""
    key = f"{MEMBER}{record.ring}\0{record.name}".encode()
    record = replace(record, database=record.database or sql.lasting_part(connection.identity))
    await connection.execute(WRITE, key, key, record.pack())
    await connection.execute("UPDATE clusterkit_entry SET expires = expires - $1 WHERE key = $2", age, key)


@pytest.mark.stored
def test_the_first_format_of_a_record_is_still_read():
    record = Record.unpack(SAMPLE)
    assert record == Record(
        "shop",
        "shop-1",
        7,
        "10.0.0.5:7022",
        "folder/1",
        "0123456789abcdef",
        "fedcba9876543210",
        41,
        "postgresql-0123456789ab",
    )
    assert record.node == NodeId("shop-1", "10.0.0.5", 7022, 7)
    assert Record.unpack(SAMPLE[:-1] + b',"later":[1]}') == record


@pytest.mark.parametrize(
    "packed",
    [b"", b"\xff", b"[]", b"{}", b"7", SAMPLE.replace(b":7,", b':"7",'), SAMPLE.replace(b"shop-1", b"\\u001b[2J")],
)
def test_an_invalid_record_is_ignored(packed):
    assert Record.unpack(packed) is None


async def test_nodes_that_start_together_get_different_names(connect):
    connections = [await connect() for _ in range(6)]
    claims = (connection.roster.claim("shop", names(), f"slot {n}") for n, connection in enumerate(connections))
    assert sorted(await asyncio.gather(*claims)) == [f"shop-{number}" for number in range(1, 7)]
    assert await (await connect()).roster.claim("other-ring", names(), "slot 9") == "shop-1"
    with pytest.raises(ConfigError, match="all names"):
        await (await connect()).roster.claim("shop", ["shop-1"], "slot 10")


async def test_a_name_is_free_after_a_clean_close(connect):
    first, second = await connect(), await connect()
    assert await first.roster.claim("shop", names(), "a") == "shop-1"
    await first.aclose()
    assert await second.roster.claim("shop", names(), "b") == "shop-1"


async def test_the_next_holder_of_a_slot_takes_over_its_name(connect):
    connection = await connect()
    await plant(connection, Record("shop", "shop-3", 5, "10.0.0.5:7022", slot="a"))
    assert await connection.roster.claim("shop", names(), "a") == "shop-3"
    assert connection.roster.records == ()


async def test_a_record_expires_before_its_name_is_free(connect):
    connection = await connect()
    await plant(connection, Record("shop", "shop-1", 5, "10.0.0.5:7022"), age=LIVE + 1)
    await plant(connection, Record("shop", "shop-2", 5, "10.0.0.6:7022"), age=RESERVED + 1)
    assert await connection.roster.claim("shop", names(), "a") == "shop-2"
    assert connection.roster.records == ()


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux says which processes share their ids")
async def test_the_record_of_a_process_that_has_exited_is_not_live(connect):
    with subprocess.Popen(["true"]) as process:
        local = replace(Record.of_this_process("shop", "shop-1", "b"), address="127.0.0.1:1", pid=process.pid)
        await eventually(lambda: local.has_seen_exit(local))  # before its parent has waited for it
    connection = await connect()
    await plant(connection, local)
    await plant(connection, replace(local, name="shop-2", system="another container"))
    assert await connection.roster.claim("shop", names(), "a") == "shop-1"
    assert [record.name for record in connection.roster.records] == ["shop-2"]


async def test_records_that_were_copied_with_the_data_do_not_count(connect):
    connection = await connect()
    await plant(connection, Record("shop", "shop-1", 5, "10.0.0.5:7022", database="sqlite-0123456789ab"))
    assert await connection.roster.claim("shop", names(), "a") == "shop-1"
    assert connection.roster.records == ()


async def test_given_names_may_be_equal_and_are_not_claimed(connect):
    first, second, third = await connect(), await connect(), await connect()
    await first.roster.announce("shop", NodeId("shop-1", "127.0.0.1", 1, 5))
    await second.roster.announce("shop", NodeId("shop-1", "127.0.0.1", 2, 6))
    assert await third.roster.claim("shop", names(), "a") == "shop-2"
    assert sorted(record.incarnation for record in third.roster.records) == [5, 6]


async def test_only_addresses_that_mean_the_member_are_offered(connect):
    connection = await connect()
    here = Record.of_this_process("shop", "near", "")
    await plant(connection, replace(here, address="127.0.0.1:1"))
    await plant(connection, replace(here, ring="other", address="127.0.0.1:2"))
    await plant(connection, Record("shop", "hidden", 1, "127.0.0.1:3", network="another"))
    await plant(connection, Record("shop", "far", 1, "10.0.0.5:4", network="another"))
    await plant(connection, Record("shop", "starting"))
    await connection.roster.announce("shop", NodeId("me", "127.0.0.1", 5, 1))
    assert await connection.roster.addresses() == ["far@10.0.0.5:4", "near@127.0.0.1:1"]


async def test_a_lost_record_is_written_again_even_if_its_name_was_taken(connect):
    owner, other = await connect(), await connect()
    await owner.roster.claim("shop", names(), "a")
    await owner.roster.announce("shop", NodeId("shop-1", "127.0.0.1", 1, 5))
    await other.roster.announce("", NodeId("observer", "127.0.0.1", 2, 1))
    usurper = Record("shop", "shop-1", 9, "10.0.0.5:7022", database=other.roster.me.database)
    changes = []
    other.roster.on_change(lambda: changes.append({record.incarnation for record in other.roster.records}))
    await other.execute(
        "UPDATE clusterkit_entry SET version = $1, value = $2 WHERE key = $3",
        b"another process",
        usurper.pack(),
        f"{MEMBER}shop\0shop-1".encode(),
    )
    await eventually(lambda: {5, 9} in changes)
    await owner.aclose()
    assert await other.roster.refresh() == (usurper,)


async def test_an_outage_is_reported_and_does_not_expire_the_others(connect):
    connection = await connect()
    roster = connection.roster
    await plant(connection, Record("shop", "shop-2", 5, "10.0.0.5:7022"))
    await roster.announce("shop", NodeId("shop-1", "127.0.0.1", 1, 5))
    query = connection.query

    async def fail(*arguments, **options):
        raise NoQuorum("the server is down")

    connection.query = fail
    await eventually(lambda: roster.failure == "the server is down")
    assert await roster.addresses() == ["shop-2@10.0.0.5:7022"]
    await connection.execute("UPDATE clusterkit_entry SET expires = expires - $1", LIVE + 1)
    connection.query = query
    assert [record.name for record in await roster.refresh()] == ["shop-2"]
    await eventually(lambda: not roster.failure)


async def test_records_leave_the_database_empty(connect):
    connection = await connect()
    await plant(connection, Record("shop", "shop-1", 5, "10.0.0.5:7022"), age=RESERVED + 1)
    await connection.tidy()
    await connection.roster.claim("shop", names(), "a")
    assert [tuple(row) for row in await connection.query(sql.NEWEST)] == [(0,)]
