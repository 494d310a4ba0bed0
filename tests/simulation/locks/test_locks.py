"""Locks under faults, on all back ends: no two holders, no decreasing token, and no job run twice.

The suite plays a few seeds and mistakes. ``-m long`` plays 1,000 seeds for each place, and the other mistakes.
"""

from collections import Counter
from typing import Any

import pytest

from clusterkit.services.locks.client import LockClient
from tests.simulation.locks.lock_backends import Etcd, OneFile, TwoRings
from tests.simulation.locks.lock_histories import World, simulate_locks
from tests.simulation.locks.lock_mistakes import MISTAKES
from tests.simulation.locks.lock_voters import Voters
from tests.support import idle
from tests.support.lock_checker import Access, Event, find_faults, find_nonlinearizable
from tests.support.plants import Plants

IN_CI = {
    *("count from the answer", "count what was seen of earlier versions", "count tokens on each node"),
    *("let any token through the fence", "change any version in the file", "use versions again after a power failure"),
    *("take only the lock of the own ring", "use a token that only one ring has given out"),
    *("change any version in etcd", "take one voter for a majority"),
}
"""The mistakes that CI plants: some for each back end, among those that the first seed finds."""


def faults_of(world: World) -> list[str]:
    """List everything wrong in a history; a node that never gets a free lock is wrong too."""
    stuck = ["a lock stayed taken"] if world.is_stuck else []
    return [*find_faults(world.history), *find_nonlinearizable(world.accesses), *stuck]


def check(seeds: range, place: Any) -> Counter[str]:
    """Check histories; return how many events and faults they had."""
    seen: Counter[str] = Counter()
    for seed in seeds:
        world = simulate_locks(seed, place)
        assert faults_of(world) == [], f"seed {seed}"
        seen.update(event.what for event in world.history)
        seen += world.faults
    return seen


@pytest.mark.slow
@pytest.mark.parametrize(
    ("place", "seeds", "faults"),
    [
        (OneFile, range(3), ["halt", "_cut", "crash", "power failure"]),
        (Etcd, range(2), ["election"]),
        (Voters, range(1, 2), ["lost disk"]),
        (TwoRings, range(4), ["expiry", "crash"]),
    ],
)
def test_no_two_holders_overlap_under_faults(place: Any, seeds: range, faults: list[str]) -> None:
    assert check(seeds, place).keys() >= {"enter", "write", "fenced", "done", *faults}


@pytest.mark.law
@pytest.mark.long
@pytest.mark.parametrize("seed", [0])
@pytest.mark.parametrize("place", [OneFile, Etcd, Voters, TwoRings])
def test_no_two_holders_overlap_for_one_seed(place: Any, seed: int) -> None:
    assert faults_of(simulate_locks(seed, place)) == []


@pytest.mark.long
@pytest.mark.repeats("test_no_two_holders_overlap_for_one_seed")
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("place", [OneFile, Etcd, Voters, TwoRings])
@pytest.mark.parametrize("first", range(0, 1_000, 100))
def test_no_two_holders_overlap_for_a_thousand_seeds(place: Any, first: int) -> None:
    print(check(range(first, first + 100), place))


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in IN_CI else pytest.mark.long) for name in MISTAKES]
)
def test_each_mistake_is_found(name: str, plants: Plants) -> None:
    mistake = MISTAKES[name]
    mistake.plant(plants)
    seeds = [mistake.seed, *range(300)]
    plants.find(mistake.shows, lambda seed: faults_of(simulate_locks(seed, mistake.place)), seeds)


def test_the_checker_accepts_only_histories_that_a_single_register_can_produce() -> None:
    def is_explained(*accesses: Access) -> bool:
        return not list(find_nonlinearizable(accesses))

    begun = Access("a", "k", "change", called=1, expected=0, value="x")
    made = begun._replace(returned=2, version=5)
    new, old = Access("b", "k", "read", 3, 4, version=5, value="x"), Access("c", "k", "read", 5, 6)
    assert is_explained(begun, made, new)
    assert is_explained(begun, new)
    assert is_explained(begun, old)
    assert not is_explained(new), "invented"
    assert not is_explained(made, old), "lost"
    assert not is_explained(begun, new, old), "seen, and then lost"
    assert not is_explained(made, made._replace(id="d", version=6)), "two changes of one version"


def test_the_checker_detects_each_kind_of_violation() -> None:
    def found(*events: tuple[str, str, int]) -> str:
        return " ".join(find_faults([Event(what, lock, token, "a") for what, lock, token in events]))

    assert "beside [1]" in found(("enter", "report", 1), ("enter", "report", 2), ("write", "report", 1))
    assert "went back" in found(("enter", "report", 2), ("enter", "report", 1))
    assert "let token 1 in" in found(("fenced", "report", 2), ("fenced", "report", 1))
    assert "again" in found(("done", "job", 0), ("enter", "job", 2))
    assert "was not done" in found(("skipped", "job", 0))
    assert not found(("enter", "gpu", 1), ("enter", "gpu", 2), ("write", "gpu", 1), ("write", "gpu", 2))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants: Plants) -> None:
    plants.setattr(LockClient, "_join", idle.wait_for_ever)
    plants.find("stayed taken", lambda seed: faults_of(simulate_locks(seed, OneFile)), [0])
