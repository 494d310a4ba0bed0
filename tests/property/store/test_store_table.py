"""A table behaves like a dict with versions and times, and even a slow watcher converges to the same dict."""

from typing import Any

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from clusterkit.errors import Conflict
from clusterkit.services.store.changes import KeyDeleted, KeyPut, WatchQueue, event_of
from clusterkit.services.store.limits import pack
from clusterkit.services.store.table import Item, Record, Table, item_of

keys = st.sampled_from(["a", "aa", "ab", "b", "ä"])
ttls = st.none() | st.integers(1, 5)


class StoreMachine(RuleBasedStateMachine):
    """Beside the table a dict of values, versions and times of expiry, and what two watchers know."""

    def __init__(self) -> None:
        super().__init__()
        self.now = 0
        self.model: dict[str, tuple[int, str, int | None]] = {}
        self.versions: set[str] = set()
        self.table = Table()
        self.disk: dict[str, Record] = {}
        self.batch = self.table.begin(0)
        self.watch()

    def watch(self) -> None:
        self.views: list[tuple[str, WatchQueue, dict[str, Any]]] = [
            (prefix, WatchQueue(self.table, prefix, limit=2), {}) for prefix in ("", "a")
        ]

    def version(self, key: str) -> str:
        return self.model[key][1] if key in self.model else ""

    @rule(key=keys, value=st.integers(0, 9), ttl=ttls, is_current=st.booleans())
    def put(self, key: str, value: int, ttl: int | None, is_current: bool) -> None:
        expected = self.version(key) if is_current else "another"
        try:
            version = self.batch.put(key, pack(value), ttl, expected)
        except Conflict as conflict:
            assert not is_current
            assert conflict.current.version == self.version(key)  # noqa: PT017 - the machine decides whether it is one
        else:
            assert is_current
            assert version not in self.versions
            self.versions.add(version)
            self.model[key] = (value, version, None if ttl is None else self.now + ttl)

    @rule(key=keys, ttl=ttls)
    def update(self, key: str, ttl: int | None) -> None:
        value, _, expires = self.model.get(key, (0, "", None))
        assert self.batch.update(key, lambda found: (found or 0) + 1, ttl) == value + 1
        record = self.batch.get(key)
        assert record is not None
        self.model[key] = (value + 1, str(record.revision), expires if ttl is None else self.now + ttl)

    @rule(key=keys)
    def delete(self, key: str) -> None:
        self.batch.delete(key, None)
        self.model.pop(key, None)

    @rule(seconds=st.integers(0, 3))
    def commit(self, seconds: int) -> None:
        """Apply the batch, and begin the next one later."""
        self.finish()
        self.now += seconds
        self.batch = self.table.begin(self.now)
        self.model = {key: item for key, item in self.model.items() if item[2] is None or item[2] > self.now}

    def finish(self) -> None:
        self.table.apply(self.batch)
        for key, record in self.batch.latest.items():
            if record is None:
                self.disk.pop(key, None)
            else:
                self.disk[key] = record
        for _, queue, _ in self.views:
            for change in self.batch.changes:
                queue.put(change)

    @rule()
    def open_again(self) -> None:
        self.finish()
        self.table = Table(sorted(self.disk.items()), self.batch.revision)
        self.batch = self.table.begin(self.now)
        self.watch()

    @rule(count=st.integers(1, 4))
    def read(self, count: int) -> None:
        for _, queue, view in self.views:
            for _ in range(count):
                self.take(queue, view)

    def take(self, queue: WatchQueue, view: dict[str, Any]) -> bool:
        if (change := queue.take()) is None:
            return False
        match event_of(change):
            case KeyPut(key, value, version):
                assert version != view.get(key, (None, None))[1]
                view[key] = (value, version)
            case KeyDeleted(key):
                del view[key]  # a watcher gets no delete for a key that it did not know
        return True

    @invariant()
    def the_batch_is_the_dict(self) -> None:
        for key in ("a", "aa", "ab", "b", "ä"):
            item = item_of(self.batch.get(key), self.now)
            if key in self.model:
                value, version, expires = self.model[key]
                assert item == Item(value, version, None if expires is None else expires - self.now)
            else:
                assert not item.exists

    def teardown(self) -> None:
        self.commit(0)
        self.finish()
        for prefix, queue, view in self.views:
            while self.take(queue, view):
                pass
            assert view == {key: item[:2] for key, item in self.model.items() if key.startswith(prefix)}


TestStoreTable = pytest.mark.slow(StoreMachine.TestCase)
