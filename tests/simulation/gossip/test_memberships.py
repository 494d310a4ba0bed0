"""Membership under faults is always safe, converges to one view when the faults end, and then stays quiet.

The scenarios are in `membership_scenarios` and `membership_changes`, and the invariants in `memberships`. The suite
runs two seeds of each scenario, and ``-m long`` adds 2,000. A failure prints the command that replays its seed.
"""

import os
from collections.abc import Callable, Iterable

import pytest

from clusterkit.core.gossip import members
from clusterkit.core.gossip.liveness import detector
from clusterkit.core.gossip.liveness.detector import FailureDetector
from clusterkit.core.gossip.liveness.safeguards import LivenessSafeguards
from clusterkit.core.gossip.members import Member, MemberEvent, MemberJoined, State
from clusterkit.core.gossip.protocol import events, reconcile
from clusterkit.core.gossip.protocol.events import StartAgain
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.protocol.reconcile import Reconciler
from clusterkit.core.gossip.protocol.sync import AntiEntropy, PullSchedule
from clusterkit.core.gossip.replication import state as ring_state
from clusterkit.core.gossip.replication.frames import Safeguards
from clusterkit.core.gossip.replication.state import RingState
from tests.simulation.gossip import membership_changes as comings
from tests.simulation.gossip import membership_scenarios as scenarios
from tests.simulation.gossip.membership_changes import COMINGS
from tests.simulation.gossip.membership_scenarios import FAULTS, Scenario
from tests.simulation.gossip.memberships import Memberships
from tests.support.marks import long
from tests.support.plants import Plants

SCENARIOS = (*FAULTS, *COMINGS)
SEEDS = 80
"""Several of each scenario; every fault below is found within them."""
EVERY_RUN = len(SCENARIOS)
LONG = 2_000
Plant = Callable[[pytest.MonkeyPatch], None]


def play(seed: int) -> list[str]:
    """Run one seed, which selects a scenario and all its random choices."""
    return SCENARIOS[seed % len(SCENARIOS)](seed)


def replay(seed: int) -> str:
    scenario = SCENARIOS[seed % len(SCENARIOS)].__name__
    command = "python -m pytest tests/simulation/gossip/test_memberships.py -k this_seed"
    return f"MEMBERSHIP_SEED={seed} {command}  # {scenario}"


def assert_all(seeds: Iterable[int]) -> None:
    for seed in seeds:
        wrong = play(seed)
        assert not wrong, "\n".join([f"seed {seed}; play it again: {replay(seed)}", *wrong[:10]])


@pytest.mark.slow
def test_membership_stays_safe_and_converges_under_faults() -> None:
    assert_all(range(EVERY_RUN))


@pytest.mark.long
@pytest.mark.repeats("test_membership_stays_safe_and_converges_under_faults")
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("part", range(4))
def test_membership_stays_safe_and_converges_for_many_seeds(part: int) -> None:
    assert_all(range(part * LONG // 4, (part + 1) * LONG // 4))


def test_membership_stays_safe_and_converges_for_this_seed() -> None:
    assert_all([int(os.environ.get("MEMBERSHIP_SEED", "0"))])


@pytest.mark.long
@pytest.mark.weekly
@pytest.mark.timeout(600)
def test_a_thousand_incarnations_of_one_node_leave_one_entry_in_the_clocks() -> None:
    assert comings.many_incarnations(1, incarnations=1_000) == []


def test_the_same_seed_gives_the_same_run() -> None:
    def story(seed: int) -> list[str]:
        told: list[str] = []
        world = scenarios.a_cluster(seed)
        world.on_send = lambda process, to, message: told.append(f"{world.net.now} {process} {to} {message}")
        scenarios.changes(world, 5.0)
        return told

    assert story(5) == story(5)
    assert story(5) != story(6)


# -- each safeguard is needed ------------------------------------------------------------


def news_of_joiners_stays(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a member that admits a node does not announce it."""

    receive = Membership._receive_hello

    def learn(self, name, hello):
        with monkeypatch.context() as patch:
            patch.setattr(self._news, "add_change", lambda _: None)
            receive(self, name, hello)

    monkeypatch.setattr(Membership, "_receive_hello", learn)


def what_waits_is_not_asked_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a change that came before what it depends on waits until probes show a difference."""
    monkeypatch.setattr(PullSchedule, "park", lambda *_: None)


def digests_are_not_compared(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: probes are probes and nothing else."""
    monkeypatch.setattr(AntiEntropy, "compare", lambda *_: None)


def closed_incarnations_get_no_answer(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: messages from a removed member are silently dropped."""
    monkeypatch.setattr(Membership, "_receive_from_closed", lambda *_: None)


def goodbye_comes_before_the_removal(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a removed member is disconnected without being given the reason."""
    follow = Reconciler._follow

    def follow_silently(self: Reconciler, name: str, before: Member | None, after: Member | None, now: float) -> None:
        peer = self._peers.pop(name, None) if after is None else None
        follow(self, name, before, after, now)
        if peer is not None:
            self._peers[name] = peer

    monkeypatch.setattr(Reconciler, "_follow", follow_silently)


def nothing_is_refuted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: an accused member does not refute."""
    monkeypatch.setattr(FailureDetector, "_self_accused", lambda *_: [])


def nothing_is_retired(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: the counts of earlier incarnations stay for ever."""
    monkeypatch.setattr(RingState, "retire", lambda *_: None)


def a_stale_file_outbids_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a member that finds its state file stale keeps its current incarnation."""
    monkeypatch.setattr(events, "StartAgain", lambda _: StartAgain(0))


def an_accusation_is_a_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a member that misses a probe is marked down without time to refute."""
    monkeypatch.setattr(detector, "LivenessSafeguards", lambda: LivenessSafeguards(suspicion=False))


def nobody_is_introduced(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: users are told that a member is up, and not that it joined."""
    tell = members.changes

    def tell_less(before: Member | None, after: Member | None) -> list[MemberEvent]:
        return [event for event in tell(before, after) if not isinstance(event, MemberJoined)]

    monkeypatch.setattr(reconcile, "changes", tell_less)


def removals_are_not_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a fence deletes nothing."""
    monkeypatch.setattr(ring_state, "_SAFE", Safeguards(fences=False, closed_incarnations=False))
    init = RingState.__init__
    monkeypatch.setattr(RingState, "__init__", lambda self, me: init(self, me, safeguards=ring_state._SAFE))


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "scenario", "sentence"),
    [
        (news_of_joiners_stays, scenarios.one_that_reaches_only_its_seed, "has not heard of"),
        (what_waits_is_not_asked_for, scenarios.news_comes_out_of_order, "still waits for a change"),
        (digests_are_not_compared, scenarios.one_way_loss, "has other digests"),
        (closed_incarnations_get_no_answer, scenarios.removed_while_cut_off, "does not know it"),
        (goodbye_comes_before_the_removal, comings.an_old_copy_is_restored, "down: "),
        (nothing_is_refuted, scenarios.split_with_changes, "sees Member"),
        (nothing_is_retired, comings.many_incarnations, "clock: "),
        (a_stale_file_outbids_nobody, comings.many_incarnations, "down: "),
        (an_accusation_is_a_verdict, scenarios.loops_stall, "down: "),
        (nobody_is_introduced, scenarios.half_join_at_once, "event "),
        long(removals_are_not_noticed, scenarios.split_with_changes, "below its fence"),
    ],
    ids=lambda value: value.__name__ if callable(value) else None,
)
def test_a_planted_fault_is_found(plants: Plants, plant: Plant, scenario: Scenario, sentence: str) -> None:
    plant(plants)
    plants.find(sentence, scenario, range(SEEDS))


# -- how long it takes -------------------------------------------------------------------


def a_ring_of(count: int, seed: int) -> Memberships:
    world = Memberships(seed)
    world.start("n00")
    for number in range(1, count):
        world.start(f"n{number:02}", world.some())
        world.run(0.02)
    world.run(2.0)
    return world


def until_all_believe(world: Memberships, state: State, names: set[str]) -> float:
    """Advance time until all active members believe that state of these members, and return the elapsed time."""
    begun = world.net.now
    while not all(all(each.membership.members[name].state is state for name in names) for each in world.members):
        world.net.run(0.005)
        assert world.net.now < begun + 30.0
    return world.net.now - begun


@pytest.mark.parametrize("count", [2, 3, 8, 32])
def test_a_killed_member_is_down_at_once(count: int) -> None:
    world = a_ring_of(count, seed=count)
    killed = world.crash(world.chance.choice(world.members))
    assert until_all_believe(world, State.DOWN, {killed.me.name}) <= 0.05


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("silent", [False, True])
@pytest.mark.parametrize("count", [8, 16])
def test_all_are_alive_again_two_seconds_after_a_split_of_a_minute(count: int, silent: bool) -> None:
    world = a_ring_of(count, seed=count)
    world.split(world.members[: count // 2], world.members[count // 2 :], silent=silent)
    world.run(60.0)
    world.heal()
    assert until_all_believe(world, State.ALIVE, {each.me.name for each in world.members}) <= 2.0


def test_a_member_that_restarts_at_another_address_rejoins_at_once() -> None:
    world = a_ring_of(8, seed=1)
    killed = world.crash(world.members[3])
    again = world.again(killed, moves=True)
    world.net.run(0.3)
    assert all(each.membership.members[again.me.name].node == again.me for each in world.members)
