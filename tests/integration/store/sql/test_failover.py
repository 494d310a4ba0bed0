"""A real failover of PostgreSQL under a load of writes, watches, locks and jobs."""

import asyncio
from collections import Counter
from contextlib import AsyncExitStack, contextmanager, suppress
from dataclasses import replace
from itertools import count

import pytest

from clusterkit import KeyDeleted, KeyPut, LockLost, Node, NoQuorum, Resynced, UnknownJob, job
from clusterkit.jobs.model.backlog import JobBacklog
from clusterkit.jobs.storage.index import DatabaseIndex
from clusterkit.jobs.working.lease import ClusterLimit
from clusterkit.jobs.working.rates import RateLimit
from clusterkit.runtime import now
from clusterkit.testing.ports import hold_port
from tests.support.counting import Work
from tests.support.nodes import QUICK, eventually
from tests.support.postgres import TIMEOUT, Postgres, run_postgres
from tests.support.rates import shortest_span, wait_for_holders, wait_for_no_living_token

pytestmark = pytest.mark.slow

# The phases of a test:
REPLICATED, LAGGING, SWITCHING, PROMOTED = range(4)
KINDS = ("write", "lock", "job")


class Pair:
    """A primary and its streaming standby. ``url`` lists both."""

    def __init__(self, primary, standby):
        self.primary, self.standby = primary, standby
        self.url = primary.new_database().replace(f":{primary.port}/", f":{primary.port},127.0.0.1:{standby.port}/")

    async def set(self, server, setting):
        await asyncio.to_thread(server.sql, f"ALTER SYSTEM SET {setting}")
        await asyncio.to_thread(server.sql, "SELECT pg_reload_conf()")

    async def wait_for(self, condition):
        async with asyncio.timeout(TIMEOUT):
            while await asyncio.to_thread(self.primary.sql, f"SELECT {condition}") != "t":
                await asyncio.sleep(0.05)

    async def make_synchronous(self):
        await self.set(self.primary, "synchronous_standby_names = '*'")
        await self.wait_for("EXISTS (SELECT FROM pg_stat_replication WHERE sync_state = 'sync')")

    async def wait_for_standby(self):
        position = await asyncio.to_thread(self.primary.sql, "SELECT pg_current_wal_lsn()")
        await self.wait_for(f"EXISTS (SELECT FROM pg_stat_replication WHERE flush_lsn >= '{position}')")

    async def stop_replication(self):
        await self.set(self.standby, "primary_conninfo = ''")
        await self.wait_for("NOT EXISTS (SELECT FROM pg_stat_replication)")

    async def fail_over(self):
        await asyncio.to_thread(self.primary.stop, "immediate")
        await self.promote()

    async def promote(self):
        await asyncio.to_thread(self.standby.run, "pg_ctl", "-D", "data", "-w", "-t", int(TIMEOUT), "promote")


@contextmanager
def standby_of(primary):
    with hold_port() as held:
        standby = Postgres(primary.folder / "standby", held.getsockname()[1])
        primary.run("pg_basebackup", "-D", "standby/data", "-N", "-R", "-c", "fast")
        with (standby.folder / "data" / "postgresql.conf").open("a") as settings:
            settings.write(f"port = {standby.port}\nunix_socket_directories = '{standby.folder}'\n")
        standby.start()
        try:
            yield standby
        finally:
            standby.stop("immediate")


@pytest.fixture
def pair():
    with run_postgres() as primary, standby_of(primary) as standby:
        yield Pair(primary, standby)


@job(cluster_concurrency=2, retries=10, backoff=0.01)
async def double(number: int) -> int:
    await asyncio.sleep(0.05)
    return 2 * number


class Load:
    """What the members do. Each operation is noted with the phases in which it began and ended."""

    def __init__(self):
        self.phase = REPLICATED
        self.is_over = False
        self.done = Counter()  # by member, kind of operation, and the phase in which it began
        self.writes = {}  # by key: the value and both phases
        self.jobs = []  # the handle, the argument and both phases
        self.turns = []  # the tokens of the lock, with the phase in which each was asked for
        self.inside = 0
        self.overlaps = []  # for each holder that met another one, the phase in which it asked
        self.mirrors = {}
        self.resyncs = Counter()
        self._numbers = count()

    async def repeat(self, node, kind):
        while not self.is_over:
            began = self.phase
            with suppress(NoQuorum, LockLost):
                await getattr(self, kind)(node, next(self._numbers), began)
                self.done[node, kind, began] += 1
            await asyncio.sleep(0.2 if kind == "job" else 0.05)

    async def write(self, node, number, began):
        await node.store("s").put(f"key-{number}", number, version="")
        self.writes[f"key-{number}"] = number, began, self.phase

    async def lock(self, node, _, began):
        async with node.lock("turn") as lock:
            self.turns.append((lock.token, began))
            self.inside += 1
            try:
                self.overlaps += [began] * (self.inside > 1)
                await asyncio.sleep(0.02)
            finally:
                self.inside -= 1

    async def job(self, node, number, began):
        self.jobs.append((await node.jobs.enqueue(double, number), number, began, self.phase))

    async def watch(self, node):
        mirror = self.mirrors[node] = {}
        async with node.store("s").watch() as changes:
            async for change in changes:
                if isinstance(change, KeyPut):
                    mirror[change.key] = change.value
                elif isinstance(change, KeyDeleted):
                    del mirror[change.key]
                elif isinstance(change, Resynced):
                    mirror.clear()
                    self.resyncs[node] += 1

    async def run_phase(self, nodes, phase):
        """Wait until each member has finished some operations of each kind that began in a phase."""
        self.phase = phase
        await eventually(lambda: all(self.done[node, kind, phase] >= 5 for node in nodes for kind in KINDS), TIMEOUT)


@pytest.mark.parametrize("standby", ["synchronous", "lagging"])
async def test_a_failover_loses_at_most_what_the_standby_lacked(pair, standby):
    load, is_lagging = Load(), standby == "lagging"
    if not is_lagging:
        await pair.make_synchronous()
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node("shop", database=pair.url, config=QUICK)) for _ in range(2)]
        group = await stack.enter_async_context(asyncio.TaskGroup())
        watches = [group.create_task(load.watch(node)) for node in nodes]
        loops = [group.create_task(load.repeat(node, kind)) for node in nodes for kind in KINDS]
        for node in nodes:
            node.jobs.work(double)

        await load.run_phase(nodes, REPLICATED)
        load.phase = SWITCHING
        if is_lagging:
            await pair.wait_for_standby()
            await pair.stop_replication()
            await load.run_phase(nodes, LAGGING)
            await eventually(lambda: all(load.mirrors[node].keys() & lagging_keys(load) for node in nodes))
            load.phase = SWITCHING
        await pair.fail_over()
        await load.run_phase(nodes, PROMOTED)
        load.is_over = True
        await asyncio.wait_for(asyncio.gather(*loops), TIMEOUT)

        def must_survive(began, ended):
            return not is_lagging or ended == REPLICATED or began == PROMOTED

        stored = {key: value async for key, value in nodes[0].store("s").items()}
        expected = {key: value for key, (value, *phases) in load.writes.items() if must_survive(*phases)}
        assert expected.items() <= stored.items()
        assert not stored.keys() & lagging_keys(load)
        await eventually(lambda: all(mirror == stored for mirror in load.mirrors.values()))
        assert not is_lagging or all(load.resyncs[node] for node in nodes)

        for handle, number, *phases in load.jobs:  # a job that has survived must end, even if its outcome was lost
            with suppress(*(() if must_survive(*phases) else (UnknownJob,))):
                assert await handle.result(timeout=TIMEOUT) == 2 * number

        if not is_lagging:
            tokens = [token for token, _ in load.turns]
            assert (load.overlaps, tokens) == ([], sorted(set(tokens)))
        load.overlaps, load.turns = [], []
        await asyncio.wait_for(asyncio.gather(*(load.lock(node, 0, PROMOTED) for node in nodes * 3)), TIMEOUT)
        assert (load.overlaps, load.turns) == ([], sorted(set(load.turns)))
        for watch in watches:
            watch.cancel()


async def test_a_failover_frees_no_slot_that_was_passed_on(pair, monkeypatch):
    """After short jobs, long ones hold their slots through the failover. The dispatcher then ignores the limit."""
    running, peaks, may_end, work = set(), [], asyncio.Event(), Work()

    @job(cluster_concurrency=3)
    async def limited(number: int) -> None:
        running.add(number)
        peaks.append(len(running))
        try:
            await (may_end.wait() if number >= 12 else asyncio.sleep(0.01))
        finally:
            running.discard(number)

    await pair.make_synchronous()
    async with Node("shop", database=pair.url) as one, Node("shop", database=pair.url) as other:
        handles = await one.jobs.enqueue_many(limited, [(number,) for number in range(30)])
        for node in (one, other):
            node.jobs.work(limited, concurrency=3)
        await eventually(lambda: len(running) == 3 and min(running) >= 12, TIMEOUT)
        work.count(monkeypatch, DatabaseIndex, "active", lambda: ["look"])
        await pair.fail_over()
        await eventually(lambda: work["look"], TIMEOUT)
        monkeypatch.setattr(JobBacklog, "_is_limited", lambda *_: False)
        work.count(monkeypatch, ClusterLimit, "acquire", lambda _: ["try"])
        await eventually(lambda: work["try"] > 20 or max(peaks) > 3, TIMEOUT)
        may_end.set()
        for handle in handles:
            await handle.result(timeout=TIMEOUT)
    assert max(peaks) == 3


@pytest.mark.parametrize("standby", ["synchronous", "lagging"])
async def test_a_rate_limit_holds_through_a_failover_and_keeps_no_token(pair, standby, monkeypatch):
    """A lagging standby forgets the starts that it lacked, so the limit then holds on each side of the failover.

    It forgets tokens too. An attempt that got one just before the failover starts after it, in addition to the limit.
    """
    starts, limit, period = [], 20, 0.5
    granted, acquire = set(), RateLimit.acquire

    async def acquire_and_note(rate, token):
        if is_granted := await acquire(rate, token):
            granted.add(token)
        return is_granted

    monkeypatch.setattr(RateLimit, "acquire", acquire_and_note)

    @job(name="call", rate_limit=(limit, period), retries=10, backoff=0.01)
    async def call() -> None:
        starts.append(now())

    if standby == "synchronous":
        await pair.make_synchronous()
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node("shop", database=pair.url, config=QUICK)) for _ in range(3)]
        handles = await nodes[0].jobs.enqueue_many(call, [()] * 200)
        for node in nodes:
            node.jobs.work(call, concurrency=3)
        await eventually(lambda: len(starts) > limit, TIMEOUT)
        if standby == "lagging":
            await pair.wait_for_standby()
            await pair.stop_replication()
        known = len(starts)
        await eventually(lambda: len(starts) > known + limit, TIMEOUT)
        await asyncio.to_thread(pair.primary.stop, "immediate")
        before, pending = len(starts), len(granted) - len(starts)
        await pair.promote()
        for handle in handles:
            await handle.result(timeout=TIMEOUT)
        await wait_for_no_living_token(nodes[0], "call")

    assert len(starts) > before + limit
    if standby == "synchronous":
        assert shortest_span(starts, limit) >= period
    else:
        assert pending <= limit
        assert shortest_span(starts[:before], limit) >= period
        assert shortest_span(starts[before:], limit + pending) >= period


async def test_a_start_that_a_failover_has_lost_is_counted_again_while_its_job_runs(pair, monkeypatch):
    """The standby has the job's token and its claim, and lacks the write that has turned the token into a start."""
    may_end, give_back = asyncio.Event(), RateLimit.give_back

    @job(name="call", rate_limit=(2, 3_600))
    async def call() -> None:
        await may_end.wait()

    async def give_back_unreplicated(limit, **options):
        await pair.wait_for_standby()
        await pair.stop_replication()
        await give_back(limit, **options)

    monkeypatch.setattr(RateLimit, "give_back", give_back_unreplicated)
    async with Node("shop", database=pair.url, config=QUICK) as node:
        node.jobs.work(call)
        handle = await node.jobs.enqueue(call)
        await wait_for_holders(node, "call", tokens=0, starts=1)
        await pair.fail_over()
        await wait_for_holders(node, "call", tokens=0, starts=1)
        may_end.set()
        await handle.result(timeout=TIMEOUT)


def lagging_keys(load):
    """Return the keys that were written while the standby received nothing."""
    return {key for key, (_, *phases) in load.writes.items() if phases == [LAGGING, LAGGING]}


async def test_a_write_that_the_synchronous_standby_lacks_is_never_acknowledged(pair):
    await pair.make_synchronous()
    async with Node("shop", database=pair.url, config=replace(QUICK, drain_timeout=0.5)) as node:
        await node.store("s").put("key", 1)
        await pair.stop_replication()
        store, unknown = node.store.find("s", None, 1.5), None
        for _ in range(4):  # each cancellation makes the waiting commit visible on the primary
            with pytest.raises(NoQuorum) as failure:
                await store.put("key", 2, retry=unknown)
            unknown = unknown or failure.value
        await pair.fail_over()
        assert await node.store("s").get("key") == 1


async def test_an_increment_that_the_synchronous_standby_lacks_is_never_acknowledged(pair):
    await pair.make_synchronous()
    async with Node("shop", database=pair.url, config=replace(QUICK, drain_timeout=0.5)) as node:
        await node.store("s").increment("key")
        await pair.stop_replication()
        store, unknown = node.store.find("s", None, 1.5), None
        for _ in range(4):
            with pytest.raises(NoQuorum) as failure:
                await store.increment("key", retry=unknown)
            unknown = unknown or failure.value
        await pair.fail_over()
        assert await node.store("s").get("key") == 1
