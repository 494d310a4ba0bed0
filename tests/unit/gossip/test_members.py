"""The events emitted when a member changes: each change is reported once, in a consistent order."""

import copy
from dataclasses import replace

import pytest

from clusterkit import HashRing
from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import (
    NOT_ANSWERED,
    REPLICA_KEY,
    SETUP_KEY,
    Lagged,
    Member,
    MemberDown,
    MemberEvent,
    MemberJoined,
    MemberLeft,
    MemberRemoved,
    MemberSuspect,
    MemberUp,
    MemberUpdated,
    RingChanged,
    State,
    changes,
    has_state_directory,
    is_starting,
)

NODE = NodeId("a", "127.0.0.1", 7022, 5)
ALIVE = Member(NODE)
SUSPECT, DOWN, LEFT = (replace(ALIVE, state=state) for state in (State.SUSPECT, State.DOWN, State.LEFT))
BY_HAND = replace(ALIVE, node=NODE.with_incarnation(0), state=State.DOWN, ready=False, why=NOT_ANSWERED)
NEXT = replace(ALIVE, node=NODE.with_incarnation(6))


def kinds(events: list[MemberEvent]) -> list[type[MemberEvent]]:
    return [type(event) for event in events]


@pytest.mark.parametrize(
    ("before", "after", "told"),
    [
        (None, ALIVE, [MemberJoined, MemberUp]),
        (None, DOWN, [MemberJoined, MemberDown]),
        (None, BY_HAND, [MemberJoined]),
        (ALIVE, SUSPECT, [MemberSuspect]),
        (SUSPECT, ALIVE, [MemberUp]),
        (SUSPECT, DOWN, [MemberDown]),
        (DOWN, ALIVE, [MemberUp]),
        (ALIVE, LEFT, [MemberLeft]),
        (ALIVE, None, [MemberRemoved]),
        (LEFT, None, [MemberLeft]),
        (ALIVE, NEXT, [MemberDown, MemberUp]),
        (SUSPECT, NEXT, [MemberDown, MemberUp]),
        (DOWN, NEXT, [MemberUp]),
        (LEFT, NEXT, [MemberJoined, MemberUp]),
        (BY_HAND, NEXT, [MemberUp]),
        (BY_HAND, replace(BY_HAND, why="refused"), [MemberDown]),
        (ALIVE, BY_HAND, [MemberDown, MemberUpdated]),  # removed, and inserted anew, in one delta
        (DOWN, BY_HAND, [MemberUpdated]),
        (replace(BY_HAND, why="refused"), BY_HAND, [MemberUpdated]),  # its claim has arrived before its entry
        (ALIVE, replace(ALIVE, weight=2), [MemberUpdated]),
        (ALIVE, replace(ALIVE, ready=False), [MemberUpdated]),
        (ALIVE, replace(ALIVE, meta={"zone": "b"}), [MemberUpdated]),
        (ALIVE, replace(ALIVE, node=NodeId("a", "127.0.0.2", 7022, 5)), [MemberUpdated]),
        (ALIVE, replace(DOWN, weight=2), [MemberDown, MemberUpdated]),
        (DOWN, replace(DOWN, why="another ring"), []),
        (ALIVE, ALIVE, []),
        (None, None, []),
    ],
)
def test_member_transition_emits_the_expected_events(
    before: Member | None, after: Member | None, told: list[type[MemberEvent]]
) -> None:
    assert kinds(changes(before, after)) == told


def test_events_carry_the_new_member_and_a_removal_carries_the_old_member() -> None:
    assert [event.member for event in changes(None, ALIVE)] == [ALIVE, ALIVE]
    assert changes(ALIVE, SUSPECT)[0].member is SUSPECT
    assert changes(ALIVE, None)[0].member is ALIVE


def test_restart_reports_the_old_incarnation_as_down() -> None:
    over, up = changes(replace(ALIVE, weight=3), NEXT)
    assert (over.member.node, over.member.state, over.member.why, over.member.weight) == (
        NODE,
        State.DOWN,
        "restarted",
        3,
    )
    assert up.member is NEXT


@pytest.mark.parametrize(
    ("member", "available"),
    [(ALIVE, True), (SUSPECT, True), (DOWN, False), (LEFT, False), (replace(ALIVE, ready=False), False)],
)
def test_member_is_available_when_ready_and_alive_or_suspected(member: Member, available: bool) -> None:
    assert member.available is available


def test_member_has_the_name_of_its_node_and_empty_default_metadata() -> None:
    assert (ALIVE.name, dict(ALIVE.meta), ALIVE.why) == ("a", {}, "")


def test_ring_changed_and_lagged_expose_their_values() -> None:
    assert (RingChanged(0.25).moved, Lagged(3).missed) == (0.25, 3)


def test_members_and_events_go_into_sets_whatever_their_metadata() -> None:
    tagged = replace(ALIVE, meta={"tags": ["db", "ssd"], "rack": {"row": 4}})
    assert {ALIVE, tagged, replace(ALIVE)} == {ALIVE, tagged}
    assert hash(tagged) == hash(replace(tagged, meta={"rack": {"row": 4}, "tags": ["db", "ssd"]}))
    assert len({MemberUp(tagged), MemberUp(tagged), MemberDown(tagged)}) == 2


def test_a_ring_change_keeps_its_rings_in_a_copy_and_has_empty_ones_by_default() -> None:
    ring = HashRing(["a"])
    change = copy.copy(RingChanged(1.0, after=ring))
    assert (len(change.before), change.after) == (0, ring)


def test_a_member_has_a_state_directory_if_its_replicas_are_on_disk_or_wait_for_one() -> None:
    entries = [{"disk": True}, {"dir": True}, {"disk": False}, "disk", None]
    found = [has_state_directory(replace(ALIVE, meta={REPLICA_KEY: entry})) for entry in entries]
    assert found == [True, True, False, False, False]


def test_only_a_live_member_in_its_setup_is_starting() -> None:
    found = [is_starting(replace(member, meta={SETUP_KEY: True})) for member in (ALIVE, SUSPECT, DOWN, LEFT)]
    assert found == [True, True, False, False]
    assert not is_starting(ALIVE)
