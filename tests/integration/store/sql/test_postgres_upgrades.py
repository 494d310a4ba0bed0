"""When PostgreSQL's tables are created and for whom, and the manual's commands for a database that 0.5.0 has left."""

import asyncio
import os
import subprocess
import sys
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from clusterkit import Node, StoreError
from clusterkit.jobs.storage import index
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.postgres.tables import ddl
from clusterkit.services.store.sql.url import parse_url
from tests.integration.store.sql import schema_user
from tests.integration.store.sql.schema_user import CONFIG, enqueue, newest, use_all, visit
from tests.integration.support.store_members import release_environment, unpack_release
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import PASSWORD, TIMEOUT, database_name, run_postgres

pytestmark = pytest.mark.slow

DROP_OPTIONAL = """DROP TABLE clusterkit_job, clusterkit_job_summary, clusterkit_job_time, clusterkit_job_time_summary,
    clusterkit_disposable;"""
TABLES = "FROM pg_class WHERE relname LIKE 'clusterkit%' AND relkind = 'r'"
BY_TIME = "SELECT count(*) FROM clusterkit_job_time"


class Shop:
    """A new database, whose schema belongs to the role ``app``."""

    def __init__(self, server, schema="clusterkit"):
        self.server, self.schema = server, schema
        self.url = server.new_database(options=f"?sslmode=disable&schema={schema}")
        self.name = database_name(self.url)
        self.sql(f"CREATE SCHEMA IF NOT EXISTS {schema} AUTHORIZATION app")

    def sql(self, statement):
        return self.server.sql(f"SET search_path = {self.schema}; {statement}", self.name)

    def node(self, role="app"):
        return Node("shop", database=self.url.replace("app:", f"{role}:"), config=CONFIG)

    def new_role(self, suffix, options=""):
        self.sql(f"CREATE ROLE {self.name}_{suffix} LOGIN PASSWORD '{PASSWORD}' {options}")
        return f"{self.name}_{suffix}"

    def dump(self, *options):
        lines = self.server.run("pg_dump", *options, self.name).splitlines()
        return [line for line in lines if not line.startswith(("\\restrict", "\\unrestrict"))]  # they have a random key

    def follow(self, page, words, folder):
        """Run the manual's block that has some words, as the administrator. Return whether it succeeds."""
        [command] = [block.text for block in blocks_of(ROOT / "docs/operations" / page) if words in block.text]
        path = os.pathsep.join([str(self.server._programs), str(Path(sys.executable).parent), os.environ["PATH"]])
        place = {"PGHOST": str(self.server.folder), "PGPORT": str(self.server.port), "PGUSER": "admin"}
        environment = os.environ | place | {"PATH": path, "SUBSCRIBER": self.name}
        arguments = ["/bin/sh", "-c", command.replace("dbname=shop", f"dbname={self.name}")]
        return not subprocess.run(arguments, cwd=folder, env=environment, timeout=TIMEOUT, check=False).returncode

    async def until(self, query, answer):
        async with asyncio.timeout(60):
            while await asyncio.to_thread(self.sql, query) != answer:
                await asyncio.sleep(0.1)


@pytest.fixture
def shop(postgres):
    return Shop(postgres)


@pytest.fixture(autouse=True)
def _few(monkeypatch):
    monkeypatch.setattr(index, "_FEW", schema_user.FEW)


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    return unpack_release("69535a52", tmp_path_factory.mktemp("release"))


@asynccontextmanager
async def earlier_member(release, shop):
    pipes = {"stdin": asyncio.subprocess.PIPE, "stdout": asyncio.subprocess.PIPE}
    environment = os.environ | release_environment(release)
    command = sys.executable, schema_user.__file__, shop.url
    process = await asyncio.create_subprocess_exec(*command, env=environment, **pipes)

    async def answer():
        return (await asyncio.wait_for(process.stdout.readline(), TIMEOUT)).decode().strip()

    async def ask(line):
        process.stdin.write(f"{line}\n".encode())
        return await answer()

    try:
        assert Path(await answer()).is_relative_to(release)
        yield ask
        process.stdin.close()
        assert await asyncio.wait_for(process.wait(), TIMEOUT) == 0
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def test_an_open_node_has_what_ddl_prints_and_fills_the_index_by_time_only_when_needed(shop, postgres):
    printed = Shop(postgres)
    printed.sql(f"SET ROLE app; {ddl()}")
    async with shop.node() as node:
        assert (at_first := shop.dump("--schema-only")) == printed.dump("--schema-only")
        await enqueue(node, "bdac")
        assert shop.sql(BY_TIME) == "0"
        assert (await use_all(node, "e"), shop.sql(BY_TIME)) == ("ecadb 1", "5")
        assert await index.TimeIndex(node.database).is_usable(creates=False)  # so the upkeep of others follows it
    assert shop.dump("--schema-only") == at_first
    [empty] = [block.text for block in blocks_of(ROOT / "docs/operations/postgresql.md") if "DROP TABLE" in block.text]
    assert shop.sql(f"{empty} SELECT count(*) {TABLES}") == "0"


async def test_added_tables_have_the_owner_and_the_grants_of_the_others(shop, caplog):
    web, deploy, reports = shop.new_role("web"), shop.new_role("deploy", "IN ROLE app"), shop.new_role("reports")
    shop.sql(f"SET ROLE app; {ddl('clusterkit', web)} GRANT SELECT ON ALL TABLES IN SCHEMA clusterkit TO {reports}")
    complete = shop.dump("--schema-only")
    shop.sql(DROP_OPTIONAL)
    url = parse_url(shop.url.replace("app:", f"{deploy}:"))
    await (await open_database(url, CONFIG)).aclose()  # a newer client or command is no upgrade
    assert shop.sql(f"SELECT count(*) {TABLES}") == "5"
    for database in await asyncio.gather(*(open_database(url, CONFIG, "shop") for _ in range(4))):
        await database.aclose()
    assert shop.dump("--schema-only") == complete
    async with shop.node(web) as node:
        assert (await use_all(node, "bac"), shop.sql(BY_TIME)) == ("cab 1", "3")
    assert not caplog.messages


async def test_a_role_with_create_that_is_not_the_owner_adds_tables_for_both_but_no_routine(shop):
    web = shop.new_role("web")
    shop.sql(f"SET ROLE app; {ddl('clusterkit', web)} {DROP_OPTIONAL} GRANT CREATE ON SCHEMA clusterkit TO {web}")
    shop.sql("DROP TABLE clusterkit_waiting")
    shop.sql("DROP ROUTINE clusterkit_share, clusterkit_assume, clusterkit_lead, clusterkit_follow")
    async with shop.node(web) as node:
        assert (await use_all(node, "bac"), shop.sql("SELECT to_regproc('clusterkit_share')")) == ("cab 1", "")
    async with shop.node() as node:
        assert (await use_all(node, "d"), shop.sql(BY_TIME)) == ("dcab 2", "4")


async def test_a_role_without_create_works_without_the_optional_tables_and_never_adds_them_later(shop, caplog):
    web = shop.new_role("web")
    shop.sql(ddl("clusterkit", web) + DROP_OPTIONAL)
    async with shop.node(web) as node:
        assert not caplog.messages
        shop.sql(f"GRANT CREATE ON SCHEMA clusterkit TO {web}")
        await enqueue(node, "bac")
        assert await newest(node) == "cab"
        with pytest.raises(StoreError, match="store ddl --schema clusterkit") as refused:
            await visit(node)
        assert (refused.value.executed, shop.sql(f"SELECT count(*) {TABLES}")) == ("no", "5")
        await asyncio.to_thread(shop.sql, ddl("clusterkit", web))
        assert await visit(node) == 1


@pytest.mark.parametrize("summary", ["clusterkit_job_summary", "clusterkit_job_time_summary"])
async def test_jobs_work_on_a_former_subscriber_that_has_not_copied_an_index(shop, summary):
    shop.sql(f"SET ROLE app; {ddl()} TRUNCATE {summary}")
    async with shop.node() as node:
        assert await use_all(node, "bac") == "cab 1"


@pytest.mark.stored
async def test_a_stored_index_by_time_and_stored_disposable_data_are_continued(shop, release):
    async with earlier_member(release, shop) as ask:
        assert (await ask("use_all bda"), shop.sql(BY_TIME)) == ("adb 1", "3")
    async with shop.node() as node:
        assert (await use_all(node, "c"), shop.sql(BY_TIME)) == ("cadb 2", "4")


@pytest.mark.parametrize(("schema", "words"), [("clusterkit", "DROP SCHEMA"), ("public", "shop backup.dump")])
@pytest.mark.stored
async def test_the_manual_restores_a_backup_from_before_the_upgrade_or_changes_nothing(
    postgres, release, tmp_path, schema, words
):
    shop, backup = Shop(postgres, schema), tmp_path / "backup.dump"
    reader = shop.new_role("reader")
    shop.sql(f"CREATE TABLE public.orders AS SELECT 1 AS id; GRANT SELECT ON public.orders TO {reader}")
    shop.sql("SELECT lo_from_bytea(0, 'logo')")  # a script may have a COMMIT after the large objects
    async with earlier_member(release, shop) as ask:
        await ask("enqueue bda")
    shop.dump("--format=custom", "--file=before.dump")
    saved = (postgres.folder / "before.dump").read_bytes()
    async with shop.node() as node:
        assert await use_all(node, "c") == "cadb 1"
    shop.sql(f"UPDATE public.orders SET id = 2; DROP OWNED BY {reader}; DROP ROLE {reader}")

    present = shop.dump()
    for content in (b"", saved[: len(saved) // 2], saved[:-200], saved):  # the whole one fails at its last GRANT
        backup.write_bytes(content)
        assert not shop.follow("backup.md", words, tmp_path)
        assert shop.dump() == present

    shop.new_role("reader")
    assert shop.follow("backup.md", words, tmp_path)
    assert shop.sql("TABLE public.orders") == "1"
    async with shop.node() as node:
        await enqueue(node, "e")
        assert await newest(node) == "eadb"


@pytest.mark.stored
async def test_a_subscriber_that_is_prepared_as_in_the_manual_follows_the_upgrade(postgres, release, tmp_path):
    with run_postgres() as publisher:
        publisher.sql("ALTER SYSTEM SET wal_level = logical")
        publisher.stop()
        publisher.start()
        shop, copy = Shop(publisher), Shop(postgres)
        async with earlier_member(release, shop) as ask:
            await ask("enqueue bda")
        copy.sql("\n".join(shop.dump("--schema-only", "--clean", "--if-exists")))
        shop.sql("CREATE PUBLICATION shop FOR ALL TABLES")
        source = f"host={publisher.folder} port={publisher.port} user=admin dbname={shop.name}"
        postgres.sql(f"CREATE SUBSCRIPTION shop CONNECTION '{source}' PUBLICATION shop", copy.name)
        try:
            assert copy.follow("upgrading.md", "store ddl", tmp_path)
            async with shop.node() as node:
                await use_all(node, "c")
                await copy.until("SELECT count(*) FROM clusterkit_job", "4")
                assert await asyncio.to_thread(copy.follow, "upgrading.md", "REFRESH", tmp_path)
                await copy.until("SELECT count(value) FROM clusterkit_job_time_summary", "1")
                await copy.until(BY_TIME, "4")
        finally:
            postgres.sql("DROP SUBSCRIPTION shop", copy.name)
        assert copy.dump("--schema-only", "-O", "-x") == shop.dump("--schema-only", "-O", "-x", "--no-publications")
