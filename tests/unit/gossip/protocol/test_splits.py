"""What a node that is cut off shows and counts, and how long it lets a member refute a verdict of others."""

import pytest

from clusterkit.core.gossip.members import State
from clusterkit.core.gossip.protocol.events import Leave, LeaveAcknowledged, LinkOpened, Remove, SignOfLife
from clusterkit.core.gossip.protocol.messages import Accusation, Asked, News, ProbeAck, Refusal
from clusterkit.core.gossip.replication.entry import Rank
from tests.unit.gossip.memberships import Mesh, node_of

NAMES = "abcdefghijkl"


@pytest.fixture
def lone():
    """A ring in which a has heard nobody for ten seconds. The others stand still, so they accuse nobody."""
    mesh = Mesh(*NAMES)
    mesh.machines = {"a": mesh["a"]}
    mesh.forget()
    mesh.wait(10)
    return mesh


def merely_unheard(mesh):
    return [name for name in sorted(mesh["a"].unheard) if mesh["a"].ring.claim(name).rank is Rank.ALIVE]


def test_the_members_that_a_lone_node_has_not_accused_are_suspect_and_unheard(lone):
    assert sorted(lone["a"].unheard) == list(NAMES[1:])
    assert len(merely_unheard(lone)) >= 5
    for name in merely_unheard(lone):
        assert (lone["a"].members[name].state, lone.told("a").count(f"Suspect {name}")) == (State.SUSPECT, 1)


@pytest.mark.parametrize("sign", ["answer", "record", "link", "helper"])
def test_any_sign_of_life_makes_an_unheard_member_alive(lone, sign):
    name, helper, *_ = merely_unheard(lone)
    lone.forget()
    if sign == "answer":
        lone.hear("a", node_of(name), ProbeAck(0, lone["a"].digests))
    elif sign == "record":
        lone.step("a", SignOfLife(name, lone.now))
    elif sign == "link":
        lone.step("a", LinkOpened(name))
    else:
        lone.hear("a", node_of(helper), Asked(0, name, ok=True))
    assert (lone.told("a"), name in lone["a"].unheard) == ([f"Up {name}"], False)


def test_a_helper_that_reports_a_timeout_or_a_stranger_changes_nothing(lone):
    name, helper, *_ = merely_unheard(lone)
    lone.forget()
    lone.hear("a", node_of(helper), Asked(0, name, ok=False))
    lone.hear("a", node_of(helper), Asked(0, "stranger", ok=True))
    assert (lone.told("a"), lone["a"]._reconciler.vouched_for) == ([], set())


def test_a_removed_member_is_no_longer_awaited(lone):
    name = merely_unheard(lone)[0]
    assert name in lone["a"].awaited
    lone.step("a", Remove(name))
    assert name not in [*lone["a"].awaited, *lone["a"].unheard]


def test_converging_and_leaving_still_wait_for_unheard_members(lone):
    assert lone["a"].disagreeing == merely_unheard(lone)
    assert LeaveAcknowledged() not in lone.step("a", Leave())


# -- verdicts of others


def accuse(mesh, rank):
    """Tell a what c believes of b."""
    claim = mesh["a"].ring.claim("b")._replace(rank=rank)
    mesh.hear("a", node_of("c"), News("c", 1000 + rank, 0, False, (), (Accusation("b", claim, "c"),)))


@pytest.fixture
def trio():
    """Three members, of which only a is running."""
    mesh = Mesh(*"abc")
    mesh.machines = {"a": mesh["a"]}
    return mesh


@pytest.mark.parametrize(("suspect_for", "down_after"), [(0.0, 3.2), (0.5, 3.2), (1.0, 2.5), (2.4, 2.5)])
def test_a_verdict_of_others_takes_effect_when_a_whole_suspicion_is_over(trio, suspect_for, down_after):
    accuse(trio, Rank.SUSPECT)
    trio.wait(suspect_for)
    accuse(trio, Rank.DOWN)
    trio.wait(down_after - suspect_for - 0.01)
    assert trio["a"].members["b"].state is State.SUSPECT
    trio.wait(0.02)
    assert trio["a"].members["b"].state is State.DOWN


def test_a_verdict_at_the_end_of_a_suspicion_takes_effect_at_once(trio):
    accuse(trio, Rank.SUSPECT)
    trio.wait(2.51)
    accuse(trio, Rank.DOWN)
    assert trio["a"].members["b"].state is State.DOWN


@pytest.mark.parametrize(("is_vouched_for_last", "state"), [(True, State.SUSPECT), (False, State.DOWN)])
def test_a_member_without_a_link_may_refute_if_a_helper_has_reached_it_since(trio, is_vouched_for_last, state):
    steps = [lambda: trio.hear("a", node_of("c"), Asked(0, "b", ok=True)), lambda: trio.unlink("a", "b")]
    for step in reversed(steps) if is_vouched_for_last else steps:
        step()
    accuse(trio, Rank.DOWN)
    assert trio["a"].members["b"].state is state


@pytest.mark.parametrize("refusal_first", [True, False])
@pytest.mark.parametrize(("is_linked", "state"), [(True, State.SUSPECT), (False, State.DOWN)])
def test_a_refused_dial_of_another_member_ends_the_wait_only_without_a_link(trio, is_linked, state, refusal_first):
    if not is_linked:
        trio.unlink("a", "b")
    trio.hear("a", node_of("c"), Asked(0, "b", ok=True))
    refusal = News("c", 999, 0, False, (), (), (Refusal("b", 10, "c"),))
    steps = [lambda: trio.hear("a", node_of("c"), refusal), lambda: accuse(trio, Rank.DOWN)]
    for step in steps if refusal_first else reversed(steps):
        step()
    assert trio["a"].members["b"].state is state
