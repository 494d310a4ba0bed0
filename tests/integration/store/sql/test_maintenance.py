"""Maintenance of a hosted PostgreSQL while members run, also of a database that release 0.3 has left."""

import asyncio
import logging

import asyncpg
import pytest

from clusterkit import Config, ConfigError, Node, StoreError
from clusterkit.errors import WrongDatabase
from clusterkit.services.store.sql.postgres.tables import ddl
from tests.integration.store.sql.released_member import CONFIG, RELEASE, Shop, released_member
from tests.integration.support.store_members import unpack_release
from tests.support.distant import Distant
from tests.support.nodes import COOKIE, QUICK, eventually
from tests.support.postgres import OUR_TABLES, PASSWORD, database_name

pytestmark = pytest.mark.slow

TABLES = ("clusterkit_meta", "clusterkit_entry", "clusterkit_change", "clusterkit_request")


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return unpack_release(RELEASE, tmp_path_factory.mktemp("release"))


@pytest.fixture
def storage(make_storage):
    return make_storage("postgresql")


async def test_writes_continue_under_the_locks_of_maintenance(storage):
    [node] = await storage.start(config=CONFIG)
    shop, connection = Shop(node), await asyncpg.connect(storage.url, server_settings=OUR_TABLES)
    try:
        async with connection.transaction():
            await connection.execute("ANALYZE")  # VACUUM and REINDEX CONCURRENTLY take the same lock
            await shop.count_under_lock(1)
            assert (await shop.count(1), await shop.add()) == ([1], 1)
        counting = asyncio.create_task(shop.count(50))
        for table in TABLES:
            await connection.execute(f"VACUUM {table}")
            await connection.execute(f"REINDEX TABLE CONCURRENTLY {table}")
        assert await counting == list(range(2, 52))
    finally:
        await connection.close()


async def test_commits_take_turns_with_each_other_and_with_the_former_function(storage):
    [node] = await storage.start(config=CONFIG)
    connection = await asyncpg.connect(storage.url, server_settings=OUR_TABLES)
    commit = "SELECT clusterkit_commit('', 0, NULL, NULL, '{}', '{}', '{}', '{}', '{}', '{}', '{}')"
    waiting = "SELECT EXISTS (SELECT FROM pg_locks JOIN pg_database ON database = oid WHERE NOT granted AND datname = current_database())"
    try:
        for holder in (commit, "LOCK TABLE clusterkit_meta IN EXCLUSIVE MODE"):
            for write in (node.store("s").put, node.store("s").increment):
                async with connection.transaction():
                    await connection.execute(holder)
                    writing = asyncio.create_task(write("key", 1))
                    while not await connection.fetchval(waiting):
                        assert not writing.done()
                await writing
    finally:
        await connection.close()


@pytest.mark.stored
async def test_a_role_that_cannot_replace_the_function_works_and_is_told_what_to_do(postgres, storage, release, caplog):
    async with released_member(release, storage.url) as ask:
        await ask("count", 1)
    name = database_name(storage.url)
    postgres.sql("ALTER FUNCTION clusterkit_commit OWNER TO admin", name)
    [node] = await storage.start()
    assert (await Shop(node).count(1), node.database.can_add) == ([2], False)
    [warning] = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
    assert "clusterkit store ddl --schema public" in warning
    postgres.sql(ddl("public", "app"), name)
    await eventually(lambda: node.database.can_add)
    assert await Shop(node).count(1) == [3]


# -- a copy takes the place of the database


def restore(postgres, name):
    postgres.run("pg_dump", "--format=custom", f"--file={name}.dump", name)
    postgres.sql(f"DROP DATABASE {name} WITH (FORCE)")
    postgres.sql(f"CREATE DATABASE {name} OWNER app")
    postgres.run("pg_restore", "--single-transaction", f"--dbname={name}", f"{name}.dump")


def restore_in_place(postgres, name):
    postgres.run("pg_dump", "--format=custom", f"--file={name}.dump", name)
    postgres.run("pg_restore", "--clean", "--single-transaction", f"--dbname={name}", f"{name}.dump")


async def container(storage, monkeypatch, host, url=None):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(storage.folder / host))
    config = Config(discovery="database", call_timeout=60)
    node = Node("shop", database=url or storage.url, cookie=COOKIE, listen=f"{host}:0", config=config)
    storage.nodes.append(await node.open())
    return node


@pytest.mark.parametrize("move", [restore, restore_in_place])
@pytest.mark.parametrize("newcomer", ["worker", "container"])
async def test_a_new_member_joins_those_that_ran_through_a_restore(postgres, storage, monkeypatch, move, newcomer):
    running = Shop(await container(storage, monkeypatch, "127.0.0.1"))
    await running.count_under_lock(1)
    before = running.node.database.identity
    move(postgres, database_name(storage.url))  # it blocks, so that the running member has noticed nothing yet
    new = Shop(await container(storage, monkeypatch, "127.0.0.1" if newcomer == "worker" else "127.0.0.2"))
    await eventually(lambda: len(new.node.ring.alive) == len(running.node.ring.alive) == 2)
    assert new.node.id.name != running.node.id.name
    assert new.node.database.identity == running.node.database.identity != before
    await asyncio.gather(new.count_under_lock(2), running.count_under_lock(2))
    assert (await new.store.get("locked"), await new.add(), await running.add()) == (5, 1, 2)


async def test_a_member_continues_after_a_restore_that_met_it_preparing_a_statement(postgres, storage, monkeypatch):
    [node] = await storage.start(config=CONFIG)
    await node.store("s").put("key", 1)
    prepare, restores = asyncpg.Connection.prepare, []

    async def prepare_and_restore(connection, sql, **options):
        statement = await prepare(connection, sql, **options)
        if "AS probe" in sql and not restores:
            restores.append(sql)
            restore_in_place(postgres, database_name(storage.url))
        return statement

    monkeypatch.setattr(asyncpg.Connection, "prepare", prepare_and_restore)
    await node.database.query("SELECT count(*) AS probe FROM clusterkit_entry")
    assert restores
    assert await node.store("s").increment("key") == 2


async def test_members_follow_a_database_that_was_renamed_behind_their_url(postgres, storage):
    name = database_name(storage.url)
    async with Distant(postgres.port, 0) as proxy:  # like a pooler that maps the name
        alias = storage.url.replace(f":{postgres.port}/", f":{proxy.port}/")
        async with Node("shop", database=alias, config=CONFIG) as running:
            await running.store("s").put("key", 1)
            postgres.sql(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
            postgres.sql(f"SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = '{name}'")
            renamed = name.replace("shop", "sale")
            postgres.sql(f"ALTER DATABASE {name} RENAME TO {renamed}; ALTER DATABASE {renamed} ALLOW_CONNECTIONS true")
            proxy.rewrite = lambda data: data.replace(f"database\0{name}\0".encode(), f"database\0{renamed}\0".encode())
            async with Node("shop", database=storage.url.replace(name, renamed), config=CONFIG) as new:
                assert (len(new.ring.alive), await new.store("s").get("key")) == (2, 1)


async def test_a_restored_copy_beside_the_original_stays_apart(postgres, storage, make_storage, monkeypatch):
    original = await container(storage, monkeypatch, "127.0.0.1")
    await original.store("s").put("key", "original")
    staging = make_storage("postgresql")
    postgres.run("pg_dump", "--format=custom", "--file=staging.dump", database_name(storage.url))
    postgres.run("pg_restore", f"--dbname={database_name(staging.url)}", "staging.dump")
    with pytest.raises(WrongDatabase):
        await container(storage, monkeypatch, "127.0.0.1", staging.url)
    copy = await container(storage, monkeypatch, "127.0.0.2", staging.url)
    await copy.store("s").put("key", "copy")
    assert (len(copy.ring), copy.database.roster.records) == (1, ())
    with pytest.raises(WrongDatabase, match="copy"):  # so members that only partly follow a restore report that
        await copy.kernel.links.check_database(original.id.host, original.id.port)
    assert await original.store("s").get("key") == "original"


async def test_a_running_member_does_not_follow_to_unrelated_tables(postgres, storage):
    [node] = await storage.start()
    postgres.sql(f"DROP TABLE {', '.join(TABLES)}; SET ROLE app; {ddl('clusterkit')}", database_name(storage.url))
    with pytest.raises(StoreError, match="another database"):
        await node.database.identify()


# -- which database and schema


@pytest.fixture
def role(postgres, storage, monkeypatch):
    """Give the variables of a role that has a database of its own name, and may use that of ``storage``."""
    name = f"{database_name(storage.url)}_role"
    postgres.sql(f"CREATE ROLE {name} LOGIN PASSWORD '{PASSWORD}' IN ROLE app")
    postgres.sql(f"CREATE DATABASE {name} OWNER {name}")
    for key, value in {"PGHOST": "127.0.0.1", "PGPORT": postgres.port, "PGUSER": name, "PGPASSWORD": PASSWORD}.items():
        monkeypatch.setenv(key, str(value))
    return name


async def visit(url, group="shop"):
    async with Node(group, database=url, config=QUICK) as node:
        return await node.store("s").increment("count")


@pytest.mark.parametrize("source", ["PGDATABASE", "service"])
@pytest.mark.stored
async def test_data_that_the_release_left_in_the_database_of_the_role_is_pointed_out(
    postgres, storage, release, role, monkeypatch, source
):
    name, url = database_name(storage.url), "postgresql://"
    if source == "service":
        (storage.folder / "services").write_text(f"[shop]\ndbname={name}\n")
        monkeypatch.setenv("PGSERVICEFILE", str(storage.folder / "services"))
        url += "?service=shop"
    else:
        monkeypatch.setenv("PGDATABASE", name)
    async with released_member(release, url) as ask:
        await ask("count", 5)
    with pytest.raises(ConfigError, match=f"database '{role}'"):
        await visit(url)
    assert postgres.sql("SELECT count(*) FROM pg_tables WHERE tablename LIKE 'clusterkit%'", name) == "0"
    assert await visit(url, "blog") == 1  # another application has never used them
    with pytest.raises(ConfigError, match=f"database '{role}'"):
        await visit(url)
    assert await visit(f"postgresql://127.0.0.1/{role}") == 6
    assert [await visit(f"postgresql://127.0.0.1/{name}"), await visit(url)] == [2, 3]


async def test_the_database_of_the_role_need_not_exist(postgres, storage, role, monkeypatch, caplog):
    postgres.sql(f"DROP DATABASE {role}")
    monkeypatch.setenv("PGDATABASE", database_name(storage.url))
    assert [await visit("postgresql://"), await visit(f"postgresql:///{database_name(storage.url)}")] == [1, 2]
    assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


@pytest.mark.parametrize("rights", ["", "SELECT"])
async def test_a_role_with_its_own_schema_ignores_tables_that_it_may_not_write(postgres, storage, rights):
    name = database_name(storage.url)
    assert [await visit(storage.url) for _ in range(2)] == [1, 2]
    postgres.sql(f"CREATE ROLE {name} LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA AUTHORIZATION {name}", name)
    if rights:
        postgres.sql(f"GRANT {rights} ON ALL TABLES IN SCHEMA public TO {name}", name)
    assert [await visit(storage.url.replace("app:", f"{name}:")) for _ in range(2)] == [1, 2]
    assert await visit(storage.url) == 3
