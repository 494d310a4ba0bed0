"""Nodes that write to one PostgreSQL database, and the means to line their commits up behind its write lock."""

import asyncio
from contextlib import AsyncExitStack, asynccontextmanager

import asyncpg

from clusterkit import Node
from clusterkit.services.store.sql.postgres.dialect import _LONE
from clusterkit.services.store.sql.postgres.functions import WRITE_LOCK
from tests.support.nodes import QUICK
from tests.support.postgres import OUR_TABLES, TIMEOUT, database_name

SEATS = 2
"""The first writers in a line, which leave no plans. The first of them leads."""

# The trigger notes the transaction of each write. It refuses the key "bad", and "gate" waits for a lock of the test.
_PROBE = """
    CREATE TABLE noted (key bytea, transaction bigint);
    CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET lock_timeout = 0 AS $$ BEGIN
        IF position('bad' IN NEW.key) > 0 THEN RAISE 'this key is bad'; END IF;
        IF position('gate' IN NEW.key) > 0 THEN PERFORM pg_advisory_xact_lock_shared(1); END IF;
        INSERT INTO noted VALUES (NEW.key, txid_current());
        RETURN NEW;
    END $$;
    CREATE CONSTRAINT TRIGGER note AFTER INSERT ON clusterkit_change {} FOR EACH ROW EXECUTE FUNCTION note()"""
_BLOCKED = """
    SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND NOT granted AND classid {} 0
        AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"""
_IN_LINE, _AT_GATE = _BLOCKED.format("<>"), _BLOCKED.format("=")


class Writers:
    """``admin`` is the administrator's connection. ``pids`` has the server process of each writer in the last line."""

    def __init__(self, nodes, admin):
        self.nodes = nodes
        self.stores = [node.store("s") for node in nodes]
        self.admin = admin
        self.pids = []

    async def until(self, query):
        """Return the first value of a query, once it is true."""
        async with asyncio.timeout(TIMEOUT):
            while not (value := await self.admin.fetchval(query)):
                await asyncio.sleep(0.005)
        return value

    async def set_lock_timeout(self, timeout, *functions):
        for name in functions or ("commit", "add", "assume", "lead", "follow"):
            await self.admin.execute(f"ALTER FUNCTION clusterkit_{name} SET lock_timeout = '{timeout}'")

    @asynccontextmanager
    async def line(self, *writes):
        """Hold the write lock, and yield the tasks of some writes once they wait for it in that order."""
        await self.admin.execute(f"SELECT pg_advisory_lock({WRITE_LOCK})")
        try:
            await asyncio.sleep(_LONE)  # nobody expects it to be free any more
            self.pids, tasks = [], []
            for write in writes:
                tasks.append(asyncio.ensure_future(write))
                self.pids.append(await self.until(f"{_IN_LINE} AND pid <> ALL(ARRAY{self.pids}::int[])"))
            yield tasks
        finally:
            await self.admin.execute(f"SELECT pg_advisory_unlock({WRITE_LOCK})")

    async def together(self, *writes):
        """Line some writes up, and return their results or errors."""
        async with self.line(*writes) as tasks:
            pass
        return await asyncio.gather(*tasks, return_exceptions=True)

    @asynccontextmanager
    async def at_gate(self, *writes):
        """Line some writes up, and yield their tasks while the leader is applying the one with the key "gate"."""
        await self.admin.execute("SELECT pg_advisory_lock(1)")
        try:
            async with self.line(*writes) as tasks:
                pass
            assert await self.until(_AT_GATE) == self.pids[0]
            yield tasks
        finally:
            await self.admin.execute("SELECT pg_advisory_unlock(1)")

    def seated(self):
        """Return the writes of the first nodes that take the seats."""
        return [store.put(f"seat {number}", 0) for number, store in enumerate(self.stores[:SEATS])]

    async def transaction_of(self, key):
        return await self.admin.fetchval(
            "SELECT max(transaction) FROM noted WHERE position($1 IN key) > 0", key.encode()
        )

    async def plans(self):
        return await self.admin.fetchval("SELECT count(*) FROM clusterkit_waiting")

    async def stored(self):
        return {key: value async for key, value in self.stores[0].items() if not key.startswith("seat")}


@asynccontextmanager
async def writers(server, urls, *, trigger="", config=QUICK):
    """Open a node for each URL. Lock timeouts are off, so that a line can wait for a busy machine."""
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node("shop", database=url, config=config)) for url in urls]
        for node in nodes:
            node.database.write_check.is_active = False  # its test writes would get into the line
        place = {"host": str(server.folder), "port": server.port, "database": database_name(urls[0])}
        admin = await asyncpg.connect(
            user="admin", server_settings={"synchronous_commit": "local", **OUR_TABLES}, **place
        )
        stack.callback(admin.terminate)
        await admin.execute(_PROBE.format(trigger))
        made = Writers(nodes, admin)
        await made.set_lock_timeout(0)
        yield made
