"""Casts by key: which of them the last node waits for when it closes, and how failed ones are logged."""

import asyncio
from itertools import count

import pytest

from clusterkit import Config, GenServer, NoQuorum, NoSuchServer, call, cast
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation


async def test_steady_casts_do_not_take_the_time_of_a_terminate_on_the_last_node():
    class Meter(GenServer):
        @cast
        async def note(self, number: int):
            noted.append(await asyncio.sleep(0.4, number))

    class Poller(GenServer):
        async def init(self):
            self.create_task(self.poll())

        async def poll(self):
            for number in count():
                await self.node.actors(Meter)[str(number % 20)].note(number)
                sent.append(number)
                await asyncio.sleep(0.05)

    class Uploader(GenServer):
        async def terminate(self, reason):
            uploads.append(await asyncio.sleep(5.5, "finished"))

    sent, noted, uploads = [], [], []
    async with SimCluster(1, config=Config(leave_on_close=False)) as sim:
        await sim["a"].start(Uploader())
        await sim["a"].start(Poller())
        await asyncio.sleep(3)
        await sim.stop("a")
    assert uploads == ["finished"]
    assert sorted(noted) == sent


async def test_the_last_casts_of_actors_by_key_can_still_use_a_named_actor():
    class Ledger(GenServer):
        @call
        async def write(self):
            done.append("billed")

        async def terminate(self, reason):
            done.append(await asyncio.sleep(5.5, "uploaded"))

    class Account(GenServer):
        @cast
        async def bill(self):
            await asyncio.sleep(0.1)
            await self.node.ref(Ledger, "ledger").call(Ledger.write)

    class Session(GenServer):
        @call
        async def touch(self):
            pass

        async def terminate(self, reason):
            await self.node.actors(Account)["ada"].bill()

    done = []
    async with SimCluster(1, config=Config(leave_on_close=False)) as sim:
        await sim["a"].start(Ledger(), name="ledger")
        sim["a"].actors(Account)
        for number in range(10):
            await sim["a"].actors(Session)[str(number)].touch()
        await sim.stop("a")
    assert done == ["billed"] * 10 + ["uploaded"]


async def test_a_backlog_of_the_programs_casts_can_still_use_a_named_actor():
    class Ledger(GenServer):
        @call
        async def write(self, number: int):
            written.append(number)

    class Account(GenServer):
        @cast
        async def bill(self, number: int):
            await asyncio.sleep(0.05)
            await self.node.ref(Ledger, "ledger").call(Ledger.write, number)

    written = []
    async with SimCluster(1) as sim:
        await sim["a"].start(Ledger(), name="ledger")
        for number in range(80):
            await sim["a"].actors(Account)["ada"].bill(number)
        await sim.stop("a")
    assert written == list(range(80))


class Card(GenServer):
    @cast
    async def charge(self, seconds: float):
        await asyncio.sleep(seconds)

    @cast
    async def fail(self, cause: str):
        errors = {"own": ValueError("no"), "call": NoSuchServer("no"), "store": NoQuorum("no", executed="no")}
        raise errors[cause]


async def cards_on_b(sim):
    sim["b"].actors(Card)
    await sim.settle(strict=True)
    return sim["a"].actors(Card, hold=False)


def losses(caplog):
    return [line for line in caplog.messages if " for Card" in line and " on a" in line]


async def test_casts_that_find_no_holder_any_more_are_logged_as_not_delivered(caplog):
    async with SimCluster(2) as sim:
        cards = await cards_on_b(sim)
        for _ in range(50):
            await cards["ada"].charge(0.05)
        await asyncio.sleep(0.2)
        await asyncio.gather(sim.stop("a"), sim.stop("b"))
    first, rest = losses(caplog)
    assert "Card.charge on a was not delivered" in first
    assert rest.startswith("lost 4")


@pytest.mark.parametrize("cause", ["own", "call", "store"])
async def test_casts_whose_handler_has_raised_are_logged_as_possibly_handled(cause, caplog):
    async with SimCluster(2) as sim:
        cards = await cards_on_b(sim)
        for number in range(5):
            await cards[str(number)].fail(cause)
        await asyncio.sleep(3)
    first, rest = losses(caplog)
    assert "may have been handled" in first
    assert "may have been handled" in rest
    assert rest.startswith("4 more")


async def test_a_cast_that_outlasts_its_sender_is_logged_as_possibly_handled(caplog):
    async with SimCluster(2) as sim:
        await (await cards_on_b(sim))["ada"].charge(20)
        await sim.stop("a")
    (line,) = losses(caplog)
    assert "may have been handled" in line
