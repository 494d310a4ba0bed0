"""The schema ``clusterkit`` of a new site in PostgreSQL, directly and behind PgBouncer."""

import asyncio
import os
import sys

import asyncpg
import pytest

from clusterkit import Config, ConfigError, Node, StoreError
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.postgres.outbox_table import outbox_ddl
from clusterkit.services.store.sql.postgres.tables import ddl
from clusterkit.services.store.sql.url import parse_url
from tests.integration.store.sql.schema_user import use_all
from tests.integration.support.store_members import release_environment, unpack_release
from tests.support.postgres import PASSWORD, database_name, run_pgbouncer

pytestmark = pytest.mark.slow

CONFIG = Config(call_timeout=60, watchdog=None)
VISIT = """
import asyncio, sys, clusterkit

async def main():
    async with clusterkit.Node("shop", database=sys.argv[1]) as node:
        print(await node.store("s").increment("visits"))

asyncio.run(main())
"""
REFUSAL = '"clusterkit_meta" is a composite type'
SAMPLE = """
    CREATE SCHEMA clusterkit AUTHORIZATION app;
    COMMENT ON SCHEMA clusterkit IS 'clusterkit: default';
    CREATE SCHEMA staging AUTHORIZATION app;
    COMMENT ON SCHEMA staging IS 'clusterkit: separate';
    CREATE TYPE public.clusterkit_meta AS ()"""


class Site:
    def __init__(self, postgres, url):
        self.postgres, self.url, self.name = postgres, url.partition("?")[0], database_name(url)

    def sql(self, statement):
        return self.postgres.run("psql", "-XAtq", "-v", "ON_ERROR_STOP=1", "-d", self.name, "-c", statement)

    def schemas(self):
        return self.sql("SELECT DISTINCT schemaname FROM pg_tables WHERE tablename ~ '^clusterkit' ORDER BY 1").split()

    def node(self, schema="", ring="shop"):
        return Node(ring, database=self.url + (f"?schema={schema}" if schema else ""), config=CONFIG)

    async def visit(self, schema="", ring="shop"):
        async with self.node(schema, ring) as node:
            return await node.store("s").increment("visits")

    async def visit_with(self, release, query=""):
        """Return the last line that a visit with an earlier release prints."""
        pipes = {"stdout": asyncio.subprocess.PIPE, "stderr": asyncio.subprocess.STDOUT}
        environment = os.environ | release_environment(release)
        process = await asyncio.create_subprocess_exec(
            sys.executable, "-c", VISIT, self.url + query, env=environment, **pipes
        )
        return (await process.communicate())[0].decode().splitlines()[-1]

    def restrict(self, privileges):
        """Take the database away from the role, and grant it only some privileges."""
        self.sql(f"ALTER DATABASE {self.name} OWNER TO admin; GRANT {privileges} TO app")


@pytest.fixture(params=["postgresql", "pgbouncer"])
def site(request, postgres, make_storage):
    return Site(postgres, make_storage(request.param).url)


@pytest.fixture(scope="module")
def release(tmp_path_factory):
    """The last release that put the tables into ``public``."""
    return unpack_release("9a4a7f20", tmp_path_factory.mktemp("release"))


async def test_all_tables_of_a_new_site_are_in_its_own_schema(site, caplog):
    async with site.node() as node:
        assert await use_all(node, "abc") == "cba 1"
        connection = await asyncpg.connect(site.url, statement_cache_size=0)
        async with connection.transaction():
            await node.jobs.submit("mail", [], id="d", connection=connection)
            assert await connection.fetchval("SHOW search_path") == '"$user", public'
        await connection.close()
        assert (await node.jobs.handle("d").info()).name == "mail"
        assert node.database._server._tables.can_share
    assert site.schemas() == ["clusterkit"]
    assert [await site.visit(), await site.visit("clusterkit"), await site.visit(ring="cron")] == [1, 2, 3]
    assert not [record for record in caplog.records if record.levelname != "INFO"]


async def test_nodes_that_start_at_once_agree(site):
    url = parse_url(site.url)
    databases = await asyncio.gather(*(open_database(url, CONFIG, f"ring{number}") for number in range(8)))
    for database in databases:
        await database.aclose()
    assert len({database.identity for database in databases}) == 1
    assert site.schemas() == ["clusterkit"]


@pytest.mark.parametrize("isolation", ["read committed", "repeatable read"])
async def test_commits_are_shared_behind_a_pooler(postgres, isolation):
    with run_pgbouncer(postgres, 8) as port:
        site = Site(postgres, postgres.new_database(port))
        site.sql(f"ALTER DATABASE {site.name} SET default_transaction_isolation = '{isolation}'")
        await site.visit()
        site.sql(
            "CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql"
            " AS 'BEGIN PERFORM pg_sleep(0.05); RETURN NULL; END';"
            " CREATE TRIGGER slow AFTER INSERT ON clusterkit.clusterkit_change EXECUTE FUNCTION slow()"
        )
        log = postgres.folder / "log"
        logged = len(log.read_text())

        async def count(ring):
            async with site.node(ring=ring) as node:
                for _ in range(10):
                    await node.store("s").increment("visits")

        await asyncio.gather(*(count(f"ring{number}") for number in range(6)))
        assert await site.visit() == 62
        assert site.sql("SELECT pg_relation_size('clusterkit.clusterkit_waiting') > 0") == "t"
        assert site.sql("SELECT count(*) FROM clusterkit.clusterkit_waiting") == "0"
        assert "does not exist" not in log.read_text()[logged:]


async def test_a_role_that_may_not_create_a_schema_gets_tables_in_public_and_keeps_them(site):
    site.restrict("CREATE ON SCHEMA public")
    assert await site.visit() == 1
    site.sql(f"GRANT CREATE ON DATABASE {site.name} TO app")
    assert (await site.visit(), site.schemas()) == (2, ["public"])


async def test_a_role_that_may_create_only_a_schema_gets_one(site):
    site.restrict(f"CREATE ON DATABASE {site.name}")
    assert [await site.visit(), await site.visit(), site.schemas()] == [1, 2, ["clusterkit"]]


async def test_the_printed_statements_go_where_a_node_looks(site):
    site.restrict("USAGE ON SCHEMA public")
    site.sql(ddl())
    with pytest.raises(StoreError, match="'clusterkit'.*store ddl --grant"):
        await site.visit()
    for visits in (1, 2):
        assert site.sql(f"{ddl(role='app')}\n{outbox_ddl(role='app')} SHOW search_path") == '"$user", public'
        assert (await site.visit(), site.schemas()) == (visits, ["clusterkit"])


async def test_a_site_of_an_earlier_release_stays_in_public_and_can_go_back(site, release):
    assert await site.visit_with(release) == "1"
    async with site.node() as node:
        assert await node.store("s").increment("visits") == 2
        assert await site.visit_with(release) == "3"
    site.sql(ddl())
    assert (await site.visit_with(release), site.schemas()) == ("4", ["public"])


async def test_an_earlier_release_does_not_start_empty_beside_a_new_site(postgres, release):
    site = Site(postgres, postgres.new_database())
    await site.visit()
    assert REFUSAL in await site.visit_with(release)
    assert (await site.visit_with(release, "?schema=clusterkit"), await site.visit()) == ("2", 3)


async def test_a_dump_of_the_schema_is_found_in_a_new_database(site, postgres, release):
    await site.visit()
    with pytest.raises(AssertionError, match="no matching tables"):
        postgres.run("pg_dump", "--table=clusterkit_*", site.name)
    postgres.run("pg_dump", "--schema=clusterkit", "--file=own.sql", site.name)
    copy = Site(postgres, postgres.new_database())
    postgres.run("psql", "-Xq", "--file=own.sql", copy.name)
    assert await copy.visit() == 2
    assert REFUSAL in await copy.visit_with(release)


@pytest.mark.parametrize("first", ["node", "ddl"])
async def test_a_new_site_joins_the_outbox_of_django_so_that_one_dump_has_all_tables(site, postgres, first):
    site.sql("SET ROLE app; CREATE TABLE clusterkit_django_outbox (id text)")
    if first == "ddl":
        site.sql(ddl(role="app"))
    await site.visit()
    assert "clusterkit_entry" in postgres.run("pg_dump", "--table=clusterkit_*", site.name)
    assert site.schemas() == ["public"]


@pytest.mark.parametrize(
    ("remedy", "visits"), [("DROP SCHEMA clusterkit CASCADE", 1), ("CREATE TYPE public.clusterkit_meta AS ()", 2)]
)
async def test_a_node_does_not_go_on_with_the_data_that_a_reset_of_public_has_missed(site, remedy, visits):
    await site.visit()
    site.sql("DROP SCHEMA public CASCADE; CREATE SCHEMA public AUTHORIZATION app;" + ddl())
    with pytest.raises(ConfigError) as refused:
        await site.visit()
    assert remedy in str(refused.value)

    site.sql(remedy)
    assert [await site.visit(), await site.visit()] == [visits, visits + 1]


@pytest.mark.parametrize(
    ("before", "after"), [("public", "clusterkit"), ("", "staging"), ("clusterkit", ""), ("staging", "")]
)
async def test_a_ring_does_not_start_empty_beside_its_data_unless_the_schema_says_so(site, before, after):
    for schema in {before, after} - {""}:
        site.sql(f"CREATE SCHEMA IF NOT EXISTS {schema} AUTHORIZATION app")
    await site.visit(before)
    client = await open_database(parse_url(site.url + (after and f"?schema={after}")), CONFIG)  # creates empty tables
    await client.aclose()
    with pytest.raises(ConfigError, match=f"put schema={before or 'clusterkit'} ") as refused:
        await site.visit(after)
    site.sql(str(refused.value).partition(", run ")[2])
    assert [await site.visit(after), await site.visit(after), await site.visit(before)] == [1, 2, 2]


async def test_a_refused_start_leaves_no_tables(site):
    await site.visit()
    site.sql("CREATE SCHEMA staging AUTHORIZATION app")
    with pytest.raises(ConfigError, match="put schema=clusterkit"):
        await site.visit("staging")
    with pytest.raises(ConfigError, match="Put schema=clusterkit"):
        await site.visit("public", "cron")
    assert site.schemas() == ["clusterkit"]


@pytest.mark.parametrize("privileges", ["USAGE ON SCHEMA public", "CREATE ON SCHEMA public"])
async def test_a_node_does_not_pass_over_unused_tables_in_a_schema_that_has_to_be_named(site, privileges):
    site.restrict(privileges)
    site.sql("CREATE SCHEMA clusterkit;" + ddl("clusterkit", "app"))
    with pytest.raises(ConfigError, match="schema=clusterkit.*schema=public"):
        await site.visit()
    assert (await site.visit("clusterkit"), site.schemas()) == (1, ["clusterkit"])


async def test_a_dump_of_public_that_is_restored_after_a_first_start_is_not_ignored(site, postgres):
    former = Site(postgres, postgres.new_database())
    assert [await former.visit("public"), await former.visit(), await site.visit()] == [1, 2, 1]
    postgres.run("pg_dump", "--format=custom", "--file=former.dump", former.name)
    restore = ["pg_restore", "--clean", "--if-exists", f"--dbname={site.name}", "former.dump"]
    with pytest.raises(AssertionError, match=REFUSAL):
        postgres.run(*restore)  # it goes on after the error
    with pytest.raises(ConfigError, match="both") as refused:
        await site.visit()
    assert [await site.visit(ring="blog"), await site.visit("clusterkit")] == [2, 3]

    site.sql(str(refused.value).partition(", run ")[2].partition(", and ")[0])
    postgres.run(*restore)
    assert (await site.visit(), site.schemas()) == (3, ["public"])


async def test_the_default_schema_stays_the_default_when_it_is_marked_as_separate(site):
    site.restrict(f"CREATE ON DATABASE {site.name}")
    site.sql("CREATE SCHEMA staging AUTHORIZATION app")
    await site.visit("staging")
    with pytest.raises(ConfigError, match="put schema=staging") as refused:
        await site.visit()
    site.sql(str(refused.value).partition(", run ")[2])
    assert [await site.visit(), await site.visit(), site.schemas()] == [1, 2, ["clusterkit", "staging"]]


async def test_a_role_with_the_name_of_the_schema_keeps_its_search_path(postgres):
    site = Site(postgres, postgres.new_database().replace("app:", "clusterkit:"))
    site.sql(f"CREATE ROLE clusterkit LOGIN PASSWORD '{PASSWORD}' IN ROLE app")
    try:
        await site.visit()
        assert site.sql("SET ROLE clusterkit; SELECT current_schema()") == "public"
    finally:
        site.sql("DROP OWNED BY clusterkit; DROP ROLE clusterkit")


async def test_another_ring_does_not_share_a_schema_that_was_named(site):
    site.sql("CREATE SCHEMA clusterkit AUTHORIZATION app")
    assert [await site.visit("clusterkit"), await site.visit(ring="blog")] == [1, 1]
    assert site.schemas() == ["clusterkit", "public"]


async def test_a_role_with_a_search_path_of_its_own_is_a_separate_site(postgres):
    site = Site(postgres, postgres.new_database())
    await site.visit()
    role = f"{site.name}_staging"
    site.sql(f"CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA AUTHORIZATION {role}")
    staging = Site(postgres, site.url.replace("app:", f"{role}:"))
    assert [await staging.visit(), await site.visit(), site.schemas()] == [1, 2, ["clusterkit", role]]


@pytest.mark.parametrize("schema", ['It\'s "odd" $1', "clusterkit_job"])
async def test_any_name_of_a_schema_works(site, schema):
    site.sql(f"""CREATE SCHEMA "{schema.replace('"', '""')}" AUTHORIZATION app""")
    async with site.node(schema) as node:
        assert await use_all(node, "abc") == "cba 1"


@pytest.mark.stored
@pytest.mark.essential
async def test_the_marks_of_schemas_are_recognized(postgres):
    site = Site(postgres, postgres.new_database())
    site.sql(SAMPLE + ";" + ddl("clusterkit", "app"))
    assert [await site.visit(), await site.visit("staging"), await site.visit("clusterkit")] == [1, 1, 2]
    site.sql("DROP TYPE public.clusterkit_meta")
    assert await site.visit() == 3


@pytest.mark.stored
@pytest.mark.essential
async def test_the_mark_of_a_separate_default_schema_is_recognized(postgres):
    site = Site(postgres, postgres.new_database())
    site.sql("CREATE SCHEMA staging AUTHORIZATION app; CREATE SCHEMA clusterkit;" + ddl("clusterkit", "app"))
    site.sql("COMMENT ON SCHEMA clusterkit IS 'clusterkit: default, separate'")
    assert [await site.visit("staging"), await site.visit(), await site.visit("clusterkit")] == [1, 1, 2]
