"""Arbitrary messages from an authenticated member crash no receiver and leave later messages readable."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.protocol.events import (
    ConnectFailed,
    Event,
    GoodbyeReceived,
    Insert,
    LinkLost,
    LinkOpened,
    Remove,
    RequestDigests,
    SetReady,
    SetWeight,
    Tick,
)
from clusterkit.core.gossip.protocol.messages import RingMessage
from clusterkit.errors import UsageError
from tests.property.gossip.replication.strategies import from_one, incarnations, messages, names
from tests.unit.gossip.memberships import Mesh, node_of

acts: st.SearchStrategy[Event] = st.one_of(
    st.builds(lambda name: Insert(node_of(name, 0), 7), names),
    st.builds(Remove, names),
    st.builds(SetWeight, names, st.integers(1, 1_000)),
    st.builds(SetReady, st.booleans()),
    st.builds(GoodbyeReceived, names, from_one, st.booleans()),
    st.builds(lambda name: ConnectFailed(node_of(name), "refused", True), names),
    st.just(RequestDigests()),
    st.just(LinkOpened("x")),
    st.just(LinkLost("x")),
    st.just(Tick()),
)


@pytest.mark.slow
@given(st.lists(st.one_of(st.tuples(incarnations, messages), acts, st.sampled_from([0.05, 0.6, 6.0])), max_size=12))
def test_no_message_from_a_member_crashes_the_receiver(script: list[tuple[int, RingMessage] | Event | float]) -> None:
    mesh = Mesh("a", "b", "x")
    for step in script:
        try:
            if isinstance(step, tuple):
                incarnation, message = step
                mesh.hear("a", NodeId("x", "10.0.0.24", 7022, incarnation), message)
            elif isinstance(step, float):
                mesh.wait(step)
            else:
                mesh.step("a", step)
        except UsageError:
            assert not isinstance(step, tuple | float)  # only user requests are refused
    mesh.wait(0.3)
    assert mesh["a"].me.name in mesh["a"].members
