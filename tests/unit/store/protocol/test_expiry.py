"""A candidate corrects the expiry times that it has read from its disk, if the other replicas have more time left."""

import pytest

from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.election import check_expiry
from clusterkit.services.store.protocol.entries import Term
from clusterkit.services.store.protocol.replica import Replica
from clusterkit.services.store.protocol.transfer import read_values

PART = 768


def replica_with(expires):
    """Return a replica with a value that expires, and one that does not."""
    replica = Replica()
    replica.term = Term(1, "a/d1", "first")
    replica.put("session", b"ada", 1, expires, b"")
    replica.put("price", b"3", 2, None, b"")
    replica.loaded_stamp = 2
    return replica


def compare(own, *others):
    """Let a candidate ask other replicas, of which None does not answer. Return its expiry time afterwards."""
    context, done = Context("a/d1", {PART: own}, None, 1 << 16, is_durable=False), []
    check_expiry(context, PART, ["a/d1", *(f"n{number}/d1" for number in range(len(others)))], lambda: done.append(1))
    for send, other in zip(context.effects, others, strict=True):
        assert not done
        context._requests[send.number](other and read_values(other, send.request.keys, context.now))
    assert (done, own.loaded_stamp) == ([1], 0)
    return own.entries["session"].expires


def test_values_that_a_wrong_clock_would_expire_early_are_postponed():
    own = replica_with(-7000.0)
    assert compare(own, None, replica_with(200.0)) == 200.0
    assert [change.entry.expires for change in own.log] == [200.0, None]


@pytest.mark.parametrize("other", [Replica(), replica_with(100.5), replica_with(-5.0), replica_with(50.0)])
def test_nothing_changes_unless_another_replica_has_the_value_for_longer(other):
    assert compare(replica_with(100.0), other) == 100.0
