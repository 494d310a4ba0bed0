"""The events that a node has missed outside its ring."""

from dataclasses import replace

import pytest

from clusterkit.core.gossip.members import Member, MemberDown, MemberLeft, MemberRemoved, State
from clusterkit.core.gossip.protocol.reported import ReportedMembers
from tests.unit.gossip.memberships import node_of

FORMER, RESTARTED, INSERTED = (Member(node_of("b", incarnation)) for incarnation in (10, 20, 0))


@pytest.fixture
def reported():
    reported = ReportedMembers()
    reported.ring_id = "home"
    assert reported.update("b", None, FORMER, 0) == []
    return reported


def kinds(events):
    assert all(event.member.node == FORMER.node for event in events)
    return [type(event) for event in events]


@pytest.mark.parametrize(
    ("after", "fence", "expected"),
    [
        (FORMER, 0, []),
        (None, 9, []),
        (INSERTED, 9, []),
        (None, 10, [MemberRemoved]),
        (INSERTED, 10, [MemberDown]),
        (RESTARTED, 10, [MemberDown]),
        (RESTARTED, 0, [MemberDown]),
    ],
)
def test_an_end_is_reported_once_and_only_on_evidence(reported, after, fence, expected):
    assert kinds(reported.update("b", None, after, fence)) == expected
    assert reported.update("b", after, after, fence) == reported.joined() == []


@pytest.mark.parametrize(("after", "expected"), [(FORMER, []), (RESTARTED, [MemberDown])])
def test_a_member_that_this_node_inserts_is_judged_when_it_answers(reported, after, expected):
    assert reported.update("b", None, INSERTED, 0) == []
    assert kinds(reported.update("b", INSERTED, after, 0)) == expected


@pytest.mark.parametrize("after", [None, replace(FORMER, state=State.LEFT), replace(FORMER, state=State.DOWN)])
def test_an_end_that_the_node_has_seen_is_not_repeated(reported, after):
    assert reported.up == {"b"}
    assert reported.update("b", FORMER, after, 0) == []
    assert not reported.up
    assert reported.update("b", None, RESTARTED, 0) == []


def test_a_move_ends_the_members_of_the_former_ring(reported):
    reported.ring_id = "away"
    assert kinds(reported.joined()) == [MemberLeft]
    assert (reported.joined(), reported.left_behind) == ([], {"b"})


@pytest.mark.parametrize(
    ("after", "expected"),
    [(INSERTED, MemberDown), (RESTARTED, MemberDown), (replace(RESTARTED, state=State.LEFT), MemberLeft)],
)
def test_a_name_in_the_new_ring_has_restarted(reported, after, expected):
    reported.ring_id = "away"
    assert kinds(reported.update("b", None, after, 0)) == [expected]
    assert reported.joined() == []
