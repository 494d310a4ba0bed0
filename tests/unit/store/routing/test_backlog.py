"""The backlog of a watch on a replicated store, for fast and slow readers."""

from clusterkit.services.store.routing.backlog import RESYNCED, SYNCED, WatchBacklog
from clusterkit.services.store.routing.pages import KeyUpdate, Page, Position
from tests.unit.store.copies import REIGN

PART = 768


def change(key: str, stamp: int, size: int = 1) -> KeyUpdate:
    return KeyUpdate(PART, key, b"x" * size, stamp=stamp)


def page(*keys: str, stamp: int = 0, last: str = "") -> Page:
    """A page that was read after a change."""
    return Page([KeyUpdate(PART, key, b"state") for key in keys], {PART: Position(REIGN, stamp)}, last)


def put(backlog: WatchBacklog, *updates: KeyUpdate) -> None:
    for update in updates:
        backlog.put(update)


def read(backlog: WatchBacklog) -> list[str | int]:
    """Drain the backlog. Return the key of each initial entry and the stamp of each change."""
    names = {SYNCED: "synced", RESYNCED: "resynced"}
    found: list[str | int] = []
    while (update := backlog.take()) is not None:
        found.append(names.get(update._replace(siblings=None)) or update.stamp or update.key)
    return found


def synced(limit: int = 100, size: int = 10_000) -> WatchBacklog:
    backlog = WatchBacklog(limit, size)
    backlog.begin_page()
    backlog.end_page(page())
    assert read(backlog) == ["synced"]
    return backlog


def test_reader_gets_initial_state_then_synced_then_each_change() -> None:
    backlog = WatchBacklog()
    assert backlog.needs_page
    assert backlog.begin_page() == ""
    backlog.end_page(page("a", "b", last="b"))
    assert not backlog.needs_page
    assert read(backlog) == ["a", "b"]
    assert backlog.needs_page
    assert backlog.begin_page() == "b"
    backlog.end_page(page("c"))
    assert read(backlog) == ["c", "synced"]
    assert not backlog.needs_page
    put(backlog, change("a", 7), change("a", 8))
    assert len(backlog) == 2
    assert read(backlog) == [7, 8]


def test_changes_during_the_initial_state_are_delivered_once() -> None:
    backlog = WatchBacklog()
    put(backlog, change("a", 1))  # in the first page
    backlog.begin_page()
    put(backlog, change("a", 2), change("a", 4), change("x", 3))
    backlog.end_page(page("a", "m", stamp=3, last="m"))
    put(backlog, change("b", 5), change("y", 6))
    backlog.begin_page()
    put(backlog, KeyUpdate(PART + 1, "z", b"x", stamp=1))  # a partition that did not exist when the page was read
    backlog.end_page(page("x", "y", stamp=6))
    assert read(backlog) == ["a", "m", "x", "y", "synced", 4, 5, 1]


def test_cancelled_page_is_requested_again() -> None:
    backlog = WatchBacklog()
    backlog.begin_page()
    put(backlog, change("a", 1))
    backlog.cancel_page()
    assert backlog.begin_page() == ""
    backlog.end_page(page("a", stamp=1))
    assert read(backlog) == ["a", "synced"]


def test_a_slow_reader_gets_the_last_change_of_each_key() -> None:
    backlog = synced(limit=3)
    put(backlog, change("a", 1), change("b", 2), change("a", 3), change("b", 4), change("a", 5), change("c", 6))
    assert len(backlog) == 3
    assert read(backlog) == [5, 4, 6]
    put(backlog, change("a", 7), change("a", 8))
    assert read(backlog) == [7, 8]


def test_large_changes_of_one_key_are_coalesced() -> None:
    backlog = synced(size=10_000)
    put(backlog, *(change("a", stamp, 4_000) for stamp in range(1, 50)))
    assert read(backlog) == [49]


def test_overflow_triggers_a_resync() -> None:
    backlog = synced(size=10_000)
    put(backlog, *(change(str(stamp), stamp, 1_000) for stamp in range(1, 50)))
    assert len(backlog) == 0
    assert read(backlog) == ["resynced"]
    assert backlog.begin_page() == ""
    backlog.end_page(page("a"))
    assert read(backlog) == ["a", "synced"]


def test_lost_changes_trigger_a_resync_after_the_initial_state_ends() -> None:
    backlog = WatchBacklog()
    backlog.begin_page()
    backlog.end_page(page("a", last="a"))
    backlog.lose()
    assert read(backlog) == ["a"]
    backlog.begin_page()
    put(backlog, change("a", 1))
    backlog.end_page(page("b"))
    assert read(backlog) == ["b", "resynced"]
