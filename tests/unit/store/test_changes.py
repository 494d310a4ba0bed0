"""The watch queue of a local store, for fast and slow readers."""

from typing import Any

from clusterkit.services.store import changes
from clusterkit.services.store.changes import KeyDeleted, KeyPut, StoreEvent, Synced, WatchQueue, event_of
from clusterkit.services.store.limits import pack
from clusterkit.services.store.table import Record, Table


class Store:
    """A table with one watcher."""

    def __init__(self, limit: int = 100, **values: Any) -> None:
        self.table = Table()
        self.queue = WatchQueue(Table(), "")
        for key, value in values.items():
            self.put(key, value)
        self.queue = WatchQueue(self.table, "a", limit)

    def put(self, key: str, value: Any) -> None:
        """Write a value, or delete the key for None."""
        batch = self.table.begin(0.0)
        if value is None:
            batch.delete(key, None)
        else:
            batch.put(key, pack(value), None, None)
        self.table.apply(batch)
        for change in batch.changes:
            self.queue.put(change)

    def read(self) -> list[StoreEvent]:
        """Drain the queue."""
        events = []
        while (change := self.queue.take()) is not None:
            events.append(event_of(change))
        return events


def test_reader_gets_initial_state_then_synced_then_each_change() -> None:
    store = Store(a=1, ab=2, b=3)
    assert store.read() == [KeyPut("a", 1, "1"), KeyPut("ab", 2, "2"), Synced()]
    store.put("b", 4)
    store.put("a", 5)
    store.put("a", 6)
    store.put("a", None)
    assert len(store.queue) == 3
    assert store.read() == [KeyPut("a", 5, "5"), KeyPut("a", 6, "6"), KeyDeleted("a")]


def test_changes_during_the_initial_state_are_delivered_once() -> None:
    store = Store(a=1, ab=2, ac=3)
    first = store.queue.take()
    assert first is not None
    assert event_of(first) == KeyPut("a", 1, "1")
    store.put("a", 4)  # already read: comes after `Synced`
    store.put("ab", 5)  # not yet read: part of the initial state
    store.put("ac", None)
    assert store.read() == [KeyPut("ab", 5, "5"), Synced(), KeyPut("a", 4, "4")]


def test_a_watch_of_one_key_skips_the_keys_that_begin_with_it() -> None:
    store = Store(a=1, ab=2)
    store.queue = WatchQueue(store.table, "a", is_key=True)
    assert store.read() == [KeyPut("a", 1, "1"), Synced()]
    store.put("ab", 3)
    store.put("a", None)
    assert store.read() == [KeyDeleted("a")]


def test_a_slow_reader_gets_the_last_value_of_each_key() -> None:
    store = Store(limit=3, a=1, ab=2)
    store.read()
    for value in range(10):
        store.put("a", value)
    store.put("ab", None)
    for _ in range(1_000):  # a key that the reader never knows
        store.put("ac", 1)
        store.put("ac", None)
    assert len(store.queue) == 2
    assert store.read() == [KeyPut("a", 9, "12"), KeyDeleted("ab")]
    store.put("a", 1)
    store.put("a", 2)
    assert len(store.read()) == 2  # it has caught up


def test_large_changes_of_one_key_are_coalesced(monkeypatch: Any) -> None:
    monkeypatch.setattr(changes, "MAX_WAITING", 1_000)
    store = Store()
    store.read()
    for _ in range(3):
        store.put("a", bytes(400))
    assert len(store.queue) == 1


def test_a_deleted_value_is_not_kept_for_the_reader() -> None:
    store = Store(a=bytes(1_000))
    store.read()
    store.put("a", None)
    change = store.queue.take()
    assert change is not None
    assert change.before == Record(b"", 0)
