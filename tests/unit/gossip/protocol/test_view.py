"""The member view combines entries and claims, and records when each member's state changed."""

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import Member, State
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.state import RingState

WALL = 1_700_000_000.0
UP = Claim(7, 0, Rank.ALIVE, True)


def ring_with_b(meta: bytes = b"") -> RingState:
    """The ring of a, which b has joined."""
    ring, b = RingState(Writer("a", 5)), RingState(Writer("b", 7))
    ring.deliver(b.announce("10.0.0.2", 7022, meta, WALL, weight=3), WALL)
    ring.merge_claim("b", UP)
    return ring


def test_member_is_built_from_its_entry_and_its_claim() -> None:
    view = MemberView(ring_with_b(b"\x81\xa4zone\xa1b"))
    before, after = view.update("b", 10.0)
    assert before is None
    assert after == Member(NodeId("b", "10.0.0.2", 7022, 7), State.ALIVE, True, 3, {"zone": "b"})
    assert dict(view.members) == {"b": after}


def test_unreadable_metadata_is_treated_as_empty() -> None:
    for meta in (b"\xc1", b"\x01", b"\x91\x01", b"\x81\x01\x01"):
        _, member = MemberView(ring_with_b(meta)).update("b", 10.0)
        assert member is not None
        assert member.meta == {}


def test_manually_inserted_member_has_no_incarnation_yet() -> None:
    ring = RingState(Writer("a", 5))
    ring.insert("c", "10.0.0.3", 7022, WALL)
    _, member = MemberView(ring).update("c", 10.0)
    assert member == Member(NodeId("c", "10.0.0.3", 7022, 0), State.DOWN, ready=False, why="has not answered yet")


def test_down_member_has_a_reason() -> None:
    ring = ring_with_b()
    view = MemberView(ring)
    ring.merge_claim("b", UP._replace(rank=Rank.DOWN))
    _, member = view.update("b", 10.0)
    assert member is not None
    assert (member.state, member.why, member.is_out) == (State.DOWN, "does not answer", True)
    view.reasons["b"] = "refused"
    _, member = view.update("b", 10.0)
    assert member is not None
    assert member.why == "refused"
    assert view.reachable() == []


def test_view_tracks_how_long_a_member_has_been_down_or_suspected() -> None:
    ring = ring_with_b()
    view = MemberView(ring)
    view.update("b", 10.0)
    assert (view.down_for(0.0, 99.0), view.suspect_since("b", 99.0)) == ([], 99.0)
    ring.merge_claim("b", UP._replace(rank=Rank.SUSPECT))
    view.update("b", 11.0)
    view.update("b", 12.0)
    assert view.suspect_since("b", 14.0) == 11.0
    assert view.reachable() == ["b"]
    ring.merge_claim("b", UP._replace(rank=Rank.DOWN))
    view.update("b", 15.0)
    view.update("b", 16.0)
    assert (view.down_for(5.0, 19.9), view.down_for(5.0, 20.0)) == ([], ["b"])
    ring.merge_claim("b", UP._replace(inc=1))
    view.update("b", 21.0)
    assert (view.down_for(0.0, 99.0), view.suspect_since("b", 99.0)) == ([], 99.0)


def test_take_gone_for_returns_a_removed_name_once_after_the_delay() -> None:
    ring = ring_with_b()
    ring.announce("10.0.0.1", 7022, b"", WALL)
    view = MemberView(ring)
    view.update("b", 10.0)
    ring.remove("b")
    before, after = view.update("b", 11.0)
    assert before is not None
    assert (before.state, before.ready, after) == (State.ALIVE, False, None)
    assert view.update("b", 12.0) == (None, None)
    assert view.take_gone_for(5.0, 15.9) == []
    assert view.take_gone_for(5.0, 16.0) == ["b"]
    assert view.take_gone_for(5.0, 99.0) == []


def test_reinserted_member_is_not_reported_as_gone() -> None:
    ring = ring_with_b()
    ring.announce("10.0.0.1", 7022, b"", WALL)
    view = MemberView(ring)
    view.update("b", 10.0)
    ring.remove("b")
    view.update("b", 11.0)
    ring.insert("b", "10.0.0.2", 7022, WALL)
    view.update("b", 12.0)
    assert view.take_gone_for(0.0, 99.0) == []


def test_member_that_left_has_the_state_left() -> None:
    ring, b = RingState(Writer("a", 5)), RingState(Writer("b", 7))
    view = MemberView(ring)
    ring.deliver(b.announce("10.0.0.2", 7022, b"", WALL), WALL)
    view.update("b", 10.0)
    ring.deliver(b.leave(), WALL)
    before, after = view.update("b", 11.0)
    assert before is not None
    assert (before.state, after) == (State.LEFT, None)


def test_contested_down_verdict_shows_as_suspect_until_conceded() -> None:
    ring = ring_with_b()
    view = MemberView(ring)
    assert view.next_deadline is None
    ring.merge_claim("b", UP._replace(rank=Rank.DOWN))
    view.contest("b", 11.0)
    _, member = view.update("b", 10.0)
    assert member is not None
    assert member.state is State.SUSPECT
    assert view.next_deadline == 11.0
    assert view.concede_overdue(10.9) == []
    assert view.concede_overdue(11.0) == ["b"]
    _, member = view.update("b", 11.0)
    assert member is not None
    assert member.state is State.DOWN
    view.contest("b", 13.0)
    assert (view.concede("b"), view.concede("b")) == (True, False)


def test_the_time_to_refute_is_never_shortened():
    view = MemberView(ring_with_b())
    view.contest("b", 13.2)
    view.contest("b", 12.5)
    assert (view.concede_overdue(13.0), view.concede_overdue(13.2)) == ([], ["b"])


def test_the_time_for_which_a_member_is_only_unheard_is_no_part_of_its_suspicion():
    ring = ring_with_b()
    view = MemberView(ring)
    view.update("b", 10.0, is_unheard=True)
    ring.merge_claim("b", UP._replace(rank=Rank.SUSPECT))
    view.update("b", 30.0, is_unheard=True)
    assert view.suspect_since("b", 31.0) == 30.0
