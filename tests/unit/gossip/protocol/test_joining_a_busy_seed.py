"""A joining node does not know how large its ring is, and so how long its seed may be busy with other nodes."""

import pytest

from clusterkit.core.gossip.members import State
from clusterkit.core.gossip.protocol.messages import Hello
from tests.unit.gossip.memberships import Mesh


def join_silent_seed(saved=None):
    """Return a mesh in which b has received the greeting of its seed a, and then receives nothing more."""
    mesh = Mesh("a")
    mesh.start("b", 11, saved=saved, seeds=True)
    mesh.passes = lambda source, _, message: source == "a" and isinstance(message, Hello)
    mesh.link("a", "b")
    return mesh


@pytest.mark.parametrize("has_run_alone", [False, True])
def test_a_seed_that_is_slow_to_send_the_members_is_not_declared_down(has_run_alone):
    mesh = join_silent_seed(saved=Mesh("b")["b"].ring.full() if has_run_alone else None)
    mesh.wait(30)
    assert mesh["b"].members["a"].state is State.SUSPECT
    assert "Down a" not in mesh.told("b")


def test_a_seed_that_never_sends_the_members_is_declared_down_in_the_end():
    mesh = join_silent_seed()
    mesh.wait(45)
    assert mesh["b"].members["a"].state is State.DOWN


def test_a_node_that_has_saved_the_members_of_a_small_ring_does_not_wait_longer():
    mesh = join_silent_seed(saved=Mesh("a", "b")["b"].ring.full())
    mesh.wait(8)
    assert mesh["b"].members["a"].state is State.DOWN


def test_a_node_that_has_just_joined_a_small_ring_does_not_wait_longer():
    mesh = Mesh("a")
    mesh.start("b", seeds=True)
    mesh.link("a", "b")
    mesh.run()
    mesh.passes = lambda *_: False
    mesh.wait(8)
    assert mesh["b"].members["a"].state is State.DOWN
