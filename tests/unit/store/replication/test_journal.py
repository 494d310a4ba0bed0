"""When changes are on disk, and what becomes of a member whose disk fails."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import pytest

from clusterkit.errors import StoreError
from clusterkit.runtime import Tasks, now
from clusterkit.store.protocol.entries import Change, LogPosition, StoreEntry, Term
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.journal import Header, Journal

FIRST = Term(1, "a/5f", "1.a/5f")


class FakeDisk:
    """Remembers what is written, or fails."""

    id = "5f"
    clock = 100.0

    def __init__(self) -> None:
        self.written: list[tuple[dict[tuple[int, str], StoreEntry | None], dict[int, Header]]] = []
        self.error: Exception | None = None
        self.copies: dict[int, Replica] = {}
        self.is_closed = False

    def load(self) -> dict[int, Replica]:
        return self.copies

    def write(self, entries: dict[tuple[int, str], StoreEntry | None], headers: dict[int, Header], _: float) -> None:
        if self.error is not None:
            raise self.error
        self.written.append((entries, headers))

    def pack(self, *arguments: Any) -> Callable[[], None]:
        return partial(self.write, *arguments)

    def close(self) -> None:
        self.is_closed = True


def put(replica: Replica, key: str, stamp: int) -> Change:
    change = Change(key, StoreEntry(b"x", FIRST, stamp), FIRST, stamp, b"%d" % stamp)
    replica.apply(change)
    return change


async def test_all_changes_so_far_are_written_together_and_each_once() -> None:
    disk, replica = FakeDisk(), Replica()
    journal = Journal(disk, Tasks("test"))
    assert journal.load() == {}
    assert 100 <= journal.now() < 160  # it goes on where the disk left it
    changes = [put(replica, "ada", 1), put(replica, "bob", 2)]
    for change in changes:
        journal.changed(7, replica, change.key)
    waiting = [journal.saved(), journal.saved()]
    await asyncio.gather(*(each for each in waiting if each is not None))
    changes.append(put(replica, "ada", 3))
    journal.changed(7, replica, "ada")
    await journal.aclose()
    assert [list(entries) for entries, _ in disk.written] == [[(7, "ada"), (7, "bob")], [(7, "ada")]]
    first, second = (headers[7] for _, headers in disk.written)
    assert (first.before, first.changes) == (Replica().last, tuple(changes[:2]))
    assert (second.before, second.changes) == (LogPosition(FIRST, 2), tuple(changes[2:]))
    assert disk.is_closed


async def test_a_copy_that_was_replaced_is_written_with_all_that_it_remembers() -> None:
    disk, replica = FakeDisk(), Replica()
    put(replica, "ada", 1)
    disk.copies = {7: replica}
    journal = Journal(disk, Tasks("test"))
    journal.load()
    other = Replica()
    last = put(other, "bob", 9)
    replica.replace({"ada": None, "bob": last.entry}, other.status, LogPosition(FIRST, 8), [last])
    journal.changed(7, replica, "ada")
    await journal.aclose()
    [(entries, headers)] = disk.written
    assert entries == {(7, "ada"): None}
    assert (headers[7].before, headers[7].changes) == (LogPosition(FIRST, 8), (last,))


@pytest.mark.parametrize("error", [StoreError("no room", reason="full"), OverflowError("too large")])
async def test_after_a_failed_write_nothing_is_saved_any_more(error: Exception, caplog: Any) -> None:
    disk, replica, failed = FakeDisk(), Replica(), list[float]()
    disk.error = error
    journal = Journal(disk, Tasks("test"))
    journal.on_failure = lambda: failed.append(now())
    journal.changed(7, replica)
    for _ in range(2):
        saved = journal.saved()
        assert saved is not None
        with pytest.raises(StoreError, match=str(error)):
            await saved
        disk.error = None
    with pytest.raises(StoreError, match=str(error)):
        journal.check()
    journal.changed(7, replica)
    await journal.aclose()
    assert not disk.written
    assert len(failed) == 1
    assert "this node holds no copies any more, until it is started again" in caplog.text


async def test_without_a_disk_there_is_nothing_to_wait_for() -> None:
    journal = Journal(None, Tasks("test"))
    journal.changed(7, Replica())
    assert journal.saved() is None
    journal.check()
    await journal.aclose()
    failed = Journal(None, Tasks("test"), StoreError("no file"))
    assert failed.saved() is not None
