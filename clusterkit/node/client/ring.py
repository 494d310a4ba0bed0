"""`ClientRing`: the owners of keys, as the member of a client sees them."""

from clusterkit.base.identity import NodeId
from clusterkit.hashring.tokens import Key, key_bytes
from clusterkit.node.client.connector import Connector


class ClientRing:
    """The lookups of ``node.ring`` for a client, as ``client.ring``.

    Each lookup is one request to the connected member, and returns what that member's own ring returns. If the member
    leaves or dies, the client asks another one. The ids have incarnations, unlike those of `ClusterClient.members`, so
    compare them by name.

    A lookup raises `EmptyRing` if the member has not joined a ring, `NoSuchMethod` if it runs a release before 0.13,
    and another `CallError` if no member answers within `Config.call_timeout`.
    """

    def __init__(self, connector: Connector) -> None:
        self._connector = connector

    async def find(self, key: Key, *, alive: bool = False) -> NodeId:
        """Return the member that owns a key. With ``alive``, the first in preference order that is up and ready.

        With ``alive``, raises `EmptyRing` if no member is up and ready.
        """
        return NodeId(*await self._connector.request("ring.find", key_bytes(key), bool(alive)))

    async def range(self, key: Key, n: int = 3, *, alive: bool = False) -> tuple[NodeId, ...]:
        """Return the first ``n`` members in the preference order of a key; fewer if there are fewer."""
        owners = await self._connector.request("ring.range", key_bytes(key), n, bool(alive))
        return tuple(NodeId(*fields) for fields in owners)
