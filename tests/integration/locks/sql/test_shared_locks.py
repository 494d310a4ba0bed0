"""The groups on one database share their locks and `once`, and a database takes over what was recorded elsewhere."""

import asyncio
from contextlib import aclosing
from dataclasses import replace

import pytest

from clusterkit import LockLost, LockTimeout, Node, connect
from clusterkit.runtime import Threads
from clusterkit.services.locks.database import DatabaseRegisters
from clusterkit.services.locks.history import remember
from clusterkit.services.locks.one_machine import OneMachine
from clusterkit.services.locks.record import LockRecord
from clusterkit.services.locks.registers import HOME
from tests.support.nodes import QUICK, eventually

PATIENT = replace(QUICK, lock_lease=600.0, call_timeout=60.0)


async def nothing():
    pass


async def token_of(cluster, name="report"):
    async with cluster.lock(name) as lock:
        return lock.token


async def is_free(cluster, name="report", **options):
    try:
        async with cluster.lock(name, timeout=0, **options):
            return True
    except LockTimeout:
        return False


async def start(database, group):
    [node] = await database.start(group=group, config=PATIENT)
    return node


@pytest.fixture
async def groups(database):
    """The home of the database, and another group."""
    web, cron = await start(database, "web"), await start(database, "cron")
    await token_of(web, "first")
    return web, cron


@pytest.mark.quick
async def test_a_lock_has_one_holder_and_rising_tokens_in_all_groups(database, groups):
    clusters, tokens, inside = [*groups, await start(database, "cron"), await start(database, "mail")], [], []

    async def use(cluster):
        for _ in range(5):
            async with cluster.lock("report") as lock:
                inside.append(lock)
                tokens.append(lock.token)
                await cluster.store("reports").put("today", lock.token, fence=lock)
                assert inside == [lock]
                inside.remove(lock)

    async with connect("cron", database=database.url, config=PATIENT) as client:
        await asyncio.gather(*map(use, [*clusters, client]))
    assert tokens == sorted(set(tokens))
    assert tokens[-1] < 5 * len(tokens)


async def test_the_requests_of_another_group_keep_their_order(groups):
    web, cron = groups
    order = []

    async def use(number):
        async with cron.lock("report"):
            order.append(number)

    async with web.lock("report"):
        tasks = [asyncio.create_task(use(number)) for number in range(20)]
        await eventually(lambda: cron.locks.waiting == 20)
    await asyncio.gather(*tasks)
    assert order == list(range(20))


async def test_readers_semaphores_and_listings_span_the_groups(groups):
    web, cron = groups
    async with cron.lock("report", shared=True):
        assert [await is_free(web, shared=True), await is_free(web)] == [True, False]
        assert (cron.locks.held, [held.name for held in cron.locks.holdings()]) == (1, ["report"])
    async with web.semaphore("gpu", 2), cron.semaphore("gpu", 2):
        for cluster in groups:
            [listed] = await cluster.locks.list()
            assert [holder["node"] for holder in listed["holders"]] == ["web-1", "cron-1"]
        with pytest.raises(LockTimeout):
            await asyncio.create_task(cron.semaphore("gpu", 2, timeout=0).enter())
    assert await cron.locks.list() == []


async def test_a_job_is_done_and_reset_for_all_groups(groups):
    for one, other in (groups, groups[::-1]):
        assert [await one.once("mail", nothing), await other.once("mail", nothing)] == [True, False]
        assert [await cluster.locks.state("mail") for cluster in groups] == ["done", "done"]
        assert [name async for page in one.locks.history.done_jobs() for name, _ in page] == ["mail"]
        await other.locks.free("mail")
        assert [await cluster.locks.state("mail") for cluster in groups] == ["free", "free"]


async def test_a_lock_that_is_freed_or_given_up_is_free_in_all_groups(groups):
    web, cron = groups
    with pytest.raises(LockLost):
        async with cron.lock("report"):
            await cron.locks.free("report")
            await asyncio.Event().wait()
    assert await is_free(web)

    client = await cron.locks.prepare()
    former = await client.enter(cron.locks.key("report"), 1, 0.0)  # as a member of 0.12 does
    assert not await is_free(cron)
    await client.leave(former)
    assert await token_of(web)


async def test_the_loss_of_the_shared_lock_ends_the_block(groups):
    _, cron = groups
    with pytest.raises(LockLost, match="failover"):
        async with cron.lock("report"):
            (await cron.locks.prepare()).free("lock/web/report", "failover")
            await asyncio.sleep(30)


async def test_free_locks_of_another_group_keep_no_value(groups):
    _, cron = groups
    await token_of(cron)
    assert await DatabaseRegisters(cron.database).keys("lock/", 10) == []


async def test_a_single_group_keeps_its_keys(database):
    shop = await start(database, "shop")
    await shop.once("mail", nothing)
    assert await DatabaseRegisters(shop.database).keys("lock/", 10) == ["lock/shop/mail"]


async def test_the_history_of_a_group_that_no_longer_runs_counts(database):
    web = await start(database, "web")
    registers = DatabaseRegisters(web.database)
    for ring, token in (("cron", 500), ("cron-2", 700)):
        await remember(registers, f"lock/{ring}/mail of {ring}", done=1.5)
        await remember(registers, f"lock/{ring}/report of {ring}", token=token)
    await remember(registers, "lock/web/invoice", token=3)
    await registers.raise_lowest(90)  # the row of "invoice" has expired in another group

    assert [await web.once(f"mail of {ring}", nothing) for ring in ("cron", "cron-2")] == [False, False]
    tokens = [await token_of(web, name) for name in ("report of cron", "report of cron-2", "invoice")]
    assert [token > lowest for token, lowest in zip(tokens, (500, 700, 90), strict=True)] == [True] * 3


async def test_what_a_member_of_0_12_records_later_reaches_the_home(groups):
    web, cron = groups
    await token_of(cron)
    await remember(DatabaseRegisters(cron.database), "lock/cron/mail", done=1.5)
    await remember(DatabaseRegisters(cron.database), "lock/cron/report", token=500)
    assert [await cron.once("mail", nothing), await web.once("mail", nothing)] == [False, False]
    assert 500 < await token_of(cron) < await token_of(web) < 520


@pytest.mark.stored
async def test_the_sample_of_a_home_is_read_and_written_unchanged(database, groups):
    sample = {HOME: b"web", "imported/web": b"1"}
    registers = DatabaseRegisters(groups[0].database)
    assert {key: (await registers.read(key)).value for key in sample} == {"home": b"web", "imported/web": b"1"}
    await token_of(groups[1])
    assert groups[1].locks.keys("a") == ["lock/web/a", "lock/cron/a"]


# -- the machine's file


@pytest.fixture
async def used_file():
    """The machine's file, as a group without a storage has left it under 0.12."""
    async with aclosing(await OneMachine.open(Threads(1, "test"))) as file:
        await remember(file, "lock/shop/mail", done=1.5)
        await remember(file, "lock/blog/post", done=1.5)
        await remember(file, "lock/shop/imported", token=9_000)
        for _ in range(40):
            await file.change("lock/shop/report", await file.read("lock/shop/report"), None, durable=False)


@pytest.mark.parametrize("members", [1, 3])
async def test_the_first_database_of_a_group_takes_over_its_history(database, make_storage, used_file, members):
    shops = await database.start(members, config=PATIENT)
    assert await asyncio.gather(*(shop.once("mail", nothing) for shop in shops)) == [False] * members
    assert await shops[0].once("post", nothing)
    assert await token_of(shops[0]) > 40
    assert await token_of(shops[0], "imported") > 9_000

    await shops[0].locks.free("mail")
    await database.stop()
    assert await (await start(database, "shop")).once("mail", nothing), "it is imported only once"
    await database.stop()
    assert await (await start(make_storage("sqlite"), "shop")).once("mail", nothing), "another database starts empty"

    async with aclosing(await OneMachine.open(Threads(1, "test"))) as file:
        assert LockRecord.unpack((await file.read("lock/shop/mail")).value).done == 1.5, "a rollback finds it"


async def test_a_database_that_has_had_the_locks_of_a_group_takes_nothing_over(database, used_file):
    shop = await start(database, "shop")
    await remember(DatabaseRegisters(shop.database), "lock/shop/other", done=1.5)
    assert await shop.once("mail", nothing)


async def test_a_job_that_was_finished_in_memory_is_not_taken_over(database):
    async with Node("shop", database="memory", config=PATIENT) as node:
        assert await node.once("seed", nothing)
    assert await (await start(database, "shop")).once("seed", nothing)
