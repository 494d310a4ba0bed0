"""Members that know each other through their database, with and without a connection."""

import asyncio
from dataclasses import replace

import pytest

from clusterkit import Node, connect
from clusterkit.services.store.sql.database import Database
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE
from tests.integration.cli.test_status import look, row, states
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import PASSWORD, database_name


def member(name, url):
    return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, database=url, config=QUICK)


async def test_a_member_that_only_the_database_knows_is_missed_until_it_is_met(make_storage, caplog):
    url = make_storage("postgresql").url
    async with member("a", url) as a, member("b", url) as b, member("c", url) as c:
        await a.ring.join("test")
        await b.ring.join("test")
        await c.ring.join("another-ring")
        await eventually(lambda: a.database.attendance.unreached)
        a.topic("news").publish_nowait(0)
        assert (await a.topic("news").publish(1)).missed == ("b",)
        async with connect(a.id.address, cookie=COOKIE) as client:
            assert (await client.topic("news").publish(2)).missed == ("b",)
        await eventually(lambda: "node a cannot reach b@" in caplog.text)
        assert caplog.text.count("node a cannot reach b@") == 1
        report = await look(a)
        [problem] = row(report, "database")["problems"]
        assert str(b.id) in problem["what"]
        assert "seeds" in problem["why"]
        assert not report["well"]

        await a.ring.meet(b.id.address, timeout=60)
        await eventually(lambda: not a.database.attendance.unreached and not b.database.attendance.unreached)
        assert (await a.topic("news").publish(3)).missed == ()
        assert "database" not in states(await look(a))


@pytest.mark.parametrize("leave", [True, False])
async def test_a_member_that_has_closed_is_not_missed(database, leave):
    first, second = await database.start(2)
    await first.database.roster.refresh()
    name = second.id.name
    await second.aclose(leave=leave)
    await eventually(lambda: name not in [node.name for node in first.ring.alive])
    assert (await first.topic("news").publish(1)).missed == ()


async def test_workers_with_different_folders_get_different_names(database, tmp_path, monkeypatch):
    [first] = await database.start()
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "private"))
    [second] = await database.start()
    assert (first.id.name, second.id.name) == ("shop-1", "shop-2")
    async with first.topic("news").subscribe():
        sent = await second.topic("news").publish(1)
    assert (sent.reached, sent.missed) == ((("shop-1",), ()) if database.kind == "sqlite" else ((), ("shop-1",)))


@pytest.mark.parametrize("address", ["shop", "a@127.0.0.1:0"])
async def test_an_open_node_is_recorded_as_a_member_although_the_database_is_slow(database, address, monkeypatch):
    execute = Database.execute

    async def execute_slowly(*arguments, **options):
        await asyncio.sleep(0.2)
        await execute(*arguments, **options)

    async with member("observer", database.url) as observer:
        monkeypatch.setattr(Database, "execute", execute_slowly)
        if "@" in address:
            monkeypatch.setenv("CLUSTERKIT_RING", "shop")
        async with Node(address, cookie=COOKIE, database=database.url, config=QUICK) as node:
            [record] = await observer.database.roster.refresh()
            assert (record.node, record.ring, record.is_joining) == (node.id, "shop", False)


async def test_a_node_that_has_not_found_its_cluster_says_so():
    with hold_port() as seed:
        async with Node("a@127.0.0.1:0", cookie=COOKIE, config=replace(QUICK, expected_machines=2)) as node:
            await node.ring.join("test", [f"127.0.0.1:{seed.getsockname()[1]}"], alone=True)
            assert (await node.topic("news").publish(1)).missed == ("(cluster)",)
            async with connect(node.id.address, cookie=COOKIE) as client:
                assert (await client.topic("news").publish(2)).missed == ("(cluster)",)
            report = await look(node)
            [problem] = row(report, "cluster")["problems"]
            assert "expected_machines" in problem["what"]
            assert not report["well"]


async def test_a_role_that_may_not_create_anything_is_a_full_member(postgres, make_storage, caplog):
    storage = make_storage("postgresql")
    [owner] = await storage.start()
    name = database_name(storage.url)
    postgres.sql(
        f"CREATE ROLE user_of_{name} LOGIN PASSWORD '{PASSWORD}'; REVOKE CREATE ON SCHEMA public FROM PUBLIC;"
        f" GRANT USAGE ON SCHEMA clusterkit TO user_of_{name};"
        f" GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA clusterkit TO user_of_{name}",
        name,
    )
    async with Node("shop", database=storage.url.replace("//app:", f"//user_of_{name}:"), config=QUICK) as node:
        await node.store("s").put("key", 1)
        assert node.ready
        assert [record.name for record in await owner.database.roster.refresh()] == [node.id.name]
    assert not caplog.records
