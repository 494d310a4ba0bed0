"""Whether a store's partitions have their copies."""

from typing import Any

from clusterkit.store.client.status import Report, StoreStatus, status_of

THREE = ("a/1", "b/1", "c/1")


def status(wanted: tuple[str, ...] = THREE, *, without: str = "", parts: int = 1, **changes: Any) -> StoreStatus:
    """Partition 1 is led by a, and b and c follow; ``changes`` are those of a's report of it."""
    led = {"keys": 5, "sets": [THREE], "followers": ["b/1", "c/1"]} | changes
    reports = [Report(holder, [1, 4, "a/1"], [[1, *led.values()]] if holder == "a/1" else []) for holder in THREE]
    return status_of(
        range(1, parts + 1), [each for each in reports if each.holder not in without.split()], lambda _: wanted
    )


def test_with_all_copies_up_to_date_a_member_may_stop() -> None:
    assert status() == StoreStatus(5, 1, 0, 0, 0, can_stop=True)
    assert status(parts=256) == StoreStatus(5, 1, 0, 0, 0, can_stop=True)  # the others do not exist


def test_with_a_copy_less_no_other_may_stop() -> None:
    missing = StoreStatus(5, 1, 1, 0, 0, can_stop=False)
    assert status(followers=["b/1"]) == missing
    assert status(without="c/1") == missing  # its leader has not noticed yet


def test_of_five_copies_one_may_be_missing() -> None:
    sets = [(*THREE, "d/1", "e/1")]
    assert not status(sets=sets).can_stop
    reports = [Report(each, [1, 4, "a/1"], []) for each in ("b/1", "c/1", "d/1")]
    reports.append(Report("a/1", [1, 4, "a/1"], [[1, 5, sets, ["b/1", "c/1", "d/1", "e/1"]]]))
    assert status_of([1], reports, lambda _: sets[0]) == StoreStatus(5, 1, 1, 0, 0, can_stop=True)


def test_copies_on_the_move() -> None:
    wanted = ("a/1", "b/1", "d/1")
    assert status(wanted) == StoreStatus(5, 1, 0, 1, 0, can_stop=True)
    assert status(wanted, sets=[wanted, THREE]) == StoreStatus(5, 1, 0, 1, 0, can_stop=False)


def test_a_partition_without_a_leader_is_unavailable() -> None:
    assert status(without="a/1") == StoreStatus(0, 1, 0, 0, 1, can_stop=False)
    assert status(without="a/1 b/1", parts=3).unavailable == 3  # whether the others exist cannot be known
