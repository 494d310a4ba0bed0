"""The table of peers: one row for each node at the other end of an open link."""

from dataclasses import dataclass
from math import inf

from clusterkit.gossip.messages import Digests


@dataclass(slots=True)
class Peer:
    """What this run knows of a peer, as long as the link is open."""

    digests: Digests | None = None
    """The digests that it sent last."""
    pulled_at: float = -inf
    """When this node last pulled from it."""


Peers = dict[str, Peer]
"""Peers by name, in the order in which their links opened."""
