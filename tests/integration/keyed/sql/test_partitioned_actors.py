"""Actors by key on members that share a database and cannot reach each other."""

import asyncio
from collections import Counter
from dataclasses import replace
from datetime import timedelta
from typing import ClassVar

import pytest

from clusterkit import GenServer, NoQuorum, NotSaved, call, cast
from clusterkit.services.keyed.model.views import Views
from clusterkit.services.keyed.state import cache_lease
from clusterkit.services.keyed.state.storage import SnapshotStore
from clusterkit.services.locks.database import DatabaseRegisters
from tests.support.nodes import QUICK, eventually


class Account(GenServer):
    total: int = 0
    rung: int = 0
    runs: ClassVar[Counter[str]] = Counter()  # of handlers in all members, which no database rolls back
    may_finish: ClassVar[asyncio.Event]

    @call
    async def add(self) -> int:
        self.runs["add"] += 1
        await asyncio.sleep(0)
        self.total += 1
        return self.total

    @call(concurrent=True)
    async def add_concurrently(self) -> int:
        self.runs["add"] += 1
        self.total += 1
        return self.total

    @cast
    async def add_later(self) -> None:
        self.total += 1

    @call
    async def set(self, total: int) -> None:
        self.total = total

    @call
    async def set_slowly(self, total: int) -> None:
        self.runs["set_slowly"] += 1
        await self.may_finish.wait()
        self.total = total

    @call
    async def read(self) -> int:
        return self.total

    @call
    async def withdraw(self, amount: int) -> None:
        if amount > self.total:
            raise ValueError(self.total)
        self.total -= amount

    @call
    async def close(self) -> None:
        self.delete_state()

    @call
    async def remind(self, seconds: float) -> None:
        self.set_alarm("ring", delay=timedelta(seconds=seconds))

    @call
    async def rings(self) -> int:
        return self.rung

    async def handle_info(self, info: object) -> None:
        self.runs[self.key] += 1
        await self.may_finish.wait()
        await asyncio.sleep(0.01)
        self.rung += 1


@pytest.fixture(autouse=True)
def _new_counts():
    Account.runs.clear()
    Account.may_finish = asyncio.Event()
    Account.may_finish.set()


def hold(node):
    node.actors(Account)


def key_of(node):
    return next(key for key in map(str, range(1_000)) if node.actors(Account).owner(key).name == node.id.name)


async def until_agreed(node, count):
    registers = DatabaseRegisters(node.database)
    async with asyncio.timeout(60):
        while True:
            views = Views.unpack((await registers.read("views/Account")).value)
            if views.is_agreed and len(views.entries) == count:
                return
            await asyncio.sleep(0.02)


@pytest.mark.half_long
async def test_reads_errors_and_changes_without_effect_see_the_other_side(start_separated):
    one, other = (node.actors(Account)["ada"] for node in await start_separated(hold))
    for number in range(2, 6):
        await one.set(1)
        await other.set(number)
        assert await one.read() == number
        await other.set(1)
        await one.set(number)  # equal to the state that this side has in memory
        assert await other.read() == number
        await one.set(100)
        await other.withdraw(100)
        with pytest.raises(ValueError, match="0"):
            await one.withdraw(1)
    await one.set(7)
    await other.close()
    assert await one.read() == 0


@pytest.mark.half_long
@pytest.mark.parametrize("handler", ["add", "add_concurrently"])
async def test_concurrent_changes_all_succeed_and_run_once(start_separated, handler):
    accounts = [node.actors(Account)["ada"] for node in await start_separated(hold)]

    async def add(account):
        return [await getattr(account, handler)() for _ in range(15)]

    totals = await asyncio.gather(*map(add, accounts * 3))
    assert sorted(total for some in totals for total in some) == list(range(1, 91))
    assert Account.runs["add"] == 90


@pytest.mark.half_long
@pytest.mark.parametrize("save", ["before", "after"])
async def test_casts_and_calls_of_both_sides_are_kept(start_separated, save):
    accounts = [
        node.actors(Account)["ada"] for node in await start_separated(lambda node: node.actors(Account, save=save))
    ]
    assert [await account.read() for account in accounts] == [0, 0]
    for account in accounts * 10:
        await account.add_later()
    await asyncio.gather(*(account.add() for account in accounts))
    assert [await account.read() for account in accounts] == [22, 22]


async def test_a_member_that_has_just_started_causes_no_stale_answer(site):
    first = await site.stranger(hold)
    account, latest, stale = first.actors(Account)["ada"], 0, []

    async def keep_reading():
        while True:
            expected = latest
            if await account.read() < expected:
                stale.append(expected)
            await asyncio.sleep(0)

    reading = asyncio.create_task(keep_reading())
    try:
        for number in range(1, 4):
            await until_agreed(first, 1)
            await account.read()
            newcomer = await site.stranger(hold)
            await newcomer.actors(Account)["ada"].set(number)
            latest = number
            assert await account.read() == number
            await newcomer.aclose()
        assert not reading.done()
    finally:
        reading.cancel()
    assert stale == []


async def test_an_idle_member_sees_the_change_of_one_that_came_and_went(site, monkeypatch):
    monkeypatch.setattr(cache_lease, "_IDLE_POLL", 3_600)
    monkeypatch.setattr(cache_lease, "_BUSY", 0)
    account = (await site.stranger(hold)).actors(Account)["ada"]
    await account.set(1)
    visitor = await site.stranger(hold)
    await visitor.actors(Account)["ada"].set(2)
    await visitor.aclose()
    assert await account.read() == 2


async def test_a_slow_handler_of_a_member_that_was_given_up_is_not_missed(site, monkeypatch):
    monkeypatch.setattr(cache_lease, "_IDLE_POLL", 3_600)  # as silent as a paused process
    monkeypatch.setattr(cache_lease, "_BUSY", 0)
    Account.may_finish.clear()
    silent = await site.stranger(hold, config=replace(QUICK, lock_lease=0.3))
    setting = asyncio.create_task(silent.actors(Account)["ada"].set_slowly(5))
    await eventually(lambda: Account.runs["set_slowly"])
    monkeypatch.setattr(cache_lease, "_BUSY_POLL", 0.05)
    other = await site.stranger(hold)
    account = other.actors(Account)["ada"]
    agreeing = asyncio.create_task(until_agreed(other, 1))
    while not agreeing.done():
        assert await account.read() == 0
    await agreeing
    assert await account.read() == 0
    Account.may_finish.set()
    await setting
    assert await account.read() == 5


async def test_a_connected_ring_reads_from_memory_also_after_a_split(site, monkeypatch):
    a, b = await site.form("ab", hold)
    comparisons, version = [], SnapshotStore.version
    monkeypatch.setattr(SnapshotStore, "version", lambda store, key: comparisons.append(key) or version(store, key))
    for total in (1, 3):
        await until_agreed(a, 2)
        account = a.actors(Account)[key := key_of(b)]
        assert await account.add() == total
        async with asyncio.timeout(60):
            while True:  # b compares for each message until its next read of the register shows it the agreement
                comparisons.clear()
                await account.read()
                if not comparisons:
                    break
        assert [await account.read() for _ in range(100)] == [total] * 100
        assert len(comparisons) < 5
        await site.split(["a"], ["b"])
        assert await account.add() == total + 1
        assert await b.actors(Account)[key].read() == total + 1
        await site.heal()


@pytest.mark.slow
async def test_both_sides_serve_through_a_split_that_outlasts_the_removal(site):
    a, b, c = await site.form("abc", hold, replace(QUICK, auto_remove_after=1.0))
    await until_agreed(a, 3)
    key, incarnation = key_of(c), c.id.incarnation
    await site.split(["a", "b"], ["c"])
    await eventually(lambda: a.ring.member("c") is None)
    assert [await node.actors(Account)[key].add() for node in (a, c, b, c)] == [1, 2, 3, 4]
    site.reconnect()
    await eventually(lambda: c.id.incarnation != incarnation)
    assert [await node.actors(Account)[key].add() for node in (c, a)] == [5, 6]
    await until_agreed(a, 3)
    assert [await node.actors(Account)[key].add() for node in (a, c, b)] == [7, 8, 9]


@pytest.mark.half_long
async def test_an_alarm_that_both_sides_know_fires_once(start_separated):
    sides = [node.actors(Account) for node in await start_separated(hold)]
    keys = [f"key-{number}" for number in range(10)]

    async def remind(key):
        await sides[0][key].remind(0.5)
        await sides[1][key].read()
        while not await sides[1][key].rings():
            await asyncio.sleep(0.3)

    await asyncio.wait_for(asyncio.gather(*map(remind, keys)), 60)
    assert [await side[key].rings() for side in sides for key in keys] == [1] * 20
    assert Account.runs == dict.fromkeys(keys, 1)


async def test_an_alarm_that_is_running_when_the_ring_splits_fires_once(site):
    a, b = await site.form("ab", hold)
    await until_agreed(a, 2)
    Account.may_finish.clear()
    await a.actors(Account)[key := key_of(b)].remind(0)
    await eventually(lambda: Account.runs[key])
    await site.split(["a"], ["b"])
    adding = asyncio.create_task(a.actors(Account)[key].add())
    assert not (await asyncio.wait([adding], timeout=1.5))[0]
    Account.may_finish.set()
    assert await adding == 1
    assert [await node.actors(Account)[key].rings() for node in (a, b)] == [1, 1]
    assert Account.runs[key] == 1


async def test_the_alarm_of_a_member_that_has_left_is_taken_over(site):
    stayer, leaver = await site.stranger(hold), await site.stranger(hold)
    await stayer.actors(Account)["other"].read()
    await leaver.actors(Account)["ada"].remind(1.0)
    await leaver.aclose()
    await eventually(lambda: Account.runs["ada"], timeout=45)  # before the clock's regular look at the store


async def test_the_alarm_of_a_member_that_came_and_went_unseen_is_taken_over(site, monkeypatch):
    monkeypatch.setattr(cache_lease, "_IDLE_POLL", 3_600)
    monkeypatch.setattr(cache_lease, "_BUSY", 0)
    stayer = await site.stranger(hold)
    accounts = stayer.actors(Account)
    await accounts["ada"].remind(3_600)
    lease = stayer.actors.parts_of(Account).holder._lease
    await eventually(lambda: lease._valid_until < cache_lease.waking_time())  # it has made its last read for an hour
    visitor = await site.stranger(hold)
    await visitor.actors(Account)["ada"].remind(1.0)
    await visitor.aclose()
    await accounts["bob"].read()
    await eventually(lambda: Account.runs["ada"])


@pytest.mark.slow
async def test_a_member_without_its_database_does_not_answer_from_memory(make_storage, postgres):
    [node] = await make_storage("postgresql").start(config=replace(QUICK, call_timeout=3.0))
    account = node.actors(Account).with_(timeout=60)["ada"]
    await account.set(1)
    await asyncio.to_thread(postgres.stop)
    try:
        await asyncio.sleep(2 * cache_lease.LEASE)
        with pytest.raises(NoQuorum):
            await account.read()
    finally:
        await asyncio.to_thread(postgres.start)
    await until_agreed(node, 1)
    assert await account.add() == 2


async def test_a_change_that_loses_against_a_newcomer_is_an_error(site):
    Account.may_finish.clear()
    account = (await site.stranger(hold)).actors(Account)["ada"]
    setting = asyncio.create_task(account.set_slowly(1))
    await eventually(lambda: Account.runs["set_slowly"])
    await (await site.stranger(hold)).actors(Account)["ada"].set(2)
    Account.may_finish.set()
    with pytest.raises(NotSaved) as caught:
        await setting
    assert (caught.value.reason, await account.read()) == ("superseded", 2)


async def test_the_write_of_a_process_without_an_entry_is_noticed(site):
    accounts = (await site.stranger(hold)).actors(Account)
    await accounts["ada"].set(1)
    await accounts["bob"].set(2)
    states = (await site.stranger(lambda _: None)).store("clusterkit.actors.Account")
    await states.put("ada", await states.get("bob"))  # a write that bypasses the holders
    await asyncio.sleep(2 * cache_lease.LEASE)
    assert await accounts["ada"].read() == 2


async def test_a_node_that_closes_during_its_turn_leaves_no_timer(start_separated, monkeypatch):
    one, _ = await start_separated(hold)
    monkeypatch.setattr("clusterkit.services.keyed.running.shared._TURN", 600)
    assert await one.actors(Account)["ada"].add() == 1
    await one.aclose()  # the leak check after each test would find the timer that ends the turn
