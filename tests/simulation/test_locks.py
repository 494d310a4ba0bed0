"""Locks under faults: two holders at once, tokens that go back and jobs done twice are found, and there are none."""

import inspect
import textwrap
from collections import Counter
from typing import Any

import pytest

from clusterkit.locks.client import LockClient
from clusterkit.locks.lease import Observer
from clusterkit.locks.session import LockSession
from tests.simulation.lock_histories import Event, OneServer, find_faults, simulate_locks
from tests.simulation.lock_voters import Voters

FEW, MANY = range(5), range(1_000)


def faults_of(seed: int, place: Any = OneServer) -> list[str]:
    """Everything wrong in the history of a seed; a node that never gets a free lock is wrong too."""
    try:
        return list(find_faults(simulate_locks(seed, place).history))
    except TimeoutError as error:
        return [f"a lock stayed taken: {error}"]


def check(seeds: range, place: Any = OneServer) -> Counter[str]:
    """Check histories; return how many events and faults they had."""
    seen: Counter[str] = Counter()
    for seed in seeds:
        world = simulate_locks(seed, place)
        assert list(find_faults(world.history)) == [], f"seed {seed}"
        seen.update(event.what for event in world.history)
        seen += world.faults
        seen.update(getattr(world.place, "faults", {}))
    return seen


def test_no_two_blocks_hold_a_lock() -> None:
    seen = check(FEW)
    assert all(seen[each] for each in ("enter", "write", "fenced", "done", "halt", "_cut", "crash"))


def test_nor_with_voters_that_crash_and_lose_their_disks() -> None:
    seen = check(range(2, 3), Voters)
    assert all(seen[each] for each in ("enter", "write", "fenced", "done", "lost disk"))


@pytest.mark.long
@pytest.mark.timeout(7_200)
@pytest.mark.parametrize("place", [OneServer, Voters])
def test_nor_with_any_seed(place: Any) -> None:
    print(check(MANY, place))


# -- with a rule taken out, the checker finds it


MISTAKES = {
    "hold as long as others wait": (LockSession, "_renew", "began + self._lease * HOLD", "began + self._lease * 1.25"),
    "count what was seen of earlier versions": (Observer, "is_silent", "seen != version", "seen == -1"),
    "remove only a request that is seen": (
        LockClient,
        "_remove",
        "changed, seen = await",
        "changed, seen = (True, ticket.seen) if left == record else await",
    ),
}


FIRST = {"hold as long as others wait": 6}
"""Seeds with which a mistake is found at once."""


@pytest.mark.parametrize("mistake", MISTAKES)
def test_each_mistake_is_found(mistake: str, monkeypatch: pytest.MonkeyPatch) -> None:
    cls, name, right, wrong = MISTAKES[mistake]
    method = getattr(cls, name)
    source = textwrap.dedent(inspect.getsource(method))
    assert right in source
    changed: dict[str, Any] = {}
    exec(source.replace(right, wrong), method.__globals__, changed)
    monkeypatch.setattr(cls, name, changed[name])
    assert any(faults_of(seed) for seed in (FIRST.get(mistake, 0), *range(300)))


def test_the_checker_knows_each_fault() -> None:
    def found(*events: tuple[str, str, int]) -> str:
        return " ".join(find_faults([Event(what, lock, token, "a") for what, lock, token in events]))

    assert "beside [1]" in found(("enter", "report", 1), ("enter", "report", 2), ("write", "report", 1))
    assert "went back" in found(("enter", "report", 2), ("enter", "report", 1))
    assert "let token 1 in" in found(("fenced", "report", 2), ("fenced", "report", 1))
    assert "again" in found(("done", "job", 0), ("enter", "job", 2))
    assert "was not done" in found(("skipped", "job", 0))
    assert not found(("enter", "gpu", 1), ("enter", "gpu", 2), ("write", "gpu", 1), ("write", "gpu", 2))
