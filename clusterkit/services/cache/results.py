"""The results of the methods of `CacheGroup`."""

from dataclasses import dataclass
from typing import Generic, Literal, NamedTuple

from clusterkit.base.identity import NodeId
from clusterkit.core.values.typed import V

Source = Literal["hit", "peer", "load"]


class Fetched(NamedTuple, Generic[V]):
    """A value, and where it came from: "hit" (this node), "peer" (another node), or "load" (the source)."""

    value: V
    source: Source


class Found(dict[str, V]):
    """The values found by `CacheGroup.get_many`. ``failed`` has the errors of the other keys, such as `UnknownKey`."""

    def __init__(self) -> None:
        super().__init__()
        self.failed: dict[str, Exception] = {}


class Invalidated(NamedTuple):
    """The other nodes that have received an invalidation, and the nodes that have not yet."""

    reached: tuple[NodeId, ...]
    missed: tuple[NodeId, ...]


@dataclass(frozen=True, slots=True)
class CacheStats:
    """One node's counters since its group was created, and the number and size of its entries."""

    hits: int
    """Values for callers on this node, from its own entries."""
    hot_hits: int
    """Values from copies of keys that other nodes own."""
    peer_hits: int
    """Values fetched from an owner that held them."""
    peer_loads: int
    """Values fetched from an owner that had to load them."""
    loads: int
    """Calls of the loader on this node."""
    load_errors: int
    """Loads that failed."""
    unknown: int
    """Loads of keys that the source does not have."""
    handed_over: int
    """Values that came from a former owner instead of the source."""
    stale: int
    """Stale values served because the source failed or was too slow."""
    passed_over: int
    """Requests to owners that could not be reached or did not answer in time."""
    served: int
    """Requests from other nodes."""
    evicted: int
    """Entries evicted for lack of space."""
    entries: int
    """The entries that this node holds now."""
    copies: int
    """The copies of other nodes' keys that it holds now."""
    bytes: int
    """Size of all entries and copies."""
