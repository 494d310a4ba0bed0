"""Which clusters may keep their locks in a file of one machine."""

from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest

from clusterkit.base.identity import NodeId
from clusterkit.config import Config
from clusterkit.core.gossip.members import Member, State
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.errors import ConfigError
from clusterkit.services.locks.places import META_KEY, LockPlace


def place(*addresses: str, ring: str = "shop", **files: str) -> LockPlace:
    """Return the `LockPlace` of node a. ``files`` gives the lock file id of each member that has one."""
    nodes = [NodeId.parse(address) for address in addresses]
    members = {
        node.name: Member(node, meta={META_KEY: files[node.name]} if node.name in files else {}) for node in nodes
    }
    host: Any = SimpleNamespace(
        kernel=SimpleNamespace(id=nodes[0], config=Config(), urgent_servers=set()),
        ring=SimpleNamespace(
            id=ring, members=list(members.values()), member=members.get, state_directory=StateDirectory(None)
        ),
    )
    found = LockPlace(host)
    found._id = files.get("a")
    return found


def test_members_on_loopback_may_use_the_local_lock_file() -> None:
    place("a@127.0.0.1:1", "b@127.0.0.2:1", "c@[::1]:1").check()
    place("a@127.0.0.1:1", "b@127.0.0.1:2", a="5f", b="5f").check()
    place("a@127.0.0.1:1", "b@127.0.0.1:2", a="5f").check()


def test_member_on_another_machine_is_refused() -> None:
    with pytest.raises(
        ConfigError, match=r"all members on one machine.*b@10\.0\.0\.2:1 can be reached from other machines"
    ):
        place("a@127.0.0.1:1", "b@10.0.0.2:1").check()


def test_a_node_that_others_can_reach_is_refused_also_while_it_is_alone() -> None:
    with pytest.raises(ConfigError, match=r"a@10\.0\.0\.1:1 can be reached from other machines"):
        place("a@10.0.0.1:1").check()


def test_members_with_another_file_are_refused() -> None:
    with pytest.raises(ConfigError, match="b keeps its locks in another file"):
        place("a@127.0.0.1:1", "b@127.0.0.1:2", a="5f", b="07").check()


def test_the_file_of_a_member_counts_until_its_process_has_ended() -> None:
    found = place("a@127.0.0.1:1", "b@127.0.0.1:2", a="5f", b="07")
    members: Any = found._node.ring.members
    members[1] = replace(members[1], state=State.DOWN, why="does not answer")
    with pytest.raises(ConfigError, match=r"b keeps its locks in another file.*If b is stopped"):
        found.check()
    members[1] = replace(members[1], why="connection refused")
    found.check()


def test_a_node_without_a_ring_is_refused() -> None:
    with pytest.raises(ConfigError, match="not in a ring"):
        place("a@127.0.0.1:1", ring="").check()
