"""Ring commands that this node answers by itself: key shares, key owners and membership changes."""

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import State
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import EmptyRing, UnknownNode, UsageError
from clusterkit.hashring.ring import HashRing
from clusterkit.node.admin.replies.ring import Balance, OwnerRow, Owners, RingFigures, ShareRow
from clusterkit.node.admin.views import describe_node, digests

_MAX_TREE = 1 << 16  # tokens; the longest list that a message may contain
_REPLICAS = 3
_FEW = 16  # members


class Shares:
    """Each member's share of the keys. It is recomputed, in O(tokens), only after the ring changes."""

    def __init__(self, ring: GossipRing) -> None:
        self._ring = ring
        self._hashes: HashRing[str] = HashRing()
        self._shares: dict[str, float] = {}

    @property
    def hashes(self) -> HashRing[str]:
        """The current hash ring of the members' names, with the same tokens as the gossip ring."""
        self.get()
        return self._hashes

    def get(self) -> dict[str, float]:
        """Return the shares by name, from 0 to 1."""
        weights, before = {} if self._ring.removal else self._ring.weights, self._hashes.weights
        if changed := [name for name in weights.keys() | before.keys() if weights.get(name) != before.get(name)]:
            self._follow(changed, weights)
            self._shares = shares_of(self._hashes)
        return self._shares

    def _follow(self, changed: list[str], weights: dict[str, int]) -> None:
        if len(changed) > _FEW:  # with many changes, building a new ring is about four times faster
            self._hashes = HashRing(weights)
            return
        for name in changed:
            if name in weights:
                self._hashes.update(name, weights[name])
            else:
                self._hashes.remove(name)


def shares_of(ring: HashRing[str]) -> dict[str, float]:
    """Compute the share of all keys that each node of a hash ring owns. O(tokens).

    >>> shares = shares_of(HashRing({"a": 1, "b": 3}))
    >>> round(shares["a"], 2), sum(shares.values())
    (0.23, 1.0)
    """
    whole = 1 << ring.scheme.bits
    sizes = dict.fromkeys(ring.weights, 0)
    tokens = list(ring)
    before = tokens[-1][0] - whole if tokens else 0
    for token, name in tokens:
        sizes[name] += token - before
        before = token
    return {name: size / whole for name, size in sizes.items()}


def describe_ring(kernel: Kernel, ring: GossipRing, shares: Shares, *, full: bool) -> RingFigures:
    """Describe the ring as this node sees it. ``full`` adds every token, or raises `UsageError` if too many."""
    members, hashes = ring.members, shares.hashes
    described: RingFigures = {
        "ring": ring.id,
        "name": kernel.id.name,
        "members": len(members),
        "alive": sum(member.state is State.ALIVE for member in members),
        "digest": digests(kernel, ring)[0],
        "tokens": hashes.size,
        "shares": shares.get(),
        "weights": ring.weights,
        "rfactor": 1,
        "pfactor": _REPLICAS,
    }
    if not full:
        return described
    if hashes.size > _MAX_TREE:
        raise UsageError(f"the ring has {hashes.size} tokens, but a reply can hold at most {_MAX_TREE}")
    return described | {"tree": [[f"{token:016x}", name] for token, name in hashes]}


def describe_owner(ring: GossipRing, key: str | bytes, n: int) -> Owners:
    """List the first ``n`` owners of a key, and the first available member. A removed node raises `EmptyRing`."""
    if ring.removal:
        raise EmptyRing(ring.removal)
    owners = [member for node in ring.range(key, n) if (member := ring.member(node)) is not None]
    try:
        available = describe_node(ring.find(key, alive=True))
    except EmptyRing:
        available = None
    described: list[OwnerRow] = [{**describe_node(member.node), "state": str(member.state)} for member in owners]
    return {"key": key, "owners": described, "available": available}


def describe_balance(ring: GossipRing, shares: Shares) -> Balance:
    """Compare the key share of each member with the ideal share for its weight."""
    weights, found = ring.weights, shares.get()
    whole = sum(weights.values())
    members: list[ShareRow] = [
        {"name": name, "weight": weight, "share": found.get(name, 0.0), "ideal": weight / whole}
        for name, weight in weights.items()
    ]
    worst = max((found.get(name, 0.0) * whole / weight for name, weight in weights.items()), default=1.0)
    return {"members": members, "worst": worst}


def member_named(ring: GossipRing, name: str) -> NodeId:
    """Return the member with this name; raises `UnknownNode`."""
    if (node := ring.get(name)) is None:
        raise UnknownNode(f"no member is named {name.partition('@')[0]!r}")
    return node
