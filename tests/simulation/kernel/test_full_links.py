"""Bulk traffic on a narrow link starves nothing, changes no order, and is reported if it backs the link up."""

import asyncio
from contextlib import suppress
from typing import ClassVar

import pytest

from clusterkit import Config, GenServer, LockLost, call, cast
from clusterkit.core.wire.channel import Health
from clusterkit.runtime import now
from clusterkit.services.locks.session import LockSession
from clusterkit.testing import SimCluster
from tests.support.bulk import Files, bulk, casts, downloads, narrow, serve_files, stream, uploads

pytestmark = pytest.mark.simulation


def pair(**settings):
    return SimCluster("ab", app=serve_files, conditions=narrow(20, latency=0.01), config=Config(**settings))


class Notes(GenServer):
    seen: ClassVar = []

    @cast
    async def add(self, data: bytes) -> None:
        Notes.seen.append(len(data))

    @call
    async def touch(self) -> None: ...


@pytest.fixture(autouse=True)
def no_notes():
    Notes.seen.clear()


@pytest.mark.parametrize("steps", [[downloads] * 18, [stream]], ids=["downloads", "stream"])
@pytest.mark.parametrize("outbox_size", [2 << 20, 16 << 20])
async def test_a_node_that_sends_replies_all_the_time_can_still_call(steps, outbox_size):
    async with pair(outbox_size=outbox_size) as sim, bulk(sim["b"], "a", steps):
        await asyncio.sleep(1)
        files = sim["a"].ref(Files, "files", on="b")
        assert await files.call(Files.read, 1) == b"\0"
        await files.with_(timeout=15).call(Files.write, bytes(1_200_000))


@pytest.mark.parametrize("writer", "ab")
async def test_writes_pass_a_queue_that_is_longer_than_their_timeout(writer):
    async with pair() as sim:
        files = sim["b"].ref(Files, "files", on="a").with_(timeout=60)
        queue = asyncio.gather(*(downloads(files) for _ in range(120)))
        await asyncio.sleep(0.1)
        await asyncio.gather(*(sim[writer].store("flags").put(str(number), 1) for number in range(8)))
        assert not queue.done()
        await queue


@pytest.mark.parametrize("outbox_size", [2 << 20, 16 << 20], ids=["full outbox", "outbox with room"])
@pytest.mark.parametrize("kind", ["cast", "cast by key", "publication", "batched publication", "Down"])
async def test_a_write_does_not_pass_a_message_that_it_may_announce(kind, outbox_size):
    async with pair(outbox_size=outbox_size) as sim:
        a, b = sim["a"], sim["b"]
        await b.start(Notes(), name="notes")
        worker, keyed = await a.start(Notes(), name="worker"), a.actors(Notes)
        b.actors(Notes)
        await a.store("flags").put("done", 0)
        await asyncio.sleep(2)
        by_key = keyed[next(key for key in map(str, range(99)) if keyed.owner(key).name == "b")]
        await by_key.touch()
        async with b.topic("news").subscribe() as news, b.monitor(b.ref(Notes, "worker", on="a")) as down:
            arrival = asyncio.ensure_future(down if kind == "Down" else anext(aiter(news)))
            queue = asyncio.gather(*(uploads(a.ref(Files, "files", on="b")) for _ in range(25)))
            await asyncio.sleep(0.1)
            if kind == "batched publication":  # the second of one turn of the loop waits for its end
                a.topic("other").publish_nowait(1)
            if "publication" in kind:
                a.topic("news").publish_nowait(1)
            elif kind == "Down":
                await a.stop(worker)
            else:
                await (by_key.add(b"") if kind == "cast by key" else a.ref(Notes, "notes", on="b").cast(Notes.add, b""))
            await a.store("flags").put("done", 1)
            assert Notes.seen or arrival.done()
            arrival.cancel()
            await queue


async def flood(node, peer, parts, size=50_000):
    for _ in range(parts):
        await node.ref(Notes, "notes", on=peer).cast(Notes.add, bytes(size))


def serve_notes(node):
    return node.start(Notes(), name="notes")


@pytest.fixture
async def voters(tmp_path, monkeypatch):
    sim = SimCluster(3, app=serve_notes, conditions=narrow(8), state_dir=tmp_path)
    monkeypatch.setattr(sim, "_config", Config(voters=("a", "b", "c")))  # instead of the simulation's locks in memory
    monkeypatch.setattr(sim._locks, "attach", lambda *_: None)
    return sim


@pytest.mark.parametrize("way", ["release", "end of the session"])
async def test_a_lock_is_not_freed_before_the_casts_that_were_sent_under_it(voters, way, monkeypatch):
    sessions, begin = [], LockSession.begin
    monkeypatch.setattr(LockSession, "begin", lambda own, tasks: sessions.append(own) or begin(own, tasks))

    async def count_under_lock():
        async with voters["b"].lock("export", timeout=60):
            return len(Notes.seen)

    async with voters as sim:
        with suppress(LockLost):
            async with sim["a"].lock("export", timeout=20):
                counting = asyncio.create_task(count_under_lock())
                await asyncio.sleep(1)
                await asyncio.gather(*(flood(sim["a"], peer, 60) for peer in "bc"))
                if way == "end of the session":
                    await sessions[0].release()
                    assert len(Notes.seen) >= 100  # a majority has answered, and the links are equally fast
        assert await counting >= 100


@pytest.mark.parametrize(("parts", "size"), [(300, 50_000), (800, 50_000), (30_000, 400)])
async def test_a_flood_of_casts_costs_no_lock(voters, parts, size):
    async with voters as sim:
        async with sim["a"].lock("export", timeout=20):
            await asyncio.gather(*(flood(sim["a"], peer, parts, size) for peer in "bc"))
            for peer in "bc":
                await sim["a"].ref(Notes, "notes", on=peer).with_(timeout=60).call(Notes.touch)
        assert len(Notes.seen) == 2 * parts


async def test_a_lasting_flood_lets_writes_through_and_leaves_the_whole_outbox_behind():
    async with pair() as sim:
        await serve_notes(sim["b"])
        for number in range(8):  # the first write to a partition takes many round trips
            await sim["a"].store("flags").put(str(number), 0)
        flooding = asyncio.create_task(flood(sim["a"], "b", 1_500))
        await asyncio.sleep(15)
        for writer in "ab":
            await asyncio.gather(*(sim[writer].store("flags").put(str(number), 1) for number in range(8)))
        assert not flooding.done()
        await flooding
        await asyncio.sleep(3)
        assert len(Notes.seen) == 1_500

        other_task = asyncio.create_task(asyncio.sleep(0))
        for name in range(250):  # an actor's first window is small, so each cast goes to another
            await sim["a"].ref(Notes, f"absent-{name}", on="b").cast(Notes.add, bytes(50_000))
        assert not other_task.done()


async def test_pacing_fails_no_cast_that_finds_room_in_time():
    async with pair() as sim:
        await serve_notes(sim["b"])
        await flood(sim["a"], "b", 120)
        await asyncio.sleep(5)
        await asyncio.gather(*(flood(sim["a"], "b", 1) for _ in range(550)))  # 4.3 s more than the outbox holds
        await asyncio.sleep(10)
        assert len(Notes.seen) == 670


async def test_casts_during_an_outage_in_a_flood_get_the_whole_outbox():
    async with pair() as sim:
        await serve_notes(sim["b"])
        await flood(sim["a"], "b", 1_200)
        sim.partition("a", "b")
        await flood(sim["a"], "b", 200)
        sim.heal()
        await asyncio.sleep(60)
        assert len(Notes.seen) == 1_400


async def test_the_longest_message_fits_after_a_flood():
    async with pair(message_limit=6 << 20) as sim:
        await serve_notes(sim["b"])
        await flood(sim["a"], "b", 1_200)
        async with asyncio.timeout(60):  # long before half of the call's own timeout
            await sim["a"].ref(Files, "files", on="b").with_(timeout=600).call(Files.write, bytes(5_000_000))


async def test_pacing_fails_no_call_that_finds_room_in_time():
    async with pair() as sim:
        await serve_notes(sim["b"])
        await flood(sim["a"], "b", 1_200)
        link, files = sim["a"].kernel.links.get("b"), sim["a"].ref(Files, "files", on="b")
        link.session.size += 4 << 20  # stands for the pieces of large values, which ignore the limit
        await files.call(Files.read, 1)
        link.session.size -= 4 << 20


def backlog_warnings(caplog):
    return [record for record in caplog.records if "backed up" in record.msg]


async def test_a_flood_of_casts_is_reported_once_a_minute(caplog):
    async with pair() as sim:
        await sim["b"].start(Notes(), name="notes")
        for seconds, expected in ((2, 0), (55, 1), (10, 2)):
            end = now() + seconds
            while now() < end:
                await sim["a"].ref(Notes, "notes", on="b").cast(Notes.add, bytes(200_000))
            assert len(backlog_warnings(caplog)) == expected
    warning = backlog_warnings(caplog)[0]
    assert (warning.levelname, warning.args[0]) == ("WARNING", "b")
    assert 8 << 20 < warning.args[1] <= 16 << 20
    assert 'Mailbox(overflow="block")' in warning.getMessage()


async def large_calls(files):
    await files.call(Files.write, bytes(5_000_000))


@pytest.mark.parametrize("step", [casts, stream, downloads, large_calls])
async def test_a_paced_transfer_is_not_reported(caplog, step):
    async with pair() as sim, bulk(sim["a"], "b", [step]):
        await asyncio.sleep(10)
    assert not backlog_warnings(caplog)


async def test_an_idle_connection_that_a_firewall_forgot_is_replaced_before_it_is_needed():
    async with SimCluster(3, app=serve_files) as sim:
        await asyncio.sleep(30)
        sim.world.forget("a", "b")
        await asyncio.sleep(40)
        assert await sim["a"].ref(Files, "files", on="b").call(Files.read, 1) == b"\0"


@pytest.mark.parametrize(("limit", "size"), [(16, 20_000), (4, 70_000)])
async def test_a_small_outbox_does_not_wait_for_delayed_acknowledgements(limit: int, size: int) -> None:
    class Drain(GenServer):
        async def handle_info(self, info: object) -> None:
            pass

    async with SimCluster(2, config=Config(outbox_messages=limit)) as sim:
        await sim.run("b", sim["b"].start(Drain(), name="drain"))
        drain, began = sim["a"].ref(Drain, "drain", on="b"), now()
        for _ in range(20 * limit):
            await drain.send(bytes(size))
        assert now() - began < 20 * Health().ack_delay / 2  # in virtual time
