from clusterkit.services.store.protocol.entries import StoreEntry, Term, version_of
from clusterkit.services.store.protocol.operations import (
    CONFLICT,
    MOVED,
    OK,
    KeyOperation,
    Outcome,
    decide,
    limited,
    outcome_of,
)
from clusterkit.services.store.protocol.replica import Replica

FIRST = Term(1, "a/1", "x")
NEXT = Term(2, "b/1", "y")
"""After a majority was lost: another branch."""


class Leader:
    """Decides operations on one copy."""

    def __init__(self) -> None:
        self.replica = Replica()
        self.term = FIRST
        self.stamp = 0

    def do(self, kind: str, *rest: object, now: float = 0.0) -> Outcome:
        """Do an operation on one key."""
        self.stamp += 1
        outcome, change = decide(self.replica, KeyOperation(kind, 3, "ada", *rest), self.term, self.stamp, now)  # type: ignore[arg-type]
        if change is not None:
            self.replica.apply(change)
        return outcome

    @property
    def entry(self) -> StoreEntry:
        """What the key has."""
        return self.replica.entries["ada"]


def test_a_value_is_written_read_and_deleted() -> None:
    leader = Leader()
    assert leader.do("get") == (OK, None, "", None, None)
    written = leader.do("put", b"1")
    assert written == (OK, None, version_of(leader.entry), None, None)
    assert leader.do("get") == (OK, b"1", written[2], None, None)
    assert leader.do("delete") == (OK, None, "", None, None)
    assert leader.do("delete") == (OK, None, "", None, None)
    assert len(leader.replica.log) == 2  # nothing was there to delete the second time


def test_version_mismatch_returns_conflict_with_the_current_value() -> None:
    leader = Leader()
    assert leader.do("put", b"1", None, "")[0] == OK
    first = leader.entry
    assert leader.do("put", b"2", None, "") == (CONFLICT, b"1", version_of(first), None, None)
    assert leader.do("delete", None, None, "other")[0] == CONFLICT
    assert leader.do("put", b"2", None, version_of(first))[0] == OK
    assert leader.do("delete", None, None, version_of(leader.entry))[0] == OK


def test_repeated_write_is_applied_once() -> None:
    leader = Leader()
    first = leader.do("put", b"1", None, "", b"r")
    assert leader.do("put", b"1", None, "", b"r") == first
    assert len(leader.replica.log) == 1


def test_put_keeps_the_existing_ttl_only_on_request() -> None:
    leader = Leader()
    leader.do("put", b"1", 10.0, now=5.0)
    assert leader.do("get", now=7.0)[3] == 8.0
    leader.do("put", b"2", -1, now=7.0)
    assert leader.entry.expires == 15.0
    leader.do("put", b"3")
    assert leader.entry.expires is None
    leader.do("delete")
    leader.do("put", b"4", -1)
    assert leader.entry.expires is None


def test_value_is_deleted_when_its_ttl_expires() -> None:
    leader = Leader()
    leader.do("put", b"1", 10.0)
    assert leader.do("put", b"2", None, "other", now=10.0) == (CONFLICT, None, "", None, None)
    assert not leader.replica.entries  # the operation that finds it expired deletes it
    leader.do("put", b"1", 10.0)
    assert leader.do("get", now=10.0) == (OK, None, "", None, None)
    assert [*leader.replica.log][-1].expired


def test_first_write_on_a_branch_records_the_previous_value_as_its_base() -> None:
    leader = Leader()
    leader.do("put", b"1")
    before, leader.term = leader.entry, NEXT
    leader.do("put", b"2")
    leader.do("put", b"3")
    assert leader.entry.base == before


def test_siblings_come_with_the_value() -> None:
    earlier = StoreEntry(b"1", FIRST, 1)
    outcome = outcome_of(StoreEntry(b"2", NEXT, 2, None, (earlier,)), 0.0)
    assert outcome[1] == b"2"
    assert [each[0] for each in outcome[4] or ()] == [b"2", b"1"]


def test_values_over_the_reply_size_limit_are_answered_with_moved() -> None:
    outcomes: list[Outcome] = [(OK, bytes(size), str(size), None, None) for size in (10, 50, 30)]
    assert limited([*outcomes], 90) == outcomes
    assert [code for code, *_ in limited([*outcomes], 80)] == [MOVED, OK, OK]
    assert [code for code, *_ in limited([*outcomes], 20)] == [MOVED, OK, MOVED]
    assert limited([(OK, bytes(50), "1", None, None)], 20)[0][0] == OK
