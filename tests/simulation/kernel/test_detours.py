"""A session's messages arrive once and in order, however its detours and connections alternate."""

import asyncio
import random
from contextlib import suppress

import pytest

from clusterkit import CallError, GenServer, MailboxFull, call, cast
from clusterkit.core.transport.detour import Detour
from clusterkit.core.transport.link import Link
from clusterkit.errors import ProtocolError
from clusterkit.testing import Conditions, SimCluster, simulate
from tests.support import idle
from tests.support.marks import long

LAST = 1_000


class Log(GenServer):
    def __init__(self):
        self.casts, self.calls = [], []

    @cast
    async def note(self, number: int, _padding: bytes = b"") -> None:
        self.casts.append(number)

    @call
    async def ask(self, number: int, _padding: bytes = b"") -> None:
        self.calls.append(number)


async def set_up(sim):
    """Return the log on b, a proxy of it on a, and the two ends of their detour."""
    await sim.run("b", sim["b"].start(log := Log(), name="log"))
    sim["a"].kernel.links.get("b").detour.serves_clients = True
    proxy = sim["a"].ref(Log, "log", on="b").with_(timeout=0.03).proxy
    return log, proxy, sim["a"].kernel.links.get("b").detour, sim["b"].kernel.links.get("a").detour


async def play(seed):
    chance = random.Random(seed)
    async with SimCluster(2, conditions=Conditions(latency=0.01)) as sim:
        log, proxy, sender, receiver = await set_up(sim)
        sessions = [sim["a"].kernel.links.get("b").session, sim["b"].kernel.links.get("a").session]
        parcels, answers, calls, sent = [], [], [], 0

        async def ask(number):
            with suppress(CallError):
                await proxy.ask(number)

        for step in range(400):
            match chance.choice(["cast", "call", "wait", "wait", "split", "heal", *["make", "deliver", "answer"] * 2]):
                case "cast":
                    with suppress(MailboxFull):  # it has waited for an answer about the mailbox
                        await proxy.note(sent, bytes(chance.choice([0, 0, 100_000])))
                        sent += 1
                case "call":  # one that times out is left out when messages are sent again, which changes the numbers
                    calls.append(asyncio.create_task(ask(step)))
                case "wait":
                    await asyncio.sleep(chance.choice([0.005, 0.02, 0.1]))
                case "split":
                    sim.partition("a", "b", reset=chance.random() < 0.5)
                case "heal":
                    sim.heal()
                case "make":
                    parcels.append(sender.next())
                case "deliver" if parcels:
                    answers.append((parcel := chance.choice(parcels[-3:]), receiver.receive(parcel)))
                case "answer" if answers:
                    sender.answered(*chance.choice(answers[-3:]))
        sim.heal()
        await asyncio.gather(*calls, asyncio.sleep(20))
        has_lasted = sessions == [sim["a"].kernel.links.get("b").session, sim["b"].kernel.links.get("a").session]
        rules = {
            "the session has ended": has_lasted,
            "casts were lost, repeated or reordered": log.casts == [*range(sent)],
            "calls were repeated or reordered": log.calls == sorted(set(log.calls)),
            "messages do not arrive in calm times": await delivers(log, proxy),
        }
        return [violation for violation, holds in rules.items() if not holds]


async def delivers(log, proxy):
    with suppress(CallError):
        await proxy.note(LAST)
        await proxy.ask(LAST)
    return log.casts[-1:] == log.calls[-1:] == [LAST]


def violations(seed):
    try:
        return simulate(play, seed, seed=seed)
    except ProtocolError as error:
        return [f"a count is impossible: {error}"]


@pytest.mark.law
@pytest.mark.parametrize("seed", [*range(8), *map(long, range(8, 1_000))])
def test_parcels_may_be_late_lost_or_repeated(seed):
    assert violations(seed) == []


def ignored(_owner, _value):
    pass


FAULTS = {
    "no connection is cut": ("a count is impossible", Link, "interrupt", lambda _: None),
    "tokens never expire": ("casts were lost, repeated or reordered", Detour, "token", property(lambda _: 0, ignored)),
}


@pytest.mark.weekly
@pytest.mark.parametrize("fault", [long(fault) for fault in FAULTS])
def test_a_planted_fault_is_noticed(fault, plants):
    rule, *replacement = FAULTS[fault]
    plants.setattr(*replacement, raising=False)
    plants.find(rule, violations, range(200))


@pytest.mark.simulation
async def test_a_parcel_that_nobody_has_delivered_does_not_revive_a_call_that_has_timed_out():
    async with SimCluster(2) as sim:
        log, proxy, sender, receiver = await set_up(sim)
        sim.partition("a", "b")
        asking = asyncio.create_task(proxy.ask(1))
        await asyncio.sleep(0)
        await proxy.note(2)
        sender.answered(parcel := sender.next(), receiver.receive(parcel))
        undelivered = sender.next()
        with pytest.raises(TimeoutError):
            await asking

        question = sender.next()
        answer = receiver.receive(question)
        receiver.receive(undelivered)
        sender.answered(question, answer)
        receiver.receive(sender.next())
        await asyncio.sleep(0.1)
        assert (log.calls, log.casts) == ([], [2])
        assert not sim["b"].kernel.links.get("a").open


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_cast_is_accepted(plants)
    idle.no_call_is_handled(plants)
    plants.find("in calm times", violations, [0])


@pytest.mark.simulation(seed=1)
async def test_a_parcel_carries_the_pieces_of_a_large_message():
    async with SimCluster(2) as sim:
        log, proxy, sender, receiver = await set_up(sim)
        sim.partition("a", "b")
        large = asyncio.create_task(sim["a"].ref(Log, "log", on="b").call(Log.ask, 2, bytes(2 << 20)))
        await asyncio.sleep(0.01)
        await proxy.note(1)
        bodies = []
        for number in range(4):
            bodies += (parcel := sender.next()).bodies
            sender.answered(parcel, receiver.receive(parcel))
            await proxy.note(2 + number)
        assert max(map(len, bodies)) > 100_000
        assert {*map(type, bodies)} == {bytes}
        sim.heal()
        await large
        assert (log.calls, log.casts) == ([2], [1, 2, 3, 4, 5])
