"""Failure detection alone, with 2 to 1,000 members: quick verdicts, never a false one, and each safeguard is needed.

``-m long`` adds the large clusters and hundreds of seeds.
"""

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from statistics import median

import pytest

from clusterkit.config import Timers
from clusterkit.core.gossip.liveness.safeguards import LivenessSafeguards
from clusterkit.core.gossip.replication.entry import Rank
from tests.simulation.gossip.failure_detectors import Watchers
from tests.support.marks import long
from tests.support.plants import Plants

Scenario = Callable[[int, LivenessSafeguards], list[str]]
ALL_ON = LivenessSafeguards()


def settled(count: int, seed: int, guards: LivenessSafeguards = ALL_ON) -> Watchers:
    watchers = Watchers(count, seed, guards=guards)
    watchers.run(2 + watchers.chance.uniform(0, 5))
    return watchers


def verdict(watchers: Watchers) -> list[str]:
    return [f"false: {down}" for down in watchers.false_downs]


# -- failed members are detected -------------------------------------------------------------


def time_to_hang(count: int, seed: int) -> float:
    """Pause one member for good, and return how long it takes until all others consider it down."""
    watchers = settled(count, seed)
    stopped = watchers.chance.choice(watchers.names)
    watchers.stop(stopped)
    taken = watchers.run_until(lambda: watchers.holds(stopped, Rank.DOWN), within=8.0)
    watchers.run(5.0)
    assert watchers.beliefs() == {(stopped, "DOWN"): count - 1}
    assert verdict(watchers) == []
    return taken


def assert_quick(times: list[float]) -> None:
    assert median(times) <= 4.0
    assert sorted(times)[int(0.99 * len(times)) - 1] <= 6.0


@pytest.mark.slow
@pytest.mark.parametrize(("count", "runs"), [(2, 50), (3, 100), (8, 40), (32, 8), long(100, 2)])
def test_a_process_that_hangs_is_found(count: int, runs: int) -> None:
    assert_quick([time_to_hang(count, seed) for seed in range(runs)])


@pytest.mark.long
@pytest.mark.repeats("test_a_process_that_hangs_is_found")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("count", "runs"), [(3, 1000), (8, 500), (32, 200), (100, 50), (300, 10), (1000, 2)])
def test_a_process_that_hangs_is_found_in_large_clusters(count: int, runs: int) -> None:
    assert_quick([time_to_hang(count, seed) for seed in range(runs)])


@pytest.mark.parametrize("count", [2, 3, 8, 32, 100])
def test_a_crashed_process_is_down_at_once_for_few_messages(count: int) -> None:
    watchers = settled(count, 1)
    crashed = watchers.chance.choice(watchers.names)
    watchers.sent.clear()
    watchers.crash(crashed)
    assert watchers.run_until(lambda: watchers.holds(crashed, Rank.DOWN), within=1.0) < 0.02
    watchers.run(0.05)
    assert watchers.sent["refused"] + watchers.sent["down"] <= 10 * count
    watchers.run(10.0)
    assert watchers.beliefs() == {(crashed, "DOWN"): count - 1}


@pytest.mark.parametrize("share", [0.1, 0.5])
@pytest.mark.parametrize("how", [Watchers.crash, Watchers.stop])
def test_simultaneous_failures_of_many_members_are_all_detected(
    share: float, how: Callable[[Watchers, str], None]
) -> None:
    watchers = settled(32, 2)
    gone = watchers.chance.sample(watchers.names, int(32 * share))
    for name in gone:
        how(watchers, name)
    watchers.run_until(lambda: all(watchers.claimed_by_the_well(name, Rank.DOWN) for name in gone), within=15.0)
    watchers.run(10.0)
    assert set(watchers.beliefs()) <= {(name, "DOWN") for name in gone}
    assert verdict(watchers) == []


@pytest.mark.slow
@pytest.mark.parametrize(("count", "near", "runs"), [(3, 1, 30), (4, 1, 20), (8, 1, 10), (8, 3, 5), (32, 1, 2)])
def test_the_smaller_side_of_a_split_needs_at_most_nine_seconds_for_each_member(
    count: int, near: int, runs: int
) -> None:
    """At the worst local health, a probe is sent every 4.5 s, fails after 6.3 s, and starts a suspicion of 6.5 s.

    A peer that comes first in one round and last in the next waits for ``2 * count - 3`` probes. The sum is just
    under ``9 * count`` seconds.
    """

    def split(seed: int) -> None:
        watchers = settled(count, seed)
        far = watchers.names[near:]
        watchers.partition([watchers.names[:near], far])
        for name in far:
            watchers.stop(name)  # only the beliefs of the smaller side count
        watchers.run_until(lambda: all(watchers.claimed_by_the_well(name, Rank.DOWN) for name in far), 9.0 * count)
        assert verdict(watchers) == []

    for seed in range(runs):
        split(seed)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("count", "near", "runs"), [(3, 1, 30), (5, 2, 30), (16, 8, 10), (64, 1, 2), (256, 1, 1), long(256, 128, 1)]
)
def test_the_smaller_side_of_a_split_stops_counting_the_other_within_ten_seconds(count, near, runs):
    for seed in range(runs):
        watchers = settled(count, seed)
        ours, far = watchers.names[:near], watchers.names[near:]
        watchers.partition([ours, far])
        for name in far:
            watchers.stop(name)  # only the beliefs of the smaller side count
        watchers.run(10.0)

        for watcher in map(watchers.watchers.get, ours):
            is_unheard = watcher.liveness.sweep.is_unheard
            counted = [name for name in watchers.names if watcher.claim(name).rank < Rank.DOWN and not is_unheard(name)]
            assert counted == ours


def test_the_last_surviving_member_detects_all_crashes_without_confirmation() -> None:
    watchers = settled(8, 3)
    for name in watchers.names[1:]:
        watchers.crash(name)
    taken = watchers.run_until(lambda: len(watchers.beliefs()) == 7, within=1.0)
    assert taken < 0.05, "nobody is left to confirm, and nobody is asked to"


@pytest.mark.parametrize("seed", range(10))
def test_a_member_that_restarts_elsewhere_is_alive_at_once(seed: int) -> None:
    watchers = settled(8, seed)
    watchers.crash("n003")
    watchers.run(watchers.chance.choice([0.0005, 0.01, 1.0, 20.0]))
    watchers.restart("n003")
    watchers.run(0.1)
    assert watchers.all_alive()
    watchers.run(20.0)
    assert watchers.all_alive()
    assert verdict(watchers) == []


# -- healthy members are not accused -----------------------------------------------------------


@pytest.mark.slow
def test_idle_members_send_two_probes_a_second_and_make_no_accusations() -> None:
    for count in (2, 8, 32, 100):
        watchers = settled(count, 4)
        watchers.sent.clear()
        watchers.run(30.0)
        assert set(watchers.sent) == {"probe", "answer"}
        assert watchers.sent["probe"] == pytest.approx(2 * 30 * count, rel=0.02)
        assert watchers.accusations == []


def stalls(
    count: int, share: float, seconds: float, seed: int, guards: LivenessSafeguards = ALL_ON, backlog: float = 0.0
) -> Watchers:
    """Six times, pause a share of the members for the given time, all within the same second."""
    watchers = settled(count, seed, guards)
    for _ in range(6):
        for name in watchers.chance.sample(watchers.names, max(1, int(count * share))):
            watchers.after(watchers.chance.random(), partial(watchers.stop, name, seconds, backlog))
        watchers.run(seconds + 1.0 + backlog + watchers.chance.uniform(0.3, 4.0))
    watchers.run(10.0)
    return watchers


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("seconds", [0.5, long(1.0), long(1.5), long(2.0), long(2.5), 3.0])
@pytest.mark.parametrize(("count", "share"), [(2, 0.5), (3, 0.3), (8, 0.1), (8, 0.3), (32, 0.1)])
def test_a_member_that_stalls_for_up_to_three_seconds_is_never_marked_down(
    count: int, share: float, seconds: float
) -> None:
    for seed in range(4 if count < 32 else 2):
        watchers = stalls(count, share, seconds, seed)
        assert verdict(watchers) == []
        assert watchers.all_alive()


@pytest.mark.long
@pytest.mark.repeats("test_a_member_that_stalls_for_up_to_three_seconds_is_never_marked_down")
@pytest.mark.timeout(1200)
@pytest.mark.parametrize("seconds", [1.0, 2.0, 2.5, 2.9, 3.0])
@pytest.mark.parametrize(("count", "share"), [(2, 0.5), (3, 0.3), (8, 0.3), (32, 0.1), (100, 0.1)])
def test_short_stalls_cause_no_false_verdict_under_hundreds_of_seeds(count: int, share: float, seconds: float) -> None:
    for seed in range(max(4, 800 // count)):
        watchers = stalls(count, share, seconds, seed)
        assert verdict(watchers) == []
        assert watchers.all_alive()


def awoken(seed: int, guards: LivenessSafeguards = ALL_ON, seconds: float = 1.2, backlog: float = 1.7) -> list[str]:
    """Pause a member just after it sends a probe, delay its reads, and return its accusations."""
    watchers = settled(8, seed, guards)
    for _ in range(3):
        watchers.run_until(lambda: watchers.is_probing("n000", *watchers.names), within=8.0)
        watchers.stop("n000", seconds, backlog)
        watchers.run(seconds + 6.0)
    return [f"{each.target} accused by the stalled one" for each in watchers.accused_by("n000")]


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("seconds", [long(0.2), long(0.5), 0.9, long(1.5), 2.5, 5.0])
@pytest.mark.parametrize("backlog", [0.0, 0.8])
def test_a_stalled_member_makes_no_accusations_when_it_resumes(seconds: float, backlog: float) -> None:
    for seed in range(10):
        assert awoken(seed, seconds=seconds, backlog=backlog) == []


def test_a_process_that_resumes_after_a_long_pause_is_alive_again_at_once() -> None:
    watchers = settled(8, 5)
    watchers.stop("n003", 20.0)
    watchers.run(19.9)
    assert watchers.holds("n003", Rank.DOWN)
    watchers.run(0.2)
    assert watchers.all_alive()
    assert watchers.accused_by("n003") == []


def dead_link(seed: int, guards: LivenessSafeguards = ALL_ON) -> list[str]:
    """Two members cannot reach each other, silently or with broken links, while all others reach both."""
    watchers = settled(5, seed, guards)
    if seed % 2:
        watchers.cut_link("n000", "n001")
    else:
        watchers.loss |= {("n000", "n001"): 1.0, ("n001", "n000"): 1.0}
    watchers.run(60.0)
    return [*verdict(watchers), *(f"accused: {each}" for each in watchers.accusations)]


@pytest.mark.slow
def test_a_single_dead_link_causes_no_accusation() -> None:
    for seed in range(10):
        assert dead_link(seed) == []


def lossy(count: int, loss: float, seed: int, guards: LivenessSafeguards = ALL_ON) -> list[str]:
    """Some of the messages that one member sends are lost, but none of those sent to it."""
    watchers = settled(count, seed, guards)
    watchers.loss |= {("n000", name): loss for name in watchers.names[1:]}
    watchers.run(60.0)
    watchers.loss.clear()
    watchers.run(10.0)
    return [*verdict(watchers), *([] if watchers.all_alive() else [f"at last: {watchers.beliefs()}"])]


@pytest.mark.half_long
@pytest.mark.slow
@pytest.mark.parametrize("loss", [0.05, 0.2, 0.5])
@pytest.mark.parametrize("count", [3, 8, long(32)])
def test_one_way_packet_loss_marks_no_member_down(count: int, loss: float) -> None:
    for seed in range(5):
        assert lossy(count, loss, seed) == []


def test_flapping_links_cause_no_accusation() -> None:
    for seed in range(5):
        watchers = settled(8, seed)
        for _ in range(20):
            one, other = watchers.chance.sample(watchers.names, 2)
            watchers.cut_link(one, other)
            watchers.after(1.0, partial(watchers.mend_link, one, other))
            watchers.run(0.5)
        watchers.run(10.0)
        assert verdict(watchers) == []
        assert watchers.accusations == []
        assert watchers.all_alive()


@pytest.mark.parametrize("count", [2, 3, 8, 16])
def test_sides_of_a_network_split_mark_each_other_down_and_recover_after_it_heals(count: int) -> None:
    watchers = settled(count, 6)
    sides = [watchers.names[: count // 2], watchers.names[count // 2 :]]
    watchers.partition(sides)
    watchers.run(60.0)
    sizes = [(name, "DOWN", len(sides[name in sides[0]])) for name in watchers.names]
    assert sorted((*who, many) for who, many in watchers.beliefs().items()) == sorted(sizes)
    watchers.heal()
    watchers.run_until(watchers.all_alive, within=2.0)
    watchers.run(10.0)
    assert watchers.all_alive()
    assert verdict(watchers) == []


def slow_prober(seed: int, guards: LivenessSafeguards = ALL_ON, delay: float = 1.0) -> Watchers:
    """All messages to one member are delayed."""
    watchers = settled(8, seed, guards)
    watchers.delays["n000"] = delay
    watchers.run(120.0)
    return watchers


@pytest.mark.slow
def test_a_slow_prober_causes_no_false_verdict_and_soon_stops_accusing() -> None:
    for seed in range(2):
        watchers = slow_prober(seed)
        assert verdict(watchers) == []
        assert watchers.watchers["n000"].liveness.health >= 1
        assert len([each for each in watchers.accused_by("n000") if each.at > 60]) <= 5


def test_the_same_seed_gives_the_same_run() -> None:
    def story(seed: int) -> tuple[object, ...]:
        watchers = stalls(8, 0.3, 2.0, seed)
        return watchers.now, watchers.accusations, watchers.sent

    assert story(1) == story(1)
    assert story(1) != story(2)


# -- each safeguard is needed ------------------------------------------------------------------


def stalled(seed: int, guards: LivenessSafeguards) -> list[str]:
    return verdict(stalls(8, 0.2, 2.0, seed, guards))


def at_the_last_moment(late: float, seed: int, guards: LivenessSafeguards) -> list[str]:
    """A member stalls for 3 s and refutes, just as the others stall until their verdict is overdue."""
    watchers = settled(3, seed, guards)
    if not guards.pulse:  # with the default timers, a deadline of the sweep would happen to reveal this stall too
        for watcher in watchers.watchers.values():
            watcher.liveness.sweep.request = lambda _: None
    watchers.stop("n000", 3.0)
    watchers.run(2.99)
    for name in watchers.names[1:]:
        watchers.stop(name, watchers.verdict_at(name, "n000") + late - watchers.now)
    watchers.run(15.0)
    return verdict(watchers)


wakes_in_time = partial(at_the_last_moment, 0.005)
wakes_a_little_late = partial(at_the_last_moment, 0.08)


def verdict_while_blocked(seed: int, guards: LivenessSafeguards) -> list[str]:
    """An observer is blocked while the accused one refutes, and reads slowly."""
    watchers = settled(3, seed, guards)
    watchers.stop("n000", 2.9)
    watchers.after(2.6, partial(watchers.stop, "n001", 1.6, 0.5))
    watchers.run(15.0)
    return verdict(watchers)


def nobody_else_to_ask(seed: int, guards: LivenessSafeguards) -> list[str]:
    """One member cannot hear another, and the third, which could confirm, stalls past the shortest suspicion."""
    watchers = settled(3, seed, guards)
    watchers.loss["n001", "n000"] = 1.0
    watchers.run_until(lambda: watchers.is_probing("n000", "n001"), within=8.0)
    watchers.stop("n002", 3.6)
    watchers.run(20.0)
    return verdict(watchers)


def talkative(seed: int, guards: LivenessSafeguards) -> list[str]:
    found = slow_prober(seed, guards).accused_by("n000")
    late = [each for each in found if each.at > 60]
    return [f"{len(late)} accusations by a slow prober"] if len(late) > 5 else []


def blocked_for_less_than_a_second(seed: int, guards: LivenessSafeguards) -> list[str]:
    return awoken(seed, guards, seconds=0.9, backlog=1.2)


def firewall(seed: int, guards: LivenessSafeguards) -> list[str]:
    """One member is refused by a healthy one, and a minute later a third member is refused too."""
    watchers = settled(8, seed, guards)
    watchers.refuse("n000", "n001")
    watchers.run(60.0)
    watchers.refuse("n002", "n001")
    watchers.run(10.0)
    return verdict(watchers)


def restarted(seed: int, guards: LivenessSafeguards) -> list[str]:
    """A member is back elsewhere before all dials of its old address are refused."""
    watchers = settled(8, seed, guards)
    watchers.crash("n003", redial=0.02)
    watchers.run(0.003)
    watchers.restart("n003")
    watchers.run(5.0)
    return verdict(watchers)


def crowd(_: int, guards: LivenessSafeguards) -> list[str]:
    """Measure the cost of one member crashing and another hanging."""
    watchers = settled(32, 0, guards)
    watchers.crash("n003")
    watchers.stop("n004")
    watchers.run(10.0)
    told = sum(watchers.sent[kind] for kind in ("refused", "down", "accused"))
    return [f"{told} messages"] if told > 30 * 32 else []


def found_within(seeds: Iterable[int], scenario: Scenario, guards: LivenessSafeguards) -> list[str]:
    return next((found for seed in seeds if (found := scenario(seed, guards))), [])


ABLATIONS: list[tuple[str, Scenario, str]] = [
    ("indirect_probes", dead_link, "accused: "),
    ("suspicion", stalled, "false: "),
    ("refutation_raises", stalled, "false: "),
    ("confirmations", nobody_else_to_ask, "false: "),
    ("local_health", talkative, "by a slow prober"),
    ("lag_voids", blocked_for_less_than_a_second, "by the stalled one"),
    ("stall_protection", awoken, "by the stalled one"),
    ("stall_protection", verdict_while_blocked, "false: "),
    ("grace", wakes_a_little_late, "false: "),
    ("pulse", wakes_in_time, "false: "),
    ("second_observer", firewall, "false: "),
    ("refusal_window", firewall, "false: "),
    ("incarnations", restarted, "false: "),
    ("tellers", crowd, " messages"),
]


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("safeguard", "scenario", "rule"),
    [*ABLATIONS[:4], *(long(*case) for case in ABLATIONS[4:])],
    ids=[f"{name}{number}" for number, (name, *_) in enumerate(ABLATIONS)],
)
def test_a_guarantee_breaks_only_when_its_safeguard_is_disabled(
    safeguard: str, scenario: Scenario, rule: str, plants: Plants
) -> None:
    guards = replace(ALL_ON, **{safeguard: False})
    plants.find(rule, lambda seed: scenario(seed, guards), range(200))
    assert found_within(range(8), scenario, ALL_ON) == []


def test_wan_timers_tolerate_latency_that_the_default_timers_do_not() -> None:
    def hour(timers: Timers) -> Watchers:
        watchers = Watchers(5, 7, timers)
        watchers.delays |= dict.fromkeys(watchers.names, 0.4)
        watchers.run(60.0)
        return watchers

    assert hour(Timers()).accusations != []
    assert hour(Timers.wan()).accusations == []
