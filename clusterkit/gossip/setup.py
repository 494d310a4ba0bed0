"""Keeps keys away from a member while an entry point, such as a web lifespan, runs the program's setup on it.

The node is *withdrawn*, as before a leave (`clusterkit.gossip.departure`). So `GossipRing.ready` keeps the program's
value, and if no member is available, the setup's own lookups with ``alive=True`` find this node.

While all members run their setups, none is withdrawn. No member could take their keys, and each would otherwise take
itself for the owner of every key.
"""

from clusterkit.gossip.members import SETUP_KEY
from clusterkit.gossip.ring import GossipRing


def begin_setup(ring: GossipRing, name: str) -> None:
    """Withdraw the node ``name``, opened with ``ready=False``, until `end_setup` or the program's `set_ready`."""
    metadata = ring.own_metadata

    def follow(_name: str) -> None:
        others = [member for member in ring.members if member.name != name and not member.is_out]
        metadata.set_withdrawn(not others or not all(SETUP_KEY in member.meta for member in others), "setup")

    def end() -> None:
        stop_following()
        metadata.put(SETUP_KEY, None)
        metadata.set_withdrawn(False, "setup")

    metadata.has_services = True  # the setup of another member may wait for a service that this setup registers
    metadata.put(SETUP_KEY, True)
    metadata.set_withdrawn(True, "setup")
    metadata.set_ready(True)
    metadata.end_setup = end
    stop_following = metadata.follow(follow)
    follow("")


def is_in_setup(ring: GossipRing) -> bool:
    """Return whether the node is between `begin_setup` and the end of its setup."""
    return SETUP_KEY in ring.own_metadata.meta


def end_setup(ring: GossipRing) -> None:
    """Let the node get keys, unless the program has set its readiness itself."""
    if is_in_setup(ring):
        ring.set_ready(True)
