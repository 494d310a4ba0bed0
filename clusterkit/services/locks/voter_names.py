"""Finds the member that answers for each name in `Config.voters`.

Outside a group, a voter is the member with that name. In a group, a vote belongs to a state directory, which is named
after its machine or after the worker that created it. Each of its workers publishes the voter's name, the directory's
key, and whether it has the voter's file open.
"""

from clusterkit.base.identity import NodeId
from clusterkit.core.actors.running.host import Host
from clusterkit.errors import ConfigError, NodeDown, StateError

META_KEY = "clusterkit.voter"


class VoterNames:
    """One node's view of the voters. Raises `ConfigError` if the node is named as a voter but cannot be one."""

    def __init__(self, node: Host) -> None:
        self._kernel = node.kernel
        self._ring = node.ring
        self._claims: dict[str, dict[str, NodeId]] | None = None  # by voter and directory; None after a change
        me, voters, directory = node.kernel.id.name, node.kernel.config.voters, node.ring.state_directory
        names = [me] if directory.shared is None else [directory.shared.note.name, *directory.machine_names]

        # A group's child takes any free name, even a voter's name, but it never votes (rule 1 for children).
        member = node.ring.member(me)
        votes = () if member is not None and member.parent else voters
        self.own = next((name for name in names if name in votes), None)
        """The voter that this node is, or will be when it takes over its directory."""
        if me in votes and directory.path is None:
            raise ConfigError(f"{me} is one of the voters, and must save its votes: use Node(..., state_dir=...)")
        if me in votes and self.own != me and (self.own is None or not directory.keeps):
            raise ConfigError(
                f"{me} is one of the voters, but its state_dir belongs to {names[0]}, and a directory has only one vote."
                " In a group, list machines in Config(voters=...) by host name or address. On one machine, remove voters"
            )
        if voters:
            node.ring.own_metadata.follow(self._forget)

    def announce(self, is_open: bool) -> None:
        """Publish whether this worker has the file of its directory's voter open."""
        if (shared := self._ring.state_directory.shared) is not None:
            self._ring.own_metadata.put(META_KEY, [self.own, shared.key, is_open])

    def find(self, voter: str) -> NodeId | None:
        """Return the member that answers for a voter, or None if that is this node.

        Raises `NodeDown` if there is none. Raises `StateError` while two directories claim the same vote, because at
        the voters' first meeting both could come to believe that they have it.
        """
        claims = self._claims = self._read_claims() if self._claims is None else self._claims
        for name, nodes in claims.items():
            if len(nodes) > 1:
                raise StateError(
                    f"voter {name} has several state directories, held by {', '.join(n.name for n in nodes.values())}:"
                    " give the workers of a machine the same state_dir"
                )
        node = next(iter(claims[voter].values())) if voter in claims else self._named(voter)
        if node is None:
            raise NodeDown(f"no member of the ring answers for voter {voter}", reason="unknown")
        return None if node.name == self._kernel.id.name else node

    def _named(self, voter: str) -> NodeId | None:
        """Return the member whose name is ``voter``, or None if there is no such member.

        Also return None if that member has published a claim to a vote, because the claim then counts, not its name,
        or if it is a child (rule 1 for children).
        """
        member = self._ring.member(voter)
        return None if member is None or META_KEY in member.meta or member.parent else member.node

    def _read_claims(self) -> dict[str, dict[str, NodeId]]:
        claims: dict[str, dict[str, NodeId]] = {}
        for member in self._ring.members:
            if not member.is_out and (claim := member.meta.get(META_KEY)) and claim[2]:
                claims.setdefault(claim[0], {})[claim[1]] = member.node
        return claims

    def _forget(self, _: object) -> None:
        self._claims = None
