"""A node that learns of many members together dials a few at a time, and accuses none that it has not tried to reach."""

import pytest

from clusterkit.core.gossip.members import MemberRemoved, State
from clusterkit.core.gossip.protocol.events import ConnectFailed, KeepLink, Notify, Remove, SetVerdict, SetWeight
from clusterkit.core.gossip.protocol.messages import News, Pull
from clusterkit.core.gossip.protocol.reported import ReportedMembers
from tests.unit.gossip.memberships import Mesh, node_of, sent

MEMBERS = "abcdefghi"


@pytest.fixture
def mesh():
    """A ring, and the node z, which has joined it through a and has no other link yet."""
    mesh = Mesh(*MEMBERS)
    mesh.start("z", seeds=True)
    mesh.link("a", "z")
    mesh.run()
    return mesh


def dialled(mesh):
    return list(dict.fromkeys(effect.node.name for effect in mesh.of("z", KeepLink) if effect.node.name != "a"))


def waiting(mesh):
    return [name for name in MEMBERS[1:] if name not in dialled(mesh)]


def link_all(mesh):
    while unlinked := [name for name in dialled(mesh) if frozenset((name, "z")) not in mesh.links]:
        mesh.link("z", unlinked[0])
        mesh.run()


def test_each_finished_dial_starts_further_ones(mesh):
    assert len(dialled(mesh)) == 4
    link_all(mesh)
    assert waiting(mesh) == []
    assert {effect.name for effect in mesh.of("z", SetVerdict)} == set(MEMBERS)
    assert mesh.agree()


def test_a_failed_or_endless_dial_frees_its_place(mesh):
    mesh.step("z", ConnectFailed(node_of(dialled(mesh)[0]), "timeout", refused=False))
    assert (before := len(dialled(mesh))) > 4
    mesh.wait(16)
    assert len(dialled(mesh)) > before


def test_a_waiting_member_is_not_accused(mesh):
    mesh.passes = lambda source, target, _: source != "z"
    mesh.wait(10)
    accused = {item.name for _, news in sent(mesh.effects["z"], News) for item in news.accusations}
    assert waiting(mesh)
    assert accused.isdisjoint(waiting(mesh))


def test_a_waiting_member_that_is_removed_is_never_dialled(mesh):
    name = waiting(mesh)[0]
    mesh.step("a", SetWeight(name, 2))
    mesh.run()
    mesh.step("a", Remove(name))
    mesh.run()
    link_all(mesh)
    assert waiting(mesh) == [name]


def test_a_waiting_member_that_dies_is_reported_down(mesh):
    name = waiting(mesh)[0]
    mesh.kill(name)
    mesh.wait(12)
    assert mesh.views("z")["z"][name] is State.DOWN
    assert name in dialled(mesh)


def test_members_that_meet_repeat_no_news_and_pull_within_a_budget(mesh):
    mesh.step("z", SetWeight("z", 2))
    mesh.on_the_way.clear()
    mesh.forget()
    for name in MEMBERS[1:]:
        mesh.link("z", name)
    mesh.run()
    assert [name for name in MEMBERS if sent(mesh.effects[name], News)] == []
    assert len(sent(mesh.effects["z"], Pull)) <= 4
    mesh.wait(5)
    assert mesh.agree()


def test_a_node_that_returns_reports_a_removal_that_it_has_missed():
    mesh, reported = Mesh("a", "b"), ReportedMembers()
    reported.update("b", None, mesh["a"].members["b"], fence=0)  # during its earlier stay
    mesh.step("a", Remove("b"))
    mesh.run()
    mesh.start("z", seeds=True, reported=reported)
    mesh.link("a", "z")
    mesh.run()
    events = [effect.event for effect in mesh.of("z", Notify)]
    assert [event.member.name for event in events if isinstance(event, MemberRemoved)] == ["b"]
