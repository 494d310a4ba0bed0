"""The rules for children in the membership state machine. The child of ``a`` is ``a1``, and so on."""

import pytest

from clusterkit.core.gossip.members import FAMILY_KEY, PARENT_KEY, Member, State
from clusterkit.core.gossip.protocol.detection import STALL_KEY
from clusterkit.core.gossip.protocol.events import GoodbyeReceived, Leave, Remove, SetMetadata
from clusterkit.core.gossip.protocol.messages import Accusation, Ask, Asked, News, Probe, Urge
from clusterkit.core.gossip.replication.entry import Rank
from clusterkit.core.values.payload import encode
from tests.unit.gossip.memberships import Mesh, node_of, sent

STALL = 100


def ring_of(*names, **how):
    mesh = Mesh(*names, **how)
    for name in names:
        meta = {FAMILY_KEY: 1}
        if len(name) > 1:
            meta |= {PARENT_KEY: str(node_of(name[0])), STALL_KEY: STALL}
        mesh.step(name, SetMetadata(encode(meta)))
    mesh.run()
    mesh.forget()
    return mesh


def block(mesh, *names):
    """Let some members stand still, with their links open. Return their machines."""
    return {name: mesh.machines.pop(name) for name in names}


def state(mesh, observer, name):
    return mesh[observer].members[name].state


def call_down(mesh, observer, name, by):
    claim = mesh[observer].ring.claim(name)._replace(rank=Rank.DOWN)
    mesh.hear(observer, node_of(by), News(by, 1_000, 0, False, (), (Accusation(name, claim, by),)))


@pytest.mark.parametrize(("value", "parent"), [("a@10.0.0.1:7022", "a"), (None, ""), (7, "")])
def test_the_parent_is_read_from_the_metadata(value, parent):
    assert Member(node_of("b"), meta={PARENT_KEY: value}).parent == parent


def test_the_view_lists_exactly_the_members_that_are_children():
    mesh = ring_of("a", "a1", "a2", "a3", "b")
    assert mesh["b"]._view.children == {"a1": "a", "a2": "a", "a3": "a"}
    mesh.step("a1", SetMetadata(b""))
    mesh.step("a", Remove("a2"))
    mesh.run()
    assert (mesh["b"]._view.children, mesh["a2"]._view.children) == ({"a3": "a"}, {})


# -- rule 2


def test_children_make_no_majority_that_removes_members():
    mesh = ring_of("a", "a1", "a2", "a3", "b", "c", auto_remove_after=1.0)
    block(mesh, "b", "c")
    mesh.wait(60)
    assert [state(mesh, "a", name) for name in "bc"] == [State.DOWN, State.DOWN]


def test_dead_children_prevent_no_removal():
    mesh = ring_of("a", "b", "c", "c1", "c2", "c3", auto_remove_after=1.0)
    block(mesh, "c", "c1", "c2", "c3")
    mesh.wait(20)
    assert list(mesh["b"].members) == ["a", "b"]


def test_a_child_that_is_first_by_name_leaves_the_removals_to_another_member():
    mesh = ring_of("a", "a1", "b", "c", auto_remove_after=1.0)
    block(mesh, "a")  # its child, which still answers, would never remove it
    mesh.wait(20)
    assert list(mesh["c"].members) == ["a1", "b", "c"]


def test_children_do_not_delay_the_probes_of_other_members():
    mesh = ring_of("a", "a1", "a2", "a3", "a4", "b")
    mesh.wait(10)
    assert [name for name, _ in sent(mesh.effects["a"], Probe)].count("b") == 20


# -- rule 3


def test_a_child_may_be_silent_for_its_whole_stall():
    mesh = ring_of("a", "a1", "b")
    block(mesh, "a1")
    mesh.wait(STALL)
    assert [mesh.told(name) for name in "ab"] == [["Suspect a1"], ["Suspect a1"]]
    mesh.wait(5)
    assert [state(mesh, name, "a1") for name in "ab"] == [State.DOWN, State.DOWN]


def test_a_silent_child_causes_no_pulse():
    mesh = ring_of("a", "a1")
    block(mesh, "a1")
    mesh.wait(5)
    mesh["a"]._detection.liveness._probes.clear()
    assert mesh["a"]._detection.liveness._earliest_deadline(mesh.now) == mesh["a"]._detection.liveness._next_probe


def test_a_child_never_declares_its_parent_down():
    mesh = ring_of("a", "a1", "a2")
    block(mesh, "a")
    mesh.wait(2 * STALL)
    assert (mesh.told("a1"), mesh["a1"].ring.claim("a").rank) == (["Suspect a"], Rank.SUSPECT)


def test_a_child_without_a_link_to_its_parent_accepts_no_verdict_on_it():
    mesh = ring_of("a", "a1", "b")
    mesh.unlink("a", "a1")
    call_down(mesh, "a1", "a", by="b")
    assert mesh.told("a1") == ["Suspect a"]


def test_the_end_of_a_child_counts_at_once_without_a_link_even_if_a_helper_had_reached_it():
    mesh = ring_of("a", "a1", "b")
    mesh.unlink("a1", "b")
    mesh.hear("b", node_of("a"), Asked(0, "a1", ok=True))
    block(mesh, "a1")
    mesh.step("a", GoodbyeReceived("a1", 10, False))
    mesh.run()
    assert state(mesh, "b", "a1") is State.DOWN


def test_a_silent_child_begins_no_sweep():
    mesh = ring_of("a", "a1", "b")
    block(mesh, "a1")
    mesh.wait(10)
    effects = mesh.effects["b"]
    assert all(probe.number for _, probe in sent(effects, Probe))
    assert sent(effects, Ask)


# -- rule 4


@pytest.fixture
def orphaned():
    """A ring in which ``a`` and its child ``a1`` have been silent for ten seconds, and their machines."""
    mesh = ring_of("a", "a1", "a2", "b", "c")
    blocked = block(mesh, "a", "a1")
    mesh.wait(10)
    return mesh, blocked


def test_a_suspect_child_is_down_with_its_parent_without_a_claim(orphaned):
    mesh, _ = orphaned
    assert mesh.told("b")[-2:] == ["Down a", "Down a1"]
    assert mesh["b"].members["a1"].why == "does not answer, and its parent is gone"
    assert mesh["b"].ring.claim("a1").rank is Rank.SUSPECT


def test_a_child_that_answers_stays_up(orphaned):
    mesh, _ = orphaned
    assert state(mesh, "b", "a2") is State.ALIVE


def test_a_silent_child_is_suspect_again_when_its_parent_returns(orphaned):
    mesh, blocked = orphaned
    mesh.machines["a"] = blocked["a"]
    mesh.wait(5)
    assert [state(mesh, "b", name) for name in ("a", "a1")] == [State.ALIVE, State.SUSPECT]


def test_a_silent_child_stays_down_when_its_parent_is_removed(orphaned):
    mesh, _ = orphaned
    mesh.step("b", Remove("a"))
    assert state(mesh, "b", "a1") is State.DOWN


@pytest.mark.parametrize("meta", [{}, {FAMILY_KEY: 2}])
def test_the_former_child_of_a_restarted_parent_is_down_also_for_that_parent(meta):
    mesh = ring_of("a", "a1", "b")
    block(mesh, "a1")
    mesh.kill("a")
    mesh.start("a", 11, seeds=True, meta=encode(meta))
    mesh.link("a", "b")
    mesh.wait(4.9)
    assert [state(mesh, name, "a1") for name in "ab"] == [State.DOWN, State.DOWN]
    mesh.wait(5)
    assert [list(mesh[name].members) for name in "ab"] == [["a", "b"]] * 2


def test_a_parent_may_leave_while_one_of_its_children_is_down():
    mesh = ring_of("a", "a1", "b")
    block(mesh, "a1")
    mesh.step("a", GoodbyeReceived("a1", mesh["a"].members["a1"].node.incarnation, left=False))
    mesh.step("a", Leave())
    mesh.wait(10)
    assert "a" not in mesh["b"].members


def test_a_child_that_computes_is_not_removed_at_once_while_its_paused_parent_may_return():
    mesh = ring_of("a", "a1", "b", "c", auto_remove_after=60.0)
    block(mesh, "a")
    mesh.wait(100)
    assert list(mesh["b"].members) == ["a1", "b", "c"]
    block(mesh, "a1")
    mesh.wait(30)
    assert "a1" in mesh["b"].members


def test_a_newcomer_that_learns_of_a_suspect_child_before_its_parent_does_not_show_it_as_down():
    mesh = ring_of("b", "b1")
    block(mesh, "b1")
    mesh.wait(5)
    mesh.start("c", seeds=True)
    mesh["c"].ring.merge(mesh["b"].ring.full(), 0.0)
    mesh["c"].ring.merge_claim("b1", mesh["b"].ring.claim("b1"))
    assert mesh["c"]._view.update("b1", mesh.now)[1].state is State.SUSPECT


def test_members_that_name_each_other_as_parents_cause_no_endless_loop():
    mesh = Mesh("a", "b", "c")
    for name, parent in ("ab", "ba"):
        mesh.step(name, SetMetadata(encode({PARENT_KEY: parent})))
    mesh.run()
    block(mesh, "a", "b")
    mesh.wait(30)
    assert [state(mesh, "c", name) for name in "ab"] == [State.DOWN, State.DOWN]


# -- rule 5


def test_a_child_is_neither_asked_for_help_nor_swept():
    mesh = ring_of("a", "a1", "b", "b1", "c")
    block(mesh, "c")
    mesh.wait(10)
    effects = [effect for name in ("a", "b", "a1", "b1") for effect in mesh.effects[name]]
    assert {name for name, _ in sent(effects, Ask) + sent(effects, Urge)} == {"a", "b"}
    assert {name for name, probe in sent(effects, Probe) if not probe.number} == {"a", "b", "c"}
