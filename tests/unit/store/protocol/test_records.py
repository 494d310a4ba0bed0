from dataclasses import dataclass
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.clocks.vector import VectorClock
from clusterkit.core.values.payload import decode, encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.wire.messages import pack
from clusterkit.services.store.protocol.entries import NO_TERM, Change, LogPosition, StoreEntry, Term
from clusterkit.services.store.protocol.records import (
    change_of,
    join_rows,
    pack_rows,
    pack_status,
    record_of,
    records_in,
    unpack_rows,
    unpack_saved_status,
    unpack_status,
)
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus

FIRST, SECOND = Term(1, "a/1", "x"), Term(2, "b/2", "y")
terms = st.sampled_from([FIRST, SECOND])
stamps = st.sampled_from([1, 7, 1 << 62])
OLD = StoreEntry(b"old", FIRST, 1, 150.0)
ENTRIES = [
    None,
    OLD,
    StoreEntry(b"", SECOND, 7),
    StoreEntry(b"new", SECOND, 7, None, (OLD, OLD._replace(expires=None)), OLD),
]
clocks = st.sampled_from([VectorClock(), VectorClock({"x": 1, "y": 7})])
sets = st.sampled_from([(), (("a/1",),), (("a/1", "b/2"), ("b/2",))])


@dataclass
class Now:
    """The clocks of two members."""

    sender: float = 100.0
    receiver: float = 300.0


def moved(entry: Any, by: float) -> Any:
    """Return the entry with its expiry times shifted to another member's clock."""
    if entry is None:
        return None
    return entry._replace(
        expires=None if entry.expires is None else entry.expires + by,
        siblings=tuple(moved(each, by) for each in entry.siblings),
        base=moved(entry.base, by),
    )


def sent(part: int, change: Change, term: Term) -> Change:
    """Return a change after encoding and decoding it, as another member receives it."""
    record = decode(encode(record_of(part, 7, change, term, Now.sender), "x", UNTYPED.result), "x", UNTYPED.result)
    return change_of(record, term, Now.receiver)


@given(st.sampled_from(ENTRIES), terms, terms, stamps, st.booleans())
def test_key_change_survives_encoding(
    entry: StoreEntry | None, its: Term, term: Term, stamp: int, expired: bool
) -> None:
    change = Change("ada", entry, its, stamp, b"r", expired and entry is None)
    assert sent(3, change, term) == change._replace(entry=moved(entry, Now.receiver - Now.sender))


@given(terms, stamps, st.sampled_from([None, 150.0]))
def test_a_plain_write_has_no_rare_fields(term: Term, stamp: int, expires: float | None) -> None:
    change = Change("ada", StoreEntry(b"1", term, stamp, expires), term, stamp)
    assert record_of(3, 7, change, term, Now.sender)[-1] is None
    assert sent(3, change, term) == change._replace(entry=moved(change.entry, Now.receiver - Now.sender))


@given(terms, stamps, sets, clocks)
def test_configuration_change_survives_encoding(
    term: Term, stamp: int, each: tuple[tuple[str, ...], ...], clock: VectorClock
) -> None:
    change = Change("", None, term, stamp, sets=each, clock=clock)
    assert sent(3, change, term) == change


@given(st.builds(ReplicaStatus, terms, st.builds(LogPosition, terms, stamps), sets, clocks))
def test_replica_status_survives_encoding(status: ReplicaStatus) -> None:
    assert unpack_status(pack_status(status)) == status


@pytest.mark.stored
def test_a_stored_empty_replica_set_is_read_as_its_leader_alone():
    status = ReplicaStatus(FIRST, LogPosition(FIRST, 7), ((),), VectorClock())
    assert unpack_status(pack_status(status)) == status._replace(sets=(("a/1",),))
    assert unpack_saved_status(pack_status(status)) == status._replace(sets=(("a/1",),))


def test_the_saved_tombstone_of_a_partition_that_never_had_voters_is_a_new_replica():
    tombstone = ReplicaStatus(FIRST, LogPosition(NO_TERM, 0), ((),), VectorClock({"x": 7}))
    assert unpack_saved_status(pack_status(tombstone)) == Replica().status


@pytest.mark.parametrize(("voters", "earlier"), [((), {"w": 3}), (("a/1",), {})])
def test_the_saved_tombstone_of_a_partition_that_has_had_voters_stays(voters, earlier):
    tombstone = ReplicaStatus(FIRST, LogPosition(NO_TERM, 0), (voters,), VectorClock({"x": 7} | earlier))
    assert unpack_saved_status(pack_status(tombstone)) == tombstone._replace(sets=(("a/1",),))


def test_flat_records_are_cut_into_their_fields() -> None:
    assert list(records_in(range(18))) == [tuple(range(9)), tuple(range(9, 18))]
    assert list(records_in([])) == []


def test_plain_rows_survive_encoding() -> None:
    assert unpack_rows(pack_rows([1, b"x"], ("y",))) == [[1, b"x"], ["y"]]


def test_rows_that_are_packed_already_are_joined() -> None:
    for count in (0, 15, 16, 1 << 16):
        assert join_rows([pack(number) for number in range(count)]) == pack_rows(*range(count))
