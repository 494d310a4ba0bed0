"""Consistent hashing of keys to nodes. It can be used without a node (docs/reference/hash-ring.md).

Read `clusterkit.hashring.ring`, `clusterkit.hashring.tokens` and `clusterkit.hashring.diff` first.
"""

from typing import TYPE_CHECKING

from clusterkit.importing.exports import lazy_exports

if TYPE_CHECKING:
    from clusterkit.hashring.bounded_load import BoundedLoad as BoundedLoad
    from clusterkit.hashring.diff import RingDiff as RingDiff
    from clusterkit.hashring.ketama import ketama_ring as ketama_ring
    from clusterkit.hashring.ring import HashRing as HashRing
    from clusterkit.hashring.tokens import TokenScheme as TokenScheme
else:
    __getattr__, __dir__ = lazy_exports(__name__)
