"""The ring state of one process: permitted writes, its own membership status, and retirement of old incarnations."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from clusterkit.base.identity import is_automatic_fence
from clusterkit.clocks.hybrid import HybridClock, stamp_at
from clusterkit.core.gossip.replication.entry import Claim, Dot, Rank, Writer, WriteStamp
from clusterkit.core.gossip.replication.frames import (
    ChangeOutcome,
    Clock,
    Delta,
    EntryChange,
    Full,
    MembershipVerdict,
    Safeguards,
)
from clusterkit.core.gossip.replication.state import RingState
from clusterkit.errors import UsageError

NOW = 1_700_000_000.0
SAFE = Safeguards()


def announced(name: str, incarnation: int, safeguards: Safeguards = SAFE) -> RingState:
    made = RingState(Writer(name, incarnation), safeguards=safeguards)
    made.announce("10.0.0.1", 7022, b"", NOW)
    return made


def agree(*states: RingState) -> None:
    """Bring copies to one state."""
    for one in (*states, *states):
        for two in states:
            one.merge(two.full(), NOW)
    assert len({state.ring_digest for state in states}) == 1


def reports(to: RingState, *others: RingState) -> None:
    for other in others:
        to.report(other.me.name, other.ring_digest)


# -- reading


def test_empty_ring_state_returns_defaults() -> None:
    state = RingState(Writer("a", 7))
    assert (state.names, len(state), "a" in state, state.entry("a"), dict(state.siblings("a"))) == (
        [],
        0,
        False,
        None,
        {},
    )
    assert (state.ring_digest, state.claims_digest, state.view_hash(), state.skew, state.parked) == (0, 0, 0, 0.0, 0)
    assert (state.fence("a"), state.known("a"), state.closed("a", 7)) == (0, 0, False)
    assert state.claim("a") == Claim(0, 0, Rank.ALIVE, ready=False)
    assert state.clock() == Clock({}, {})
    assert state.own_change() is None
    assert state.retire() is None


def test_changes_deltas_and_claims_replicate_between_states() -> None:
    a, b = announced("a", 7), announced("b", 8)
    change = a.update("a", 5, NOW)
    assert b.deliver(change, NOW) is ChangeOutcome.PARKED
    assert b.parked == 1
    assert b.lacks(a.clock())
    delta = a.answer(b.clock())
    assert isinstance(delta, Delta)
    assert b.apply(delta, NOW)
    assert not b.lacks(a.clock())
    assert b.take_changed() == ["b", "a"]
    last = a.insert("c", "10.0.0.3", 7022, NOW, weight=3, meta=b"\x80")
    assert b.deliver(last, NOW) is ChangeOutcome.NEW
    entry = b.entry("c")
    assert entry is not None
    assert (entry.incarnation, entry.weight, entry.meta) == (1, 3, b"\x80")
    assert isinstance(a.answer(a.clock(), differs=True), Full)
    assert b.merge_claim("c", Claim(1, 0, Rank.DOWN, ready=False))
    assert b.claim("c").rank is Rank.DOWN


def test_removal_records_are_listed_and_forgotten() -> None:
    state = announced("a", 7)
    state.insert("c", "10.0.0.3", 7022, NOW)
    state.remove("c")
    assert state.removed() == ["c"]
    state.forget_removals()
    assert state.removed() == []
    assert state.fence("c") == 1


# -- writing


def test_an_announcement_keeps_the_weight_that_was_set() -> None:
    state = announced("a", 7)
    state.update("a", 9, NOW)
    state.announce("10.0.0.2", 7023, b"\x80", NOW)
    entry = state.entry("a")
    assert entry is not None
    assert (entry.host, entry.port, entry.meta, entry.weight) == ("10.0.0.2", 7023, b"\x80", 9)


def test_an_announced_weight_replaces_the_weight_that_was_set() -> None:
    state = announced("a", 7)
    state.update("a", 9, NOW)
    state.announce("10.0.0.1", 7022, b"", NOW, weight=4)
    entry = state.entry("a")
    assert entry is not None
    assert entry.weight == 4


def test_write_is_stamped_later_than_the_value_it_replaces() -> None:
    ahead, behind = announced("a", 7), RingState(Writer("b", 8), clock=HybridClock())
    ahead.update("a", 2, NOW + 3600)
    behind.merge(ahead.full(), NOW)
    assert behind.skew == pytest.approx(3600)
    behind.update("a", 3, NOW)
    entry = behind.entry("a")
    assert entry is not None
    assert (entry.weight, entry.weighed) == (3, (stamp_at(NOW + 3600) + 1, "b", 8))
    assert entry.announced == (stamp_at(NOW), "a", 7)


def test_reinserted_member_gets_an_incarnation_above_the_fence() -> None:
    state = announced("a", 7)
    for incarnation in (1, 2):
        state.insert("c", "10.0.0.3", 7022, NOW)
        entry = state.entry("c")
        assert entry is not None
        assert entry.incarnation == incarnation
        state.remove("c")


def test_a_removal_fences_every_incarnation_that_is_known() -> None:
    state = announced("a", 7)
    state.insert("c", "10.0.0.3", 7022, NOW)
    state.merge_claim("c", Claim(77, 0, Rank.ALIVE, ready=True))
    assert state.remove("c").fence == state.fence("c") == 77


def test_leave_fences_the_incarnation_and_claims_left() -> None:
    state, other = announced("a", 7), announced("b", 8)
    agree(state, other)
    state.merge_claim("a", Claim(7, 3, Rank.SUSPECT, ready=True))
    change = state.leave()
    assert change.claim == Claim(7, 3, Rank.LEFT, ready=True)
    assert (change.fence, dict(change.siblings)) == (7, {})
    assert state.verdict() is MembershipVerdict.REMOVED
    assert other.deliver(change, NOW) is ChangeOutcome.NEW
    assert other.names == ["b"]
    assert other.claim("a").rank is Rank.LEFT


@pytest.mark.parametrize(
    ("write", "reason"),
    [
        (lambda state: state.insert("a", "10.0.0.3", 7022, NOW), "'a' is already a member"),
        (lambda state: state.insert("gone", "10.0.0.3", 7022, NOW), "cannot be inserted again"),
        (lambda state: state.remove("c"), "'c' is not a member"),
        (lambda state: state.remove("a"), "cannot remove itself"),
        (lambda state: state.update("c", 1, NOW), "'c' is not a member"),
    ],
)
def test_invalid_write_raises_usage_error(write: Callable[[RingState], object], reason: str) -> None:
    state = announced("a", 7)
    state.insert("gone", "10.0.0.3", 7022, NOW)
    state.merge_claim("gone", Claim((1 << 64) - 1, 0, Rank.ALIVE, ready=True))
    state.remove("gone")
    with pytest.raises(UsageError, match=reason):
        write(state)


# -- the status of a process


def test_process_is_unannounced_until_it_announces_itself() -> None:
    state = RingState(Writer("a", 7))
    assert state.verdict() is MembershipVerdict.UNANNOUNCED
    state.announce("10.0.0.1", 7022, b"", NOW)
    assert state.verdict() is MembershipVerdict.IN


def test_a_removed_process_writes_nothing() -> None:
    state, other = announced("a", 7), announced("b", 8)
    agree(state, other)
    state.deliver(other.remove("a"), NOW)
    assert state.verdict() is MembershipVerdict.REMOVED
    with pytest.raises(UsageError, match="'a' was removed"):
        state.insert("c", "10.0.0.3", 7022, NOW)
    assert state.own_change() is None


def test_superseded_process_cannot_write() -> None:
    state = announced("a", 7)
    state.merge(announced("a", 9).full(), NOW)
    assert state.verdict() is MembershipVerdict.SUPERSEDED
    with pytest.raises(UsageError, match="'a' was superseded"):
        state.leave()


def test_two_members_that_remove_each_other_both_stop() -> None:
    one, two = announced("a", 7), announced("b", 8)
    agree(one, two)
    first, second = one.remove("b"), two.remove("a")
    assert one.deliver(second, NOW) is ChangeOutcome.CLOSED
    one.merge(two.full(), NOW)
    assert two.deliver(first, NOW) is ChangeOutcome.CLOSED
    two.merge(one.full(), NOW)
    assert one.verdict() is two.verdict() is MembershipVerdict.REMOVED


def test_own_change_repeats_the_original_announcement() -> None:
    state, other = announced("a", 7), announced("b", 8)
    first = state.own_change()
    assert first is not None
    agree(state, other)
    state.deliver(other.update("a", 5, NOW), NOW)
    assert state.own_change() == first
    state.merge_claim("a", Claim(7, 0, Rank.ALIVE, ready=True))
    again = state.own_change()
    assert again is not None
    assert again.claim == Claim(7, 0, Rank.ALIVE, ready=True)
    assert RingState(Writer("c", 1)).deliver(again, NOW) is ChangeOutcome.NEW


def test_own_change_replaces_siblings_written_by_retired_incarnations() -> None:
    a, b = announced("a", 7), announced("b", 8)
    agree(a, b)
    a.update("b", 5, NOW)
    agree(a, b)
    a, late = restarted(a, 9), RingState(Writer("c", 3))
    agree(a, b)
    reports(a, b)
    assert a.retire() is not None
    agree(a, b, late)
    b.announce("10.0.0.2", 7022, b"", NOW)
    change = b.own_change()
    assert change is not None
    late.deliver(change, NOW)
    assert late.siblings("b").keys() == {change.dot}


# -- retirement


def restarted(state: RingState, incarnation: int, safeguards: Safeguards = SAFE) -> RingState:
    made = RingState(Writer(state.me.name, incarnation), safeguards=safeguards)
    made.merge(state.full(), NOW)
    made.announce("10.0.0.1", 7022, b"", NOW)
    return made


def two_members(safeguards: Safeguards = SAFE) -> tuple[RingState, RingState]:
    """Return a member that has just restarted, and its peer."""
    a, b = announced("a", 7), announced("b", 8)
    agree(a, b)
    a = restarted(a, 9, safeguards)
    agree(a, b)
    return a, b


def test_old_incarnations_retire_when_all_have_reported() -> None:
    a, b = two_members()
    assert a.retire() is None
    reports(a, b)
    change = a.retire()
    assert change is not None
    assert change.floor == 9
    assert a.clock() == Clock({Writer("a", 9): 2, Writer("b", 8): 1}, {"a": 9})
    assert b.deliver(change, NOW) is ChangeOutcome.NEW
    assert b.ring_digest == a.ring_digest
    assert a.retire() is None


def test_every_other_member_has_to_report() -> None:
    a, b = two_members()
    c = announced("c", 5)
    agree(a, b, c)
    reports(a, b, b)
    assert a.retire() is None
    reports(a, c)
    assert a.retire() is not None


def test_a_report_of_another_state_does_not_count() -> None:
    a, b = two_members()
    b.update("a", 5, NOW)
    reports(a, b, a)
    a.report("stranger", a.ring_digest)
    assert a.retire() is None


def test_reports_are_discarded_when_the_membership_changes() -> None:
    a, b = two_members()
    reports(a, b)
    a.insert("c", "10.0.0.3", 7022, NOW)
    assert a.retire() is None
    a.remove("c")
    assert a.retire() is None
    agree(a, b)
    reports(a, b)
    assert a.retire() is not None


def test_member_that_never_started_blocks_retirement() -> None:
    a, b = two_members()
    a.insert("c", "10.0.0.3", 7022, NOW)
    agree(a, b)
    reports(a, b)
    assert a.retire() is None


def test_only_a_current_member_retires_incarnations_and_only_its_own() -> None:
    a, b = two_members()
    reports(b, a)
    assert b.retire() is None
    reports(a, b)
    a.merge(announced("a", 11).full(), NOW)
    assert a.retire() is None
    assert a.verdict() is MembershipVerdict.SUPERSEDED
    lonely = RingState(Writer("a", 12))
    lonely.merge(announced("a", 7).full(), NOW)
    assert lonely.retire() is None
    assert lonely.verdict() is MembershipVerdict.UNANNOUNCED


def test_without_the_reports_old_incarnations_retire_at_once() -> None:
    a, _ = two_members(Safeguards(full_reports=False))
    assert isinstance(a.retire(), EntryChange)


# -- validating the state of peers


def test_clock_with_own_events_that_were_never_written_is_rejected() -> None:
    state = announced("a", 7)
    assert state.accepts(Clock({Writer("a", 7): 1}, {}), 1)
    assert not state.accepts(Clock({Writer("a", 7): 2}, {}), 1)
    assert state.accepts(Clock({Writer("a", 6): 9}, {}), 1)


def test_state_too_large_for_a_frame_is_rejected() -> None:
    state = announced("a", 7)
    counts = {Writer(f"x{number}", 1): 1 for number in range(65_535)}
    assert state.accepts(Clock(counts, {}), 1)
    assert not state.accepts(Clock({**counts, Writer("y", 1): 1}, {}), 1)
    assert state.accepts(Clock({}, {}), 100_000)
    assert not state.accepts(Clock({}, {}), 140_000)


def test_write_over_the_highest_stamp_does_not_overflow() -> None:
    a, b = announced("a", 7), announced("b", 8)
    top = (1 << 64) - (1 << 32)
    change = a.update("a", 2, NOW)
    [entry] = change.siblings.values()
    high = replace(entry, weighed=WriteStamp(top, "a", 7))
    b.merge(a.full(), NOW)
    b.deliver(replace(change, dot=Dot(Writer("a", 7), 3), siblings={Dot(Writer("a", 7), 3): high}), NOW)
    [written] = b.update("a", 3, NOW).siblings.values()
    assert written.weighed.time == top


def test_an_operator_can_make_an_automatic_removal_final() -> None:
    a, b = announced("a", 7), announced("b", 8)
    agree(a, b)
    a.remove("b", automatic=True)
    a.former_weights["b"], fence = 3, a.fence("b")
    a.remove("b")
    assert a.fence("b") > fence
    assert (is_automatic_fence(fence), is_automatic_fence(a.fence("b")), a.former_weights) == (True, False, {})
