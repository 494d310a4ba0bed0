"""The rules of the ring's store hold under faults, and planted faults are detected.

The suite plays a few seeds, five hundred of each scenario with ``-m long -k hundreds`` of this file. A seed that breaks a rule
is replayed alone by ``pytest tests/simulation/store/test_ring_store.py -k one_seed --seed 4711``.
"""

import asyncio
import logging
from collections.abc import Callable, Coroutine, Iterable
from contextlib import suppress
from typing import Any

import pytest

from clusterkit import NoQuorum
from clusterkit.runtime import now
from clusterkit.services.store.protocol import leadership, stream
from clusterkit.services.store.protocol.leader import Leader
from clusterkit.services.store.protocol.leadership import Leadership
from clusterkit.services.store.protocol.operations import decide
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.services.store.replication.member import StoreMember
from clusterkit.services.store.store import Store
from clusterkit.testing import SimCluster, simulate
from tests.simulation.actors.actor_faults import all_of
from tests.simulation.store.store_outages import members_that_stay_down
from tests.simulation.store.store_rules import (
    CONFIG,
    Evidence,
    broken_promises,
    leaders_that_are_cut_off,
    members_that_fail,
    members_that_move,
)
from tests.support import idle
from tests.support.marks import long
from tests.support.plants import Plants

pytestmark = pytest.mark.quick

Scenario = Callable[[], Coroutine[Any, Any, Evidence]]
SCENARIOS = [members_that_fail, members_that_move, leaders_that_are_cut_off, members_that_stay_down]


@pytest.fixture(autouse=True)
def few_words(caplog: pytest.LogCaptureFixture) -> None:
    """Silence the log, because members fail here on purpose."""
    caplog.set_level(logging.CRITICAL, logger="clusterkit")


def broken_under(scenario: Scenario, seeds: Iterable[int]) -> dict[int, list[str]]:
    """The seeds that break a rule, each with what is broken."""
    return {seed: found for seed in seeds if (found := broken_promises(simulate(scenario, seed=seed)))}


@pytest.mark.law
@pytest.mark.slow
@pytest.mark.parametrize("scenario", SCENARIOS)
@pytest.mark.simulation
async def test_store_rules_hold_for_one_seed(scenario: Scenario) -> None:
    assert broken_promises(await scenario()) == []


@pytest.mark.long
@pytest.mark.repeats("test_store_rules_hold_for_one_seed")
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_store_rules_hold_for_a_fixed_seed(scenario: Scenario) -> None:
    assert broken_under(scenario, range(1, 2)) == {}


def test_store_rules_hold_when_a_follower_overflows_its_replication_stream(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "MAX_UNSENT", 10)
    assert broken_under(members_that_fail, [1]) == {}


def test_idle_followers_break_no_rule(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(stream, "BURST", 0)
    assert broken_under(leaders_that_are_cut_off, [1]) == {}


@pytest.mark.parametrize("hangs", "bc")
@pytest.mark.simulation(seed=1)
async def test_under_load_one_follower_idles_and_takes_over_when_the_other_hangs(hangs: str) -> None:
    async with SimCluster("abc", config=CONFIG) as sim:
        store = sim["a"].store("carts")
        await sim.run("a", all_of(*(put(store, key, 0) for key in MANY)))
        await asyncio.sleep(10.0)
        member = member_of(sim, "a")
        key = next(key for key in MANY if store._place(key)[1] in member.leaders)
        resting = set()
        for turn in range(20):
            if turn == 10:
                sim.pause(hangs)
            began = now()
            await sim.run("a", all_of(*(put(store, key, turn) for _ in range(16))))
            assert now() - began < 2 * stream.REST  # on the clock of the simulation
            resting.add(sum(bool(each.queue) for each in member.machine.leadership.streams.values()))
        assert resting == {0, 1}
        sim.resume(hangs)
        await asyncio.sleep(1.0)
        assert [await sim.run(name, sim[name].store("carts").get(key, stale=True)) for name in "abc"] == [19] * 3


@pytest.mark.long
@pytest.mark.repeats("test_store_rules_hold_for_one_seed")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_store_rules_hold_for_hundreds_of_seeds(scenario: Scenario) -> None:
    assert broken_under(scenario, range(500)) == {}


@pytest.mark.simulation(seed=1)
async def test_a_member_that_cannot_reach_a_leader_asks_through_another_one() -> None:
    async with SimCluster("abc", config=CONFIG) as sim:
        store = sim["a"].store("carts")
        await sim.run("a", all_of(*(put(store, key, 1) for key in MANY)))
        sim.partition("a", "b", reset=True)
        for key in MANY:  # a third of them is led by b
            began = now()
            assert await sim.run("a", store.get(key)) == 1
            await sim.run("a", store.put(key, 2))
            assert now() - began < 0.5


@pytest.mark.simulation(seed=1)
async def test_a_member_does_not_take_over_partitions_that_have_a_leader() -> None:
    async with SimCluster("abc", config=CONFIG) as sim:
        await sim.run("a", all_of(*(put(sim["a"].store("carts"), key, 1) for key in MANY)))
        leds = {part: (name, led) for name in "abc" for part, led in member_of(sim, name).leaders.items()}
        for name in "abc":
            answer = await sim.run(name, sim[name].store.backend.service.locator.claim([*leds], insist=True))
            assert answer == [leader for leader, _ in leds.values()]
        assert all(member_of(sim, leader).leaders[part] is led for part, (leader, led) in leds.items())


@pytest.mark.simulation(seed=1)
async def test_a_partition_gets_a_new_leader_if_its_leader_steps_down_while_handing_over() -> None:
    async with SimCluster("abcd", config=CONFIG) as sim:
        await sim.run("a", all_of(*(put(sim["a"].store("carts"), key, 1) for key in MANY)))
        members = {member_of(sim, name).me: member_of(sim, name) for name in "abcd"}
        for member in members.values():
            leaders = member.machine.leadership
            for leader in list(leaders.leaders.values()):  # the last step of a move, which no follower gets
                others = tuple(voter for voter in leader.replica.sets[0] if voter != member.me)
                leader.replicating.clear()
                leaders.reconfigure(leader, (others, leader.replica.sets[0]), leader.replica.clock)
                leaders.step_down(leader.part)
        assert [await sim.run("d", sim["d"].store("carts").get(key)) for key in MANY] == [1] * len(MANY)


@pytest.mark.simulation(seed=1)
async def test_keys_without_a_majority_do_not_hold_up_the_others() -> None:
    async with SimCluster("abcd", config=CONFIG) as sim:
        store = sim["a"].store("carts")
        await sim.run("a", all_of(*(put(store, key, 1) for key in MANY)))
        config = sim["a"].store.backend.service.locator.config
        holders = {key: {holder[0] for holder in config(store._place(key)[1])[0]} for key in MANY}
        sim.crash("c")
        sim.crash("d")
        await asyncio.sleep(3)
        answered: dict[str, None] = {}

        async def read(key: str) -> None:
            with suppress(NoQuorum):
                await store.get(key)
                answered[key] = None

        await sim.run("a", all_of(*(read(key) for key in MANY)))
        assert answered.keys() == {key for key, its in holders.items() if not {"c", "d"} <= its}


@pytest.mark.simulation(seed=1)
async def test_large_values_that_are_read_at_once_do_not_share_one_answer() -> None:
    async with SimCluster("abc", config=CONFIG) as sim:
        store, large = sim["a"].store("carts"), "x" * 400_000
        found: list[bool] = []

        async def write_and_read(key: str) -> None:
            await store.put(key, large)
            found.append(await store.get(key) == large)

        await sim.run("a", all_of(*map(write_and_read, MANY[:6])))
        assert found == [True] * 6


def member_of(sim: SimCluster, name: str) -> StoreMember:
    return sim[name].store.backend.service.member


def test_a_member_that_handed_over_its_replicas_does_not_vote_for_stale_ones() -> None:
    """A member is cut off while others take over, and then finds a former holder of the replicas."""
    assert simulate(copies_that_moved, seed=5) == [2] * len(MANY)


MANY = [f"key {number}" for number in range(40)]


async def put(store: Store, key: str, value: int) -> None:
    await store.put(key, value)


async def copies_that_moved() -> list[Any]:
    async with SimCluster("abc", config=CONFIG) as sim:

        async def fill(name: str, value: int) -> None:
            store = sim[name].store("carts")
            await sim.run(name, all_of(*(put(store, key, value) for key in MANY)))

        await fill("a", 1)
        await asyncio.sleep(7)
        sim.partition("b", "ac")
        await asyncio.sleep(1)
        await sim.start("d")
        sim.partition("b", "acd")
        await asyncio.sleep(15)  # until d holds copies in the place of b or c
        await fill("d", 2)
        sim.crash("a")
        sim.heal()
        await asyncio.sleep(12)
        return [await sim.run("d", sim["d"].store("carts").get(key)) for key in MANY]


Plant = Callable[[pytest.MonkeyPatch], None]


def an_answer_needs_no_majority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Leader, "has_quorum_at", lambda *_: True)
    submit = Leadership.submit

    def commit_at_once(self, event):
        submit(self, event)
        for leader in list(self.leaders.values()):
            self._commit(leader)

    monkeypatch.setattr(Leadership, "submit", commit_at_once)


def a_new_leader_takes_the_oldest_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicaStatus, "rank", property(lambda status: (-status.term.number, "", -status.last.stamp)))


def a_leader_answers_reads_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    submit = StoreMember.submit

    def read_alone(self, operations, timeout, done, sender=""):
        if operations and all(each.kind == "get" and each.part in self.leaders for each in operations):
            done(
                [decide(self.replicas[each.part], each, self.leaders[each.part].term, 0, 0.0)[0] for each in operations]
            )
        else:
            submit(self, operations, timeout, done, sender)

    monkeypatch.setattr(StoreMember, "submit", read_alone)


def a_write_goes_over_any_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        leadership, "decide", lambda replica, operation, *rest: decide(replica, operation._replace(version=None), *rest)
    )


def a_repeated_write_happens_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Replica, "requests", property(lambda _: {}, lambda *_: None), raising=False)


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "plant",
    [
        an_answer_needs_no_majority,
        long(a_new_leader_takes_the_oldest_copy),
        a_leader_answers_reads_alone,
        long(a_repeated_write_happens_again),
        a_write_goes_over_any_version,
    ],
)
def test_a_planted_fault_is_found(plant: Plant, plants: Plants) -> None:
    plant(plants)
    plants.find(
        "not linearizable", lambda seed: broken_promises(simulate(leaders_that_are_cut_off, seed=seed)), range(1, 100)
    )


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants: Plants) -> None:
    idle.no_write_is_accepted(plants)
    plants.find("in calm times", lambda seed: broken_promises(simulate(leaders_that_are_cut_off, seed=seed)), [0])
