"""Replicas become equal by changes in any order, by deltas, and by full states; early changes are parked."""

import sys
from dataclasses import replace

import pytest

from clusterkit.clocks.hybrid import HybridClock, stamp_at
from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.frames import ChangeOutcome, Delta, EntryChange, Full, Safeguards
from clusterkit.core.gossip.replication.replica import PARKED, Parking, RingReplica

NOW = 1_700_000_000.0
SAFE = Safeguards()
A, A2, B = Writer("a", 7), Writer("a", 9), Writer("b", 8)
ALIVE = Claim(7, 0, Rank.ALIVE, ready=True)


class RecordingReplica(RingReplica):
    """Lists the changes that it has incorporated, in order."""

    incorporated: tuple[EntryChange, ...] = ()

    def _incorporate(self, change: EntryChange, wall: float) -> list[EntryChange]:
        self.incorporated += (change,)
        return super()._incorporate(change, wall)


def replica(safeguards: Safeguards = SAFE) -> RecordingReplica:
    return RecordingReplica(HybridClock(), safeguards)


def entry(incarnation: int = 7, time: int = 5, weight: int = 1, weighed: int = 5) -> MemberEntry:
    return MemberEntry(
        incarnation,
        WriteStamp(time, "a", incarnation),
        "10.0.0.1",
        7022,
        b"",
        WriteStamp(weighed, "a", incarnation),
        weight,
    )


def change(
    writer: Writer, n: int, name: str, incarnation: int = 7, after: dict[Writer, int] | None = None
) -> EntryChange:
    """An event that gives a name an entry; an incarnation of 0 removes it."""
    siblings = {Dot(writer, n): entry(incarnation)} if incarnation else {}
    return EntryChange(Dot(writer, n), name, siblings, {**(after or {}), writer: n}, 0 if incarnation else 7, 0, None)


def delivered(*changes: EntryChange, safeguards: Safeguards = SAFE) -> RingReplica:
    made = replica(safeguards)
    for each in changes:
        made.deliver(each, NOW)
    return made


def same(one: RingReplica, two: RingReplica) -> bool:
    def state(its: RingReplica) -> Full:
        return replace(its.full(), log={}, forgotten={})

    return state(one) == state(two) and one.digest == two.digest


A1, A_2, B1 = change(A, 1, "a"), change(A, 2, "c", 1), change(B, 1, "b", 8)
GONE = change(B, 2, "c", 0, {A: 2})

# -- one change


def test_duplicate_change_is_applied_once() -> None:
    its = replica()
    assert its.deliver(A1, NOW) is ChangeOutcome.NEW
    assert its.deliver(A1, NOW) is ChangeOutcome.KNOWN
    assert list(its.incorporated) == [A1]


def test_changes_wait_for_what_they_depend_on() -> None:
    its = replica()
    assert [its.deliver(each, NOW) for each in (GONE, A_2, B1)] == [
        ChangeOutcome.PARKED,
        ChangeOutcome.PARKED,
        ChangeOutcome.NEW,
    ]
    assert len(its.parking) == 2
    assert its.deliver(A1, NOW) is ChangeOutcome.NEW
    assert list(its.incorporated) == [B1, A1, A_2, GONE]
    assert len(its.parking) == 0
    assert list(its.map.names()) == ["a", "b"]


@pytest.mark.slow
def test_a_long_row_of_parked_changes_is_taken_at_once() -> None:
    its, row = replica(), [change(A, n, "a", after={}) for n in range(1, PARKED + 1)]
    for each in reversed(row):
        its.deliver(each, NOW)
    assert list(its.incorporated) == row


def test_change_is_applied_at_once_when_causal_wait_is_disabled() -> None:
    its = replica(Safeguards(causal_wait=False))
    assert its.deliver(GONE, NOW) is ChangeOutcome.NEW


def test_change_replaces_only_the_siblings_that_its_context_covers() -> None:
    its = delivered(A1, B1, A_2)
    other = EntryChange(Dot(B, 2), "c", {Dot(B, 2): entry(1, 6)}, {B: 2}, 0, 0, None)
    its.deliver(other, NOW)
    assert its.map.siblings("c").keys() == {Dot(A, 2), Dot(B, 2)}
    its.deliver(EntryChange(Dot(B, 3), "c", {Dot(B, 3): entry(1, 7)}, {A: 2, B: 3}, 0, 0, None), NOW)
    assert its.map.siblings("c").keys() == {Dot(B, 3)}


def test_a_claim_comes_with_its_change() -> None:
    its = delivered(replace(A1, claim=ALIVE))
    assert its.map.claim("a") == ALIVE


def test_changes_of_closed_incarnations_are_dropped() -> None:
    its = delivered(A1, B1, GONE, change(A2, 1, "a", 9, {A: 1}))
    assert its.closed("a", 7)
    assert not its.closed("a", 9)
    assert its.deliver(change(A, 2, "d"), NOW) is ChangeOutcome.CLOSED
    its.map.raise_fence("a", 9)
    assert its.closed("a", 9)
    open_to_all = delivered(A1, change(A2, 1, "a", 9, {A: 1}), safeguards=Safeguards(closed_incarnations=False))
    assert open_to_all.deliver(change(A, 2, "d"), NOW) is ChangeOutcome.NEW


def test_known_returns_the_highest_incarnation_of_a_name() -> None:
    its = replica()
    assert its.known("a") == 0
    its.deliver(change(A, 1, "c"), NOW)
    assert its.known("a") == 7
    its.history.raise_floor("a", 12)
    assert its.known("a") == 11


# -- retirement


def retirement(known: dict[Writer, int]) -> EntryChange:
    return EntryChange(Dot(A2, 1), "a", {Dot(A2, 1): entry(9)}, {**known, A2: 1}, 0, 9, None)


def test_retirement_waits_for_all_events_of_the_retired_incarnation() -> None:
    its = replica()
    assert its.deliver(retirement({A: 2}), NOW) is ChangeOutcome.PARKED
    its.deliver(A1, NOW)
    assert len(its.parking) == 1
    its.deliver(A_2, NOW)
    assert list(its.history.counts) == [A2]
    assert its.map.siblings("c").keys() == {Dot(A, 2)}


def test_change_with_a_floor_waits_for_the_retirement() -> None:
    its, later = delivered(), replace(change(B, 1, "a", 10), floor=9)
    assert its.deliver(later, NOW) is ChangeOutcome.PARKED
    its.deliver(A1, NOW)
    its.deliver(A_2, NOW)
    assert len(its.parking) == 1
    its.deliver(retirement({A: 2}), NOW)
    assert its.incorporated[-1] == later


def test_floor_releases_changes_that_waited_for_a_retired_incarnation() -> None:
    its = delivered(A1)
    assert its.deliver(change(B, 1, "d", after={A: 3}), NOW) is ChangeOutcome.PARKED
    its.deliver(retirement({A: 1}), NOW)
    assert len(its.parking) == 0


# -- deltas and whole states


def test_delta_contains_exactly_the_missing_changes() -> None:
    full, behind = delivered(A1, A_2, B1, GONE), delivered(A1, A_2)
    delta = full.answer(behind.history.clock())
    assert isinstance(delta, Delta)
    assert [item.name for item in delta.items] == ["b", "c"]
    merged = delivered(A1, A_2)
    merged.merge(full.full(), NOW)
    assert behind.apply(delta, NOW)
    assert same(behind, merged)
    assert same(behind, full)
    assert behind.history.log == full.history.log


def test_a_delta_brings_the_claims_of_its_names() -> None:
    full, behind = delivered(A1, B1), delivered(B1)
    full.map.merge_claim("a", ALIVE)
    delta = full.answer(behind.history.clock())
    assert isinstance(delta, Delta)
    behind.apply(delta, NOW)
    assert behind.map.claim("a") == ALIVE


def test_a_delta_for_a_later_state_is_refused() -> None:
    full, behind = delivered(A1, A_2, B1, GONE), delivered(A1, A_2)
    delta = full.answer(behind.history.clock())
    assert isinstance(delta, Delta)
    restored = delivered(A1)
    assert not restored.apply(delta, NOW)
    assert same(restored, delivered(A1))
    assert delivered(A1, safeguards=Safeguards(delta_base=False)).apply(delta, NOW)


def test_replica_that_lacks_a_forgotten_removal_gets_the_full_state() -> None:
    full, behind = delivered(A1, A_2, B1, GONE), delivered(A1, A_2, B1)
    full.forget_removals()
    assert full.removed() == []
    assert isinstance(full.answer(behind.history.clock()), Full)
    assert isinstance(full.answer(full.history.clock()), Delta)
    behind.merge(full.full(), NOW)
    assert same(behind, full)
    assert behind.history.forgotten == full.history.forgotten
    careless = delivered(A1, A_2, B1, GONE, safeguards=Safeguards(removal_frontier=False))
    careless.forget_removals()
    assert isinstance(careless.answer(delivered(A1).history.clock()), Delta)


def test_records_of_removals_are_forgotten_by_name_and_fences_stay() -> None:
    its = delivered(A1, A_2, B1, GONE)
    assert its.removed() == ["c"]
    its.forget_removals(["a"])
    assert its.removed() == ["c"]
    its.forget_removals(["c"])
    assert its.removed() == []
    assert its.map.fences == {"c": 7}


def test_different_floor_or_digest_is_answered_with_the_full_state() -> None:
    full, behind = delivered(A1, retirement({A: 1})), delivered(A1)
    assert isinstance(full.answer(behind.history.clock()), Full)
    assert isinstance(full.answer(full.history.clock(), differs=True), Full)


def test_merge_keeps_concurrent_entries_and_drops_replaced_entries() -> None:
    one, two = delivered(A1, A_2, B1, GONE), delivered(A1, A_2, change(Writer("d", 3), 1, "d", 3))
    one.map.merge_claim("a", ALIVE)
    before = one.full()
    one.merge(two.full(), NOW)
    two.merge(before, NOW)
    assert same(one, two)
    assert list(one.map.names()) == ["a", "b", "d"]
    assert two.map.claim("a") == ALIVE


def test_a_merge_makes_parked_changes_ready() -> None:
    its = delivered(GONE)
    its.merge(delivered(A1, A_2, B1).full(), NOW)
    assert list(its.incorporated) == [GONE]


# -- the hybrid clock


def test_hybrid_clock_follows_received_stamps_up_to_a_minute_ahead() -> None:
    hlc = HybridClock()
    its, near, far = RingReplica(hlc, Safeguards()), stamp_at(NOW + 30), stamp_at(NOW + 3600)
    its.deliver(replace(A1, siblings={Dot(A, 1): entry(time=near, weighed=far)}), NOW)
    assert hlc.last == near
    assert its.skew == pytest.approx(3600)


def empty_change(writer: Writer, n: int) -> EntryChange:
    return EntryChange(Dot(writer, n), "a", {}, {writer: n}, 0, 0, None)


def test_parked_changes_are_taken_by_awaited_writer_in_parking_order() -> None:
    parking = Parking()
    for n in (3, 2):
        parking.park(empty_change(A, n), A)
    parking.park(empty_change(B, 2), B)
    assert parking.take(A) == [empty_change(A, 3), empty_change(A, 2)]
    assert parking.take(A) == []
    assert len(parking) == 1
    assert parking.take_all() == [empty_change(B, 2)]
    assert len(parking) == 0


def test_change_parked_again_waits_only_for_the_new_writer() -> None:
    parking = Parking()
    parking.park(empty_change(A, 3), A)
    parking.park(empty_change(A, 2), A)
    parking.park(empty_change(A, 3), B)
    assert parking.take(A) == [empty_change(A, 2)]
    assert parking.take(B) == [empty_change(A, 3)]


def test_full_parking_evicts_the_oldest_change() -> None:
    parking = Parking()
    for n in range(PARKED + 2):
        parking.park(empty_change(A, n), B if n == 0 else A)
    assert len(parking) == PARKED
    assert parking.take(B) == []
    assert parking.take_all()[0] == empty_change(A, 2)


def test_large_parked_changes_count_by_size_against_the_limit() -> None:
    parking = Parking()
    context = {Writer(f"x{number}", 1): 1 for number in range(30_000)}
    for n in (2, 3, 4):
        parking.park(EntryChange(Dot(A, n), "a", {}, context, 0, 0, None), A)
    assert [each.dot.n for each in parking.take(A)] == [3, 4]
    more = {Writer(f"x{number}", 1): 1 for number in range(70_000)}
    parking.park(empty_change(A, 2), A)
    parking.park(EntryChange(Dot(A, 5), "a", {}, more, 0, 0, None), A)
    assert len(parking) == 0
    parking.park(empty_change(A, 2), A)
    assert parking.take_all() == [empty_change(A, 2)]
    assert len(parking) == 0


def test_a_replaced_change_is_not_kept_in_memory() -> None:
    its, first = RingReplica(HybridClock(), SAFE), change(A, 1, "a")
    references = sys.getrefcount(first)
    its.deliver(first, NOW)
    its.deliver(change(A, 2, "a"), NOW)
    assert sys.getrefcount(first) == references
