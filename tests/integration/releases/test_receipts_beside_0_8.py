"""Receipts and a rollback: 0.8.0 opens and changes the keys that have them, and refuses the calls that need them."""

import asyncio
import os
import sys
from contextlib import asynccontextmanager

import pytest

from clusterkit import NoSuchMethod, connect
from tests.integration.support.store_members import release_environment, unpack_release
from tests.support.nodes import COOKIE

pytestmark = [pytest.mark.slow, pytest.mark.essential]

ACCOUNT = """
from clusterkit import GenServer, call

class Account(GenServer):
    balance: int

    def migrate(self, old):
        raise AssertionError(old)

    @call(timeout=60)
    async def add(self, amount: int, closes: bool = False) -> int:
        self.balance += amount
        if closes:
            self.delete_state()
        return self.balance
"""
MEMBER = """
import asyncio, sys
from clusterkit import Node

async def main():
    async with Node("bank", cookie=sys.argv[1], database="sqlite:///bank.db") as node:
        node.actors(Account)
        print(node.id.port, flush=True)
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


@asynccontextmanager
async def accounts_on(release, folder):
    environment = os.environ | release | {"CLUSTERKIT_LOCAL_DIR": str(folder)}
    member = await asyncio.create_subprocess_exec(
        sys.executable, "-c", ACCOUNT + MEMBER, COOKIE, stdin=-1, stdout=-1, env=environment, cwd=folder
    )
    try:
        exec(ACCOUNT, names := {"__name__": __name__})
        async with connect([f"127.0.0.1:{int(await member.stdout.readline())}"], cookie=COOKIE) as client:
            yield client.actors(names["Account"])
    finally:
        member.stdin.close()
        await member.wait()


async def test_a_rollback_keeps_the_state_and_the_receipts(tmp_path):
    old, folder = release_environment(unpack_release("7f9bb783", tmp_path / "old")), tmp_path / "data"
    folder.mkdir(mode=0o700)

    async def requests(accounts):
        answers = [await accounts.idempotent(number)["joe"].add(1) for number in range(40)]
        return [*answers, await accounts.idempotent("r")["closed"].add(7, True)]

    async with accounts_on({}, folder) as accounts:
        assert await requests(accounts) == [*range(1, 41), 7]
    async with accounts_on(old, folder) as accounts:
        with pytest.raises(NoSuchMethod, match="upgrade") as refused:
            await accounts.idempotent("new")["joe"].add(1)
        assert refused.value.executed == "no"
        assert [await accounts["joe"].add(100), await accounts["closed"].add(5)] == [140, 5]
    async with accounts_on({}, folder) as accounts:
        assert await requests(accounts) == [*range(1, 41), 7]
        assert [await accounts[key].add(0) async for key in accounts.keys()] == [5, 140]  # noqa: SIM118 - it is no dict
        assert (await accounts._store._states.item("closed")).ttl is None
