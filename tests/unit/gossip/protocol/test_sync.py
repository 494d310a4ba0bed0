"""Anti-entropy: when a member pulls, what it receives, and what it rejects."""

from collections.abc import Callable

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import Member, State
from clusterkit.core.gossip.protocol.messages import Claims, FullState, Pull, RingMessage, Update
from clusterkit.core.gossip.protocol.sync import AntiEntropy, Peers, PeerState, PullSchedule
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.frames import ChangeOutcome, Clock, Delta, EntryChange
from clusterkit.core.gossip.replication.state import RingState

NOW = 100.0


class Side:
    """One member and the messages that it sends."""

    def __init__(self, name: str) -> None:
        self.ring = RingState(Writer(name, 10))
        self.sent: list[RingMessage] = []
        self.peers: Peers = {each: PeerState() for each in "ab" if each != name}
        self.sync = AntiEntropy(self.ring, self.peers, lambda: 0.0, lambda _, message: self.sent.append(message))
        self.own = self.ring.announce("10.0.0.1", 7022, b"", 0.0)
        self.ring.merge_claim(name, Claim(10, 0, Rank.ALIVE, True))

    def takes(self) -> list[RingMessage]:
        """Return and clear the sent messages."""
        sent, self.sent = self.sent, []
        return sent


def pair() -> tuple[Side, Side]:
    """Return two sides with equal state."""
    one, other = Side("a"), Side("b")
    one.ring.merge(other.ring.full(), 0.0)
    other.ring.merge(one.ring.full(), 0.0)
    assert one.sync.digests == other.sync.digests
    return one, other


def test_equal_digests_cause_no_messages() -> None:
    one, other = pair()
    one.sync.compare("b", other.sync.digests, NOW)
    assert one.takes() == []
    assert one.peers["b"].digests == other.sync.digests


def test_different_digests_cause_a_pull_that_is_answered_with_a_delta() -> None:
    one, other = pair()
    other.ring.insert("c", "10.0.0.3", 7022, 0.0)
    one.sync.compare("b", other.sync.digests, NOW)
    [pull] = one.takes()
    assert pull == Pull(one.ring.clock(), one.sync.digests)
    other.sync.answer("a", pull, ["a", "b", "c"], NOW)
    [lacking, claims] = other.takes()
    assert isinstance(lacking, Update)
    assert isinstance(claims, Claims)
    one.sync.apply("b", lacking.delta)
    assert one.sync.digests == other.sync.digests


def test_pull_is_postponed_while_the_local_state_is_changing() -> None:
    one, other = pair()
    other.ring.insert("c", "10.0.0.3", 7022, 0.0)
    one.sync.schedule.note_change(NOW)
    one.sync.compare("b", other.sync.digests, NOW)
    assert one.takes() == []


def test_member_that_is_behind_answers_a_pull_with_its_own_pull() -> None:
    one, other = pair()
    other.ring.insert("c", "10.0.0.3", 7022, 0.0)
    one.sync.answer("b", Pull(other.ring.clock(), (other.sync.digests[0], one.sync.digests[1])), "ab", NOW)
    assert one.takes() == [Pull(one.ring.clock(), one.sync.digests)]


def test_equal_clocks_with_different_digests_are_answered_with_the_full_state() -> None:
    one, other = pair()
    digests = one.sync.digests
    one.sync.answer("b", Pull(other.ring.clock(), (digests[0] ^ 1, digests[1])), "ab", NOW)
    [state] = one.takes()
    assert isinstance(state, FullState)
    other.sync.merge(state.full)
    assert other.sync.digests == digests


def test_differing_claims_are_sent_and_newer_claims_are_returned() -> None:
    one, other = pair()
    one.ring.merge_claim("b", Claim(10, 0, Rank.SUSPECT, True))
    other.ring.merge_claim("b", Claim(10, 1, Rank.ALIVE, True))
    one.sync.answer("b", Pull(other.ring.clock(), other.sync.digests), "ab", NOW)
    [claims] = one.takes()
    assert isinstance(claims, Claims)
    other.sync.merge_claims("a", claims, "ab")
    [better] = other.takes()
    assert better == Claims((("b", Claim(10, 1, Rank.ALIVE, True)),), more=False)
    one.sync.merge_claims("b", better, "ab")
    assert one.takes() == []
    assert one.sync.digests == other.sync.digests


def test_claims_get_no_reply_when_the_receiver_has_none_newer() -> None:
    one, _ = pair()
    one.sync.merge_claims("b", Claims((("a", one.ring.claim("a")), ("b", one.ring.claim("b"))), more=True), "ab")
    assert one.takes() == []


def test_parked_change_triggers_a_pull_after_a_delay() -> None:
    one, other = pair()
    other.ring.insert("c", "10.0.0.3", 7022, 0.0)
    late = other.ring.update("c", 5, 0.0)
    assert one.sync.deliver(late, "b", NOW) is ChangeOutcome.PARKED
    assert one.sync.schedule.next_deadline == NOW + 0.2
    one.sync.pull_overdue(NOW + 0.1)
    assert one.takes() == []
    one.sync.pull_overdue(NOW + 0.2)
    assert one.takes() == [Pull(one.ring.clock(), one.sync.digests)]
    assert one.sync.schedule.next_deadline is None


def test_delta_with_an_unknown_base_triggers_a_new_pull() -> None:
    one, other = pair()
    delta = other.ring.answer(Clock({Writer("z", 9): 4}, {}))
    assert isinstance(delta, Delta)
    one.sync.apply("b", delta)
    assert one.takes() == [Pull(one.ring.clock(), one.sync.digests)]


def forged(side: Side, take: str) -> object:
    """Something that claims events of ``side`` which it never wrote."""
    top = Clock({side.ring.me: (1 << 64) - 1}, {})
    if take == "merge":
        return side.ring.full().__class__(top, {}, {}, {}, {}, {})
    if take == "apply":
        return Delta(Clock({}, {}), top, ())
    own = side.own
    return EntryChange(own.dot._replace(n=1 << 60), own.name, own.siblings, own.context, 0, 0, None)


@pytest.mark.parametrize("take", ["merge", "apply", "deliver"])
def test_forged_events_of_this_node_are_rejected(take: str) -> None:
    one, _ = pair()
    before = one.sync.digests
    taken: dict[str, Callable[[object], object]] = {
        "merge": one.sync.merge,  # type: ignore[dict-item]
        "apply": lambda delta: one.sync.apply("b", delta),  # type: ignore[arg-type]
        "deliver": lambda change: one.sync.deliver(change, "b", NOW),  # type: ignore[arg-type]
    }
    result = taken[take](forged(one, take))
    assert result in (None, ChangeOutcome.CLOSED)
    assert (one.sync.digests, one.takes()) == (before, [])


def test_pull_soon_is_rate_limited_and_pull_is_not() -> None:
    one, _ = pair()
    for asked in (1, 0):
        one.sync.pull_soon("b", NOW)
        assert len(one.takes()) == asked
    one.sync.pull("b")
    assert len(one.takes()) == 1


def test_live_members_disagree_until_they_report_equal_digests() -> None:
    one, other = pair()
    node = NodeId("b", "10.0.0.1", 7022, 10)
    members = {"a": Member(node), "b": Member(node), "c": Member(node, State.DOWN)}
    assert one.sync.disagreeing(members, "a") == ["b"]
    one.sync.compare("b", other.sync.digests, NOW)
    assert one.sync.disagreeing(members, "a") == []
    del one.peers["b"]
    assert one.sync.disagreeing(members, "a") == ["b"]


def schedule_of_b_and_c() -> PullSchedule:
    return PullSchedule({"b": PeerState(), "c": PeerState()})


def test_pull_is_due_after_a_short_time_without_changes() -> None:
    schedule = schedule_of_b_and_c()
    schedule.note_change(10.0)
    assert not schedule.is_due("b", 10.04)
    assert schedule.is_due("b", 10.06)


def test_pull_is_due_for_a_lasting_difference_despite_constant_changes() -> None:
    schedule = schedule_of_b_and_c()
    asked = []
    for step in range(60):
        schedule.note_change(10 + step / 40)
        asked.append(schedule.is_due("b", 10 + step / 40 + 0.01))
    assert asked.index(True) == 40
    assert asked.count(True) == 2  # not on every later check


def test_agreement_with_any_peer_resets_the_age_of_a_difference() -> None:
    schedule = schedule_of_b_and_c()
    schedule.note_change(10.0)
    assert not schedule.is_due("b", 10.0)
    schedule.note_agreement()
    schedule.note_change(11.5)
    assert not schedule.is_due("b", 11.5)


def test_pulls_from_a_member_are_rate_limited() -> None:
    schedule = schedule_of_b_and_c()
    assert [schedule.take_turn("b", at) for at in (10.0, 10.2, 10.26, 10.4)] == [True, False, True, False]
    assert not schedule.take_turn("nobody", 10.4)


def test_a_parked_change_is_asked_for_after_200_ms_once() -> None:
    schedule = schedule_of_b_and_c()
    assert schedule.next_deadline is None
    schedule.park("b", 10.0)
    schedule.park("b", 10.1)
    schedule.park("c", 10.1)
    assert schedule.next_deadline == 10.2
    assert schedule.overdue(10.1) == []
    assert schedule.overdue(10.2) == ["b"]
    assert schedule.overdue(10.3) == ["c"]
    assert schedule.next_deadline is None


def test_a_parked_change_of_a_link_that_ended_is_not_asked_for() -> None:
    schedule = schedule_of_b_and_c()
    schedule.park("b", 10.0)
    schedule.forget("b")
    schedule.forget("nobody")
    assert schedule.overdue(99.0) == []
