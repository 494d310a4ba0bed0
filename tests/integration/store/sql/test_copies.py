"""Members whose databases are physical copies of each other, and members that follow a failover."""

import asyncio
import shutil
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from clusterkit import Node
from clusterkit.errors import WrongDatabase
from clusterkit.testing.ports import hold_port
from tests.conftest import COOKIE
from tests.integration.cli.test_status import look, row
from tests.integration.store.sql.test_postgres import Wire
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import Postgres, run_postgres

pytestmark = pytest.mark.slow


@pytest.fixture
def server():
    with run_postgres() as running:  # a server of its own is small, and so is its copy
        yield running


@asynccontextmanager
async def copy_of(server):
    with hold_port() as held:
        copy = Postgres(server.folder / "copy", held.getsockname()[1])

        def start():
            server.run("pg_basebackup", "-D", "copy/data", "-N", "-c", "fast")
            with Path(copy.folder, "data", "postgresql.conf").open("a") as settings:
                settings.write(f"port = {copy.port}\n")
            copy.start()

        await asyncio.to_thread(start)
        try:
            yield copy
        finally:
            copy.stop("immediate")
            shutil.rmtree(copy.folder)


def at_port(url, server, port):
    return url.replace(f":{server.port}/", f":{port}/")


def member(name, url):
    return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, database=url, config=QUICK)


@asynccontextmanager
async def movable_member(name, url, server):
    """Yield a node, and a function that moves its connections to another server, as a failover does."""
    wire = Wire(server.port)

    def move(other):
        wire.port = other.port
        for task in wire.tasks:
            task.cancel()

    async with await asyncio.start_server(wire.serve, "127.0.0.1", 0) as listener:
        try:
            async with member(name, at_port(url, server, listener.sockets[0].getsockname()[1])) as node:
                yield node, move
        finally:
            move(server)
            await asyncio.wait(wire.tasks)


async def test_a_copy_is_refused_at_open_and_whichever_side_dials_later(server):
    url = server.new_database()
    async with Node("shop", database=url, config=QUICK) as worker, member("a", url) as original:
        await original.ring.join("test")
        async with copy_of(server) as copy:
            with pytest.raises(WrongDatabase, match="copy"):
                await Node("shop", database=at_port(url, server, copy.port), config=QUICK).open()
            async with member("b", at_port(url, server, copy.port)) as copied:
                with pytest.raises(WrongDatabase, match="copy"):
                    await copied.ring.join("test", [original.id.address])
                await copied.ring.join("test")
                for caller, called in ((original, copied), (copied, original)):
                    with pytest.raises(WrongDatabase, match="copy"):
                        await caller.ring.meet(called.id.address)
                assert len(worker.ring) == len(original.ring) == len(copied.ring) == 1


async def test_a_failover_is_reported_until_all_members_have_followed(server, monkeypatch, caplog):
    monkeypatch.setattr("clusterkit.services.store.sql.attendance._RECHECK", 0.2)
    url = server.new_database(options="?sslmode=disable")
    async with movable_member("a", url, server) as (a, move_a), movable_member("b", url, server) as (b, move_b):
        await a.ring.join("test")
        await b.ring.join("test", [a.id.address], timeout=60)
        async with copy_of(server) as copy:
            move_a(copy)
            await eventually(lambda: a.database.attendance.on_copies and b.database.attendance.on_copies)
            assert row(await look(a), "database")["state"] == "fail"
            assert "no longer share their data" in caplog.text
            move_b(copy)
            await eventually(lambda: not a.database.attendance.on_copies and not b.database.attendance.on_copies)
            async with member("c", at_port(url, server, copy.port)) as c:
                await c.ring.join("test", [a.id.address], timeout=60)
                await eventually(lambda: len(c.ring.alive) == 3)
