"""Which schema of PostgreSQL has a node's tables, and who creates them."""

import asyncio
import subprocess
import sys

import pytest
import trustme

from clusterkit import ConfigError, Node, StoreError
from clusterkit.base.introspection.loops import descriptors_of
from clusterkit.services.store.detached import DetachedStores
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import PASSWORD, database_name

pytestmark = pytest.mark.slow

BLOG_FIRST = "&options=-csearch_path%3Dblog,public"


class Server:
    """A database with the schema ``blog``."""

    def __init__(self, postgres, url):
        self.url = url
        self._postgres = postgres
        self.sql("CREATE SCHEMA blog AUTHORIZATION app")

    def sql(self, statement):
        return self._postgres.sql(statement, database_name(self.url))

    def schemas(self):
        return self.sql("SELECT schemaname FROM pg_tables WHERE tablename = 'clusterkit_meta' ORDER BY 1").split()

    async def visit(self, ring, parameters=""):
        """Start a node, and return how many have done so in its tables."""
        async with Node(ring, database=self.url + parameters, config=QUICK) as node:
            return await node.store("s").update("visits", lambda count: (count or 0) + 1)


@pytest.fixture
def server(postgres, make_storage):
    return Server(postgres, make_storage("postgresql").url)


async def print_ddl(*arguments):
    command = [sys.executable, "-m", "clusterkit", "store", "ddl", *arguments]
    return await asyncio.to_thread(subprocess.check_output, command, text=True)


async def test_the_tables_of_another_ring_in_a_later_schema_are_refused(server):
    await server.visit("shop")
    with pytest.raises(ConfigError, match="schema=clusterkit.*schema=blog"):
        await server.visit("blog", BLOG_FIRST)
    with pytest.raises(ConfigError, match="schema=clusterkit"):
        await Node("one@127.0.0.1:0", database=server.url + BLOG_FIRST, config=QUICK, cookie="c" * 32).open()
    assert server.schemas() == ["clusterkit"]
    assert await server.visit("blog", f"{BLOG_FIRST}&schema=blog") == 1
    assert await server.visit("blog", BLOG_FIRST) == 2
    assert await server.visit("third", f"{BLOG_FIRST}&schema=clusterkit") == 2


async def test_a_ring_keeps_its_tables_when_a_schema_appears_before_them(server):
    await server.visit("shop")
    server.sql("CREATE SCHEMA AUTHORIZATION app")  # "$user" is first in the default search path
    assert (await server.visit("shop"), server.schemas()) == (2, ["clusterkit"])


async def test_a_ring_does_not_switch_to_tables_that_appear_before_its_own(server):
    await server.visit("shop")
    server.sql("CREATE SCHEMA AUTHORIZATION app")
    with pytest.raises(ConfigError, match="schema=app only after"):
        await server.visit("blog")
    assert await server.visit("blog", "&schema=app") == 1
    with pytest.raises(ConfigError, match="'shop' has used.*schema=clusterkit"):
        await server.visit("shop")
    assert await server.visit("shop", "&schema=clusterkit") == 2
    assert await server.visit("blog") == 2


async def test_neither_does_a_node_that_joins_its_ring_later(server):
    async def start(parameters=""):
        async with Node("one@127.0.0.1:0", database=server.url + parameters, config=QUICK, cookie="c" * 32):
            pass

    await start()
    server.sql("CREATE SCHEMA AUTHORIZATION app")
    server.sql("COMMENT ON SCHEMA app IS 'clusterkit: separate'")
    await start("&schema=app")
    with pytest.raises(ConfigError, match="has used.*schema=clusterkit"):
        await start()


async def test_neither_does_a_running_node(server):
    async with Node("shop", database=server.url, config=QUICK) as node:
        store = node.store("s")
        await store.put("owner", "shop")
        server.sql("CREATE SCHEMA AUTHORIZATION app")
        await server.visit("blog", "&schema=app")
        assert await store.get("owner") == "shop"
        server.sql(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity"
            " WHERE datname = current_database() AND pid <> pg_backend_pid()"
        )
        assert await store.get("owner") == "shop"
        with pytest.raises(StoreError, match="other tables"):
            await DetachedStores.open(node.kernel, node.store.backend)


async def test_a_lock_shows_that_an_earlier_release_has_used_the_tables(server):
    async with Node("shop", database=server.url, config=QUICK) as node:
        await node.once("migration", lambda: asyncio.sleep(0))
    server.sql(r"DELETE FROM clusterkit_entry WHERE substr(key, 1, 3) = '\x000075'")
    with pytest.raises(ConfigError, match="schema="):
        await server.visit("sho", BLOG_FIRST)
    assert (await server.visit("shop", BLOG_FIRST), server.schemas()) == (1, ["clusterkit"])


async def test_empty_tables_in_a_later_schema_are_used_at_every_start(server):
    server.sql(await print_ddl("--grant", "app"))
    assert [await server.visit("blog", BLOG_FIRST) for _ in range(2)] == [1, 2]
    assert server.schemas() == ["clusterkit"]


async def test_a_role_that_may_not_create_starts_after_the_printed_statements(server):
    role, schema = f"{database_name(server.url)}_user", 'My "app" ON clusterkit_'
    server.sql(f"""CREATE ROLE {role} LOGIN PASSWORD '{PASSWORD}'; CREATE SCHEMA "My ""app"" ON clusterkit_" """)
    server.url = server.url.replace("app:", f"{role}:")
    with pytest.raises(StoreError, match="clusterkit store ddl"):
        await server.visit("shop")
    with pytest.raises(ConfigError, match="schema="):
        await server.visit("shop", f"&schema={schema}")
    server.sql(await print_ddl("--schema", schema, "--grant", role))
    assert [await server.visit("shop", f"&schema={schema}") for _ in range(2)] == [1, 2]


async def test_behind_a_pooler_the_named_schema_need_not_be_in_the_search_path(postgres, make_storage):
    server = Server(postgres, make_storage("pgbouncer").url)
    assert await server.visit("blog", "?schema=blog") == 1
    assert await server.visit("shop", "?schema=public&pgbouncer=true") == 1
    assert server.schemas() == ["blog", "public"]


@pytest.mark.parametrize("kind", ["postgresql", "pgbouncer"])
async def test_an_unknown_parameter_is_refused_by_name(make_storage, kind):
    url = make_storage(kind).url.partition("?")[0]
    with pytest.raises(ConfigError, match="sslaccept"):
        await Node("shop", database=f"{url}?sslaccept=strict", config=QUICK).open()

    # The driver raises before the server has answered the shutdown of TLS, so the socket closes a little later.
    await eventually(lambda: not descriptors_of(asyncio.get_running_loop()))


async def test_the_certificates_of_the_system_verify_the_server(server, authority, monkeypatch):
    server.url = server.url.replace("sslmode=disable", "sslrootcert=system")
    monkeypatch.setenv("SSL_CERT_FILE", str(authority[1]))
    assert await server.visit("shop") == 1
    other = authority[1].with_name("another.pem")
    trustme.CA().cert_pem.write_to_path(other)
    monkeypatch.setenv("SSL_CERT_FILE", str(other))
    with pytest.raises(StoreError, match="CERTIFICATE_VERIFY_FAILED"):
        await server.visit("shop")
