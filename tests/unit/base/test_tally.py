"""Counts by kind, in bounded room."""

from clusterkit.base.tally import RecentCounts


def test_events_are_counted_by_kind_with_the_latest_kind_first() -> None:
    tally = RecentCounts[str](limit=10)
    for now, (kind, size) in enumerate([("slow", 2.0), ("lost", 0.0), ("slow", 1.0)]):
        tally.add(kind, float(now), size)
    assert [(each.kind, each.count, each.at, each.size) for each in tally] == [
        ("slow", 2, 2.0, 2.0),
        ("lost", 1, 1.0, 0.0),
    ]


def test_least_recent_kind_is_evicted_and_restarts_its_count() -> None:
    tally = RecentCounts[int](limit=3)
    for kind in (1, 2, 3, 1, 4):  # 1 happened again: 2 is the oldest
        tally.add(kind, 0.0)
    assert ([each.kind for each in tally], len(tally)) == ([4, 1, 3], 3)
    for kind in range(10_000):
        tally.add(kind, 0.0)
    assert len(tally) == 3
    assert all(each.count == 1 for each in tally)
