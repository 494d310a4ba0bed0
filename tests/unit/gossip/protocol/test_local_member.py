"""This node as a member: its claims, when its incarnation is outdated, and who has acknowledged its leave."""

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.protocol.local_member import LeaveAcks, LocalMember
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.frames import Full
from clusterkit.core.gossip.replication.state import RingState

TOP = (1 << 64) - 1


def member(incarnation: int = 10) -> tuple[LocalMember, RingState]:
    ring = RingState(Writer("a", incarnation))
    return LocalMember(NodeId("a", "10.0.0.1", 7022, incarnation), ring, lambda: 0.0, b""), ring


def ring_with(incarnation: int, *, removed: bool = False) -> Full:
    """The state of a seed that knows an incarnation of "a"."""
    ring = RingState(Writer("a", incarnation))
    seed = RingState(Writer("b", 5))
    seed.deliver(ring.announce("10.0.0.1", 7022, b"", 0.0), 0.0)
    if removed:
        seed.remove("a")
    return seed.full()


def test_a_claim_is_stored_in_the_ring_and_its_number_never_overflows() -> None:
    local, ring = member()
    assert local.set_ready(True) is None
    assert local.set_ready(False) == ring.claim("a") == Claim(10, 1, Rank.ALIVE, ready=False)
    assert local.refute(TOP + 5) == ring.claim("a") == Claim(10, TOP, Rank.ALIVE, ready=False)


def test_metadata_is_kept_by_later_announcements() -> None:
    local, ring = member()
    local.announce(b"x")
    local.announce()
    assert (entry := ring.entry("a")) is not None
    assert entry.meta == b"x"


@pytest.mark.parametrize(
    ("seed", "later"),
    [
        (ring_with(9), None),
        (ring_with(10), None),
        (ring_with(11), 11),
        (ring_with(10, removed=True), 10),
        (ring_with(9, removed=True), None),
    ],
)
def test_node_restarts_if_the_seed_knows_a_later_incarnation_or_removed_this_incarnation(
    seed: Full, later: int | None
) -> None:
    assert member()[0].later_incarnation(seed) == later


@pytest.mark.parametrize(
    ("seed", "later"), [(ring_with(8), None), (ring_with(9), 9), (ring_with(8, removed=True), 8), (ring_with(10), None)]
)
def test_node_restarts_if_its_saved_state_is_stale(seed: Full, later: int | None) -> None:
    local, _ = member()
    local.restore(ring_with(8))
    assert local.later_incarnation(seed) == later


def test_acknowledgement_before_the_leave_begins_is_ignored() -> None:
    acks = LeaveAcks()
    assert not acks.begun
    assert not acks.received("b")


def test_leave_without_peers_completes_immediately() -> None:
    acks = LeaveAcks()
    assert acks.begin(7, [])
    assert (acks.begun, acks.number) == (True, 7)


def test_leave_completes_with_the_last_acknowledgement_and_stays_complete() -> None:
    acks = LeaveAcks()
    assert not acks.begin(7, ["b", "c"])
    assert not acks.received("stranger")
    assert not acks.received("b")
    assert acks.received("c")
    assert acks.received("c")
