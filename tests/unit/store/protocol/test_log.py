"""The change log returns the changes that were appended, without keeping their objects alive."""

import gc

from clusterkit.services.store.protocol.entries import NO_TERM, Change, LogPosition, StoreEntry, Term, written
from clusterkit.services.store.protocol.replica import MAX_LOG, ChangeLog

REIGN = Term(2, "a/1", "x")
OTHER = StoreEntry(b"old", Term(1, "b/1", "y"), 4)


def test_each_kind_of_change_is_read_as_it_was_added() -> None:
    changes = [
        Change("put", StoreEntry(b"1", REIGN, 1, 9.5), REIGN, 1, b"request"),
        Change("deleted", None, REIGN, 2, b"another"),
        Change("expired", None, REIGN, 3, expired=True),
        Change("of another branch", OTHER, REIGN, 4),
        Change("of an earlier time", StoreEntry(b"", REIGN, 1), REIGN, 5),
        Change("with siblings", StoreEntry(b"", REIGN, 6, siblings=(OTHER,)), REIGN, 6),
        Change("with a base", StoreEntry(b"", REIGN, 7, base=OTHER), REIGN, 7),
        Change("", None, REIGN, 8, sets=(("a/1",),)),
    ]
    log = ChangeLog(LogPosition(NO_TERM, 0))
    for change in changes:
        log.append(change)
    assert list(log) == changes
    assert list(reversed(log)) == changes[::-1]
    assert log.after(LogPosition(REIGN, 3)) == changes[3:]
    assert log.after(LogPosition(OTHER.term, 3)) is None


def test_puts_leave_nothing_for_the_garbage_collector() -> None:
    log = ChangeLog(LogPosition(NO_TERM, 0))
    for stamp in range(1, MAX_LOG + 6):
        log.append(written("ada", b"1", REIGN, stamp, None, None, b"request"))
    assert set(filter(gc.is_tracked, log._fields)) == {REIGN}
    assert [log.oldest.stamp, *(change.stamp for change in log)] == [*range(5, MAX_LOG + 6)]
