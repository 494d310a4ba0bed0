"""The storages of tests/integration/store/sql, and rings of processes on them."""

from contextlib import AsyncExitStack

import pytest

from tests.integration.shards.servers import Servers
from tests.integration.store.sql.conftest import _own_group, database, make_storage  # noqa: F401 - fixtures
from tests.integration.support.store_members import member_processes
from tests.support.postgres import run_postgres


@pytest.fixture(scope="session")
def postgres():
    with run_postgres() as server:
        yield server


@pytest.fixture
async def make_servers(make_storage):  # noqa: F811 - the fixture
    """Return a function that prepares a ring of processes for a program, on a new storage of some kind."""
    async with AsyncExitStack() as stack:

        async def make(module, kind):
            storage = make_storage(kind)
            members = await stack.enter_async_context(member_processes(storage.folder))
            made = Servers(members, storage, module)
            stack.callback(made.print_logs)
            return made

        yield make
