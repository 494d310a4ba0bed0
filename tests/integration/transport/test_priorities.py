"""A 10 MB backlog of casts to a slow reader must not delay replies, membership messages or probes.

The connection is slow and has small buffers, so most of the backlog waits in the outbox.
"""

import asyncio
from dataclasses import replace

import pytest

from clusterkit import LinkDown, Node
from clusterkit.runtime import now
from clusterkit.testing import Conditions, Plan
from clusterkit.testing.network import World
from tests.conftest import COOKIE, QUICK, eventually
from tests.integration.support.proxied_nodes import Pair, Sink, pair

TIMEOUT = 120.0
KIB = bytes(1024)
CASTS = 10_000
RECORD = 64 + 1  # of those casts, in one record: 64 KiB plus one message
SLOW = Plan(delay=(0.008, 0.008))
SHORT = 64 << 10  # bytes that a socket holds


async def test_a_reply_overtakes_queued_casts() -> None:
    async with asyncio.timeout(TIMEOUT), pair(plan=SLOW, send_buffer=SHORT) as both:
        await both.fill(CASTS, KIB)
        session, written = both.a.link("b").session, list[int]()
        both.a.sink.answering = lambda: written.append(session.written)
        for number in range(3):
            assert await both.to_a.call(Sink.echo, number) == number
            assert len(both.b.sink.seen) <= written[number] + RECORD
        assert written[-1] < CASTS
        await all_arrive(both)


async def test_membership_messages_overtake_queued_casts() -> None:
    async with asyncio.timeout(TIMEOUT), pair(plan=SLOW, send_buffer=SHORT) as both:
        await both.fill(CASTS, KIB)
        session = both.a.link("b").session
        async with Node("c@127.0.0.1:0", cookie=COOKIE, config=QUICK) as c:
            await c.ring.join("test", [f"127.0.0.1:{both.a.proxy.target[1]}"])
            await eventually(lambda: "c" in both.a.node.ring)
            written = session.written
            await eventually(lambda: "c" in both.b.node.ring)
            assert len(both.b.sink.seen) <= written + RECORD
            assert written < CASTS
        await all_arrive(both)


async def test_a_probe_waits_behind_at_most_one_record() -> None:
    async with asyncio.timeout(TIMEOUT), pair(plan=SLOW, send_buffer=SHORT) as both:
        await both.fill(CASTS, KIB)
        link = both.a.link("b")
        for _ in range(3):
            written = link.session.written
            assert await link.alive(TIMEOUT)
            # Its answer came with an ACK of all that was received before it.
            assert link.session.acked <= written + 3 * RECORD
        assert link.session.written < CASTS
        await all_arrive(both)


async def test_a_probe_reply_overtakes_queued_casts() -> None:
    """A call sent with the probe records how much had been written; the probe's reply follows no more than that."""
    async with asyncio.timeout(TIMEOUT), pair(plan=SLOW, send_buffer=SHORT) as both:
        await both.fill(CASTS, KIB)
        session, written = both.a.link("b").session, list[int]()
        both.a.sink.answering = lambda: written.append(session.written)
        for number in range(3):
            asking = asyncio.create_task(both.to_a.call(Sink.echo, number))
            assert await both.b.link("a").alive(TIMEOUT)
            arrived = len(both.b.sink.seen)
            await asking
            assert arrived <= written[number] + RECORD
        assert written[-1] < CASTS
        await all_arrive(both)


@pytest.mark.simulation
async def test_a_slow_connection_that_makes_progress_is_not_cut() -> None:
    """Each record takes longer than ``ping_after``, and all of them together take longer than ``cut_after``."""
    world = World(Conditions(latency=0.05, window=SHORT))
    nervous = replace(QUICK, ping_after=0.04, cut_after=1.0, write_stall=1.0, record_timeout=1.0)
    a, b = (Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=nervous, network=world.network(name)) for name in "ab")
    sink, downs = Sink(), list[LinkDown]()
    async with a, b:
        await a.start(Sink(), name="sink")
        await b.start(sink, name="sink")
        for node in (a, b):
            node.on(LinkDown, downs.append)
            await node.ring.join("test", [a.id.address])
        await a.ring.converged()
        began = now()
        for number in range(1_500):
            await a.ref(Sink, "sink", on="b").cast(Sink.take, number, KIB)
        assert await b.ref(Sink, "sink", on="a").call(Sink.echo, 1) == 1
        await eventually(lambda: len(sink.seen) == 1_500)
        assert now() - began > nervous.cut_after
        assert (sink.seen, downs) == ([*range(1_500)], [])


async def all_arrive(both: Pair) -> None:
    """Remove the delay, reconnect, and check that all casts arrive in order."""
    for side in (both.a, both.b):
        side.proxy.plan = Plan()
    both.reset()
    await eventually(lambda: len(both.b.sink.seen) == CASTS, timeout=TIMEOUT)
    assert both.b.sink.seen == [*range(CASTS)]
    assert {down.lost for side in (both.a, both.b) for down in side.downs} == {0}
    assert both.a.letters == []
