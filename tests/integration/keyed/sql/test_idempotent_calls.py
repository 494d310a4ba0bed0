"""Calls of `Actors.idempotent` to real processes that are killed, frozen or split, on each durable storage."""

import asyncio
from ast import literal_eval
from contextlib import ExitStack

import pytest

from clusterkit import Config, Node, connect
from clusterkit.testing.ports import hold_port
from clusterkit.testing.processes import Processes
from tests.integration.keyed.sql.bank_member import KEYS, Account, Tellers
from tests.support.nodes import COOKIE, eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
async def members(tmp_path):
    """Return the processes, and a function that starts some on a storage and returns their addresses."""

    async def start(storage, names, tells=False):
        seeds = []
        for number, name in enumerate(names):
            address = f"127.0.0.1:{ports.enter_context(hold_port()).getsockname()[1]}"
            argument = {"address": f"{name}@{address}", "seeds": seeds[:], "storage": storage.settings(number)}
            argument |= {"folder": str(tmp_path), "tells": tells}
            child = await processes.start(name, "tests.integration.keyed.sql.bank_member:member", argument)
            await child.reported("port", timeout=90)
            seeds.append(address)
        return seeds

    with ExitStack() as ports:
        async with Processes() as processes:
            yield processes, start


async def check_books(accounts, answers):
    """Each deposit has got the next balance of its account, and there were no others."""
    for key in KEYS:
        balance = await accounts.with_(timeout=120).idempotent()[key].deposit(0)
        assert sorted(answer for where, answer in answers.values() if where == key) == [*range(1, balance + 1)]


@pytest.mark.parametrize("kind", ["sqlite", "postgresql", "disk"])
async def test_killed_and_frozen_owners_cause_no_error_and_no_wrong_total(kind, make_storage, members):
    (processes, start), storage, is_over = members, make_storage(kind), asyncio.Event()
    seeds = await start(storage, "abc")
    config = Config(watchdog=None, lock_lease=3)
    async with Node("teller@127.0.0.1:0", cookie=COOKIE, config=config, **storage.settings(3)) as node:
        await node.ring.join("bank", seeds)
        accounts = node.actors(Account, hold=False)
        await eventually(lambda: len({accounts.owner(str(number)) for number in range(99)} - {None}) == 3)
        tellers = Tellers(accounts, "teller")
        async with asyncio.TaskGroup() as group:
            group.create_task(tellers.run(is_over.is_set))
            for key in KEYS[:2]:
                await tellers.answer_more()
                await (await processes.restart(accounts.owner(key).name)).reported("port", timeout=90)
            await tellers.answer_more()
            processes[name := accounts.owner(KEYS[2]).name].stop()
            await eventually(lambda: name not in {member.name for member in node.ring.alive})
            await asyncio.sleep(1)
            processes[name].resume()
            await tellers.answer_more()
            is_over.set()
        await check_books(accounts, tellers.answers)


async def test_both_sides_of_a_split_take_the_same_requests_through_their_database(database, members, tmp_path):
    processes, start = members
    seeds = await start(database, "ab", tells=True)
    split, stop = tmp_path / "split", tmp_path / "stop"
    for phase, then in ("together", split.touch), ("apart", split.unlink), ("healed", stop.touch), ("done", dict):
        for name in "ab":
            await processes[name].reported(phase, timeout=200)
        then()
    one, other = (literal_eval((tmp_path / name).read_text()) for name in "ab")
    assert len(one.keys() & other.keys()) >= 100
    assert one | other == other | one
    async with connect(seeds, cookie=COOKIE) as client:
        await check_books(client.actors(Account), one | other)
