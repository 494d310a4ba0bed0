"""The states of a leader's followers."""

from collections import deque
from itertools import groupby

import pytest

from clusterkit.services.store.protocol.leader import FollowerState, Leader, Progress
from clusterkit.services.store.protocol.replica import Replica
from tests.unit.store.protocol.cluster import PART, A, B, C, Cluster


def traces_of(leader, follower):
    """Return whether a follower is connected, reads the snapshot, is sent new indexes, and counts."""
    is_downloading = leader.snapshot is not None and leader.snapshot.progress.follower == follower
    is_connected, counts = follower in leader.progress, follower in leader.acknowledged
    return is_connected, is_downloading, leader.is_replicating_to(follower), counts


TRACES = {
    FollowerState.PROBING: (True, False, False, False),
    FollowerState.BEHIND: (True, False, False, False),
    FollowerState.DOWNLOADING: (True, True, False, False),
    FollowerState.ADOPTING: (True, False, True, False),
    FollowerState.FOLLOWING: (True, False, True, True),
    FollowerState.ENDED: (False, False, False, False),
}
STEPS = [Progress.locate, Progress.download, Progress.adopt, lambda progress: progress.acknowledge(1)]


@pytest.mark.parametrize("steps", range(len(STEPS) + 1))
def test_follower_state_determines_the_leaders_records_and_end_clears_them(steps):
    leader = Leader(PART, Replica())
    progress = Progress(leader, B, deque())
    for step in STEPS[:steps]:
        step(progress)
    assert progress.state is list(FollowerState)[steps]
    assert traces_of(leader, B) == TRACES[progress.state]
    progress.end()
    assert (traces_of(leader, B), progress.is_active) == (TRACES[FollowerState.ENDED], False)
    with pytest.raises(AssertionError):
        progress.acknowledge(2)
    assert leader.acknowledged == {}


def test_a_follower_that_is_far_behind_counts_only_after_its_download():
    cluster = Cluster(A, B, C, limit=250).create(A, B, C)
    cluster.stop(C)
    for key in "abcdef":
        cluster.put(key)
    cluster.start(C)
    leader, states = cluster.machine(A).leadership.leaders[PART], []

    def observe(_):
        if (progress := leader.progress.get(C)) is not None:
            assert traces_of(leader, C) == TRACES[progress.state]
            states.append(progress.state.name)

    cluster.is_held = observe
    cluster.run(1.0)
    observe(None)
    assert [state for state, _ in groupby(states)] == ["PROBING", "DOWNLOADING", "ADOPTING", "FOLLOWING"]
