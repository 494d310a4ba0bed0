"""The lock client: sessions, waiting, and changes to lock registers."""

import asyncio
from itertools import pairwise
from math import inf

import pytest

from clusterkit.errors import LockTimeout, NoQuorum
from clusterkit.runtime import now, rng
from clusterkit.services.locks.client import LockClient
from clusterkit.services.locks.record import LockRecord
from clusterkit.services.locks.registers import Versioned
from tests.support.registers import MemoryRegisters

pytestmark = pytest.mark.simulation


def client_of(node: str, registers: MemoryRegisters) -> LockClient:
    return LockClient(node, registers, lambda *_: None, lease=10.0)


async def test_a_job_that_another_node_has_just_done_does_not_begin_again() -> None:
    registers = MemoryRegisters()
    a, b, c = (client_of(name, registers) for name in "abc")
    held = await a.enter("nightly", 1, inf, once=True)
    assert held is not None
    registers.ended.add(held.session.id)  # a is killed in the middle of the job

    async def do_the_job() -> None:
        ticket = await c.enter("nightly", 1, 0.0, once=True)
        assert ticket is not None
        assert await c.finish(ticket)
        await c.leave(ticket)

    registers.before_read[f"session/{held.session.id}"] = do_the_job  # while b finds out that a is dead
    assert await b.enter("nightly", 1, 0.0, once=True) is None, "the job is done"
    for each in (a, b, c):
        await each.aclose()


async def test_occasional_locking_reuses_one_session() -> None:
    registers = MemoryRegisters()
    client = client_of("a", registers)
    tokens = []
    for _ in range(10):
        ticket = await client.enter("nightly", 1, inf)
        assert ticket is not None
        tokens.append(ticket.token)
        await client.leave(ticket)
        await asyncio.sleep(60.0)
    await client.aclose()
    assert tokens == sorted(set(tokens))
    assert len(await registers.keys("session/", 99)) == 1


async def test_a_session_that_is_lost_without_any_lock_is_released() -> None:
    registers, ended = MemoryRegisters(), []

    async def end(session):  # with SQLite, this closes a file
        ended.append(session)

    registers.end = end
    client = client_of("a", registers)
    ticket = await client.enter("nightly", 1, inf)
    await client.leave(ticket)
    registers.is_down = True
    await asyncio.sleep(15.0)
    registers.is_down = False
    await asyncio.sleep(5.0)
    assert ended == [ticket.session.id]
    await client.aclose()


async def test_acquire_waits_for_unavailable_lock_storage(caplog: pytest.LogCaptureFixture) -> None:
    registers = MemoryRegisters()
    client = client_of("a", registers)
    registers.is_down = True
    for wait in (0.0, 10.0):
        began = now()
        with pytest.raises(NoQuorum, match="nobody answers"):
            await client.enter("nightly", 1, began + wait)
        assert now() == pytest.approx(began + wait)
    entering = asyncio.create_task(client.enter("nightly", 1, inf))
    await asyncio.sleep(600.0)
    registers.is_down = False
    assert await entering is not None
    assert caplog.text.count("until it can take locks again: nobody answers") == 1
    await client.aclose()


async def test_a_request_whose_answer_was_lost_is_not_repeated_as_a_second_one() -> None:
    registers = MemoryRegisters()
    client = client_of("a", registers)
    registers.unanswered.add("gpu")
    ticket = await client.enter("gpu", 4, inf)
    assert ticket is not None
    (entry,) = LockRecord.unpack(registers.state["gpu"].value).entries
    assert entry.token == ticket.token
    await client.aclose()


async def test_node_does_not_wait_for_its_own_lease_after_a_storage_outage() -> None:
    registers = MemoryRegisters()
    client = client_of("a", registers)
    held = await client.enter("nightly", 1, inf)
    assert held is not None
    registers.is_down = True
    await asyncio.sleep(60.0)
    assert held.lost
    await client.leave(held)
    entering = asyncio.create_task(client.enter("nightly", 1, inf))
    await asyncio.sleep(60.0)
    registers.is_down, back = False, now()
    assert await entering is not None
    assert now() - back < 2.0  # on the clock of the simulation
    await client.aclose()


async def test_closing_the_client_ends_the_wait_for_lock_storage() -> None:
    registers = MemoryRegisters()
    client = client_of("a", registers)
    registers.is_down = True
    entering = asyncio.create_task(client.enter("nightly", 1, inf))
    await asyncio.sleep(1.0)
    await client.aclose()
    with pytest.raises(NoQuorum):
        await entering


async def test_timed_out_request_is_removed_from_the_queue() -> None:
    registers = MemoryRegisters()
    a, b = client_of("a", registers), client_of("b", registers)
    held = await a.enter("nightly", 1, inf)
    assert held is not None
    with pytest.raises(LockTimeout):
        await b.enter("nightly", 1, now() + 1.0)
    assert [each.node for each in LockRecord.unpack(registers.state["nightly"].value).entries] == ["a"]
    for each in (a, b):
        await each.aclose()


async def test_requests_of_one_node_keep_their_order_and_share_register_writes() -> None:
    changes: list[bool] = []
    entered: list[int] = []
    chance = rng("delays")

    class Distant(MemoryRegisters):
        async def change(
            self, key: str, seen: Versioned, value: bytes | None, *, durable: bool
        ) -> tuple[bool, Versioned]:
            await asyncio.sleep(chance.uniform(0.001, 0.01))
            changed, seen = await super().change(key, seen, value, durable=durable)
            if key == "busy":
                changes.append(changed)
            return changed, seen

    async def use(number: int) -> None:
        ticket = await client.enter("busy", 1, inf)
        assert ticket is not None
        entered.append(number)
        await client.leave(ticket)

    client = client_of("a", Distant())
    await asyncio.gather(*map(use, range(17)))
    await client.aclose()
    assert entered == [*range(17)]
    assert changes == [True] * 18  # each adds one request and removes the one before


async def test_release_and_new_request_are_combined_in_one_write() -> None:
    registers = MemoryRegisters()
    notified: list[str] = []
    a, b = LockClient("a", registers, lambda node, *_: notified.append(node), lease=10.0), client_of("b", registers)
    held = await a.enter("busy", 1, inf)
    assert held is not None
    waiting = asyncio.create_task(b.enter("busy", 1, inf))
    await asyncio.sleep(1.0)
    before = registers.state["busy"].version
    leaving, again = asyncio.create_task(a.leave(held)), asyncio.create_task(a.enter("busy", 1, inf))
    await leaving
    assert (registers.state["busy"].version, notified) == (before + 1, ["b"])
    second = await waiting
    assert second is not None
    assert not again.done()
    await b.leave(second)
    third = await again
    assert third is not None
    assert held.token < second.token < third.token
    for each in (a, b):
        await each.aclose()


async def test_nodes_that_cannot_notify_each_other_take_turns_without_the_slow_poll() -> None:
    registers, turns = MemoryRegisters(), []

    async def use(name: str) -> None:
        client = client_of(name, registers)
        client.can_notify = name.__eq__
        for _ in range(20):
            ticket = await client.enter("report", 1, inf)
            turns.append(now())
            await asyncio.sleep(0.02)
            await client.leave(ticket)
            await asyncio.sleep(0.015)
        await client.aclose()

    await asyncio.gather(use("web"), use("cron"))
    assert max(later - earlier for earlier, later in pairwise(turns)) < 0.1  # simulated seconds
