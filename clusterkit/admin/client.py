"""A client of the command server of one node.

It proves the cookie as a node does, but joins no ring. The command line uses it, and programs
outside a cluster can too.
"""

from typing import Any, Self

from clusterkit.config import Config
from clusterkit.core.identity import NodeId
from clusterkit.errors import ConfigError, UsageError
from clusterkit.kernel.address import Address
from clusterkit.kernel.events import LinkUp
from clusterkit.kernel.inbound import COMMAND_SERVER
from clusterkit.kernel.kernel import Kernel, new_incarnation
from clusterkit.runtime import entropy, now, uninterrupted
from clusterkit.transport.base import Network
from clusterkit.transport.tcp import TcpNetwork
from clusterkit.transport.tls import TLS
from clusterkit.wire.channel import Reason
from clusterkit.wire.proof import Party, Role, prepare_cookies

CLIENT_PREFIX = "cli-"
"""The prefix of the names of clients."""


class Client:
    """One connection to one node, as an async context manager.

    Entering raises `OSError` if the connection is refused (`ssl.SSLError`: TLS failed), or a
    `JoinError` if the node refuses this client (`AuthFailed`: another cookie). With ``tls``
    the client shows a certificate too, for any name or none.
    """

    def __init__(
        self,
        host: str,
        port: int,
        *,
        cookie: str | bytes,
        tls: TLS | None = None,
        config: Config | None = None,
        network: Network | None = None,
        expect: str | None = None,
    ) -> None:
        if tls is not None and network is not None:
            raise ConfigError("tls and network exclude each other: give the TLS settings to the network")
        self._where = (host, port)
        self._keys = prepare_cookies(cookie)
        self._config = config or Config()
        self._network = network or TcpNetwork(tls)
        self._expect = expect
        self._kernel: Kernel | None = None
        self._peer: NodeId | None = None

    async def __aenter__(self) -> Self:
        if self._kernel is not None:
            raise UsageError("a Client can be entered once; create a new one")
        boot = new_incarnation()
        me = NodeId(f"{CLIENT_PREFIX}{entropy(6).hex()}", "client", 0, boot)
        self._kernel = Kernel(me, Party(me.name, boot, role=Role.CLIENT), self._keys, self._network, self._config)
        self._kernel.events.on(LinkUp, self._keep)
        try:
            link = await self._kernel.links.dial_seed(*self._where, self._expect)
        except BaseException:
            await self.aclose()
            raise
        self._peer = link.peer
        return self

    def _keep(self, up: LinkUp) -> None:
        """Reconnect from now on when the connection breaks, so that no answer is lost."""
        assert self._kernel is not None
        self._kernel.links.link_to(up.peer)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.aclose(1.0 if kind is None else 0.0)

    @uninterrupted
    async def aclose(self, timeout: float = 1.0) -> None:
        """Close the connection, in at most ``timeout`` seconds. May be called twice."""
        if self._kernel is not None and not self._kernel.closed:
            await self._kernel.aclose(Reason.STOP, now() + timeout)

    @property
    def peer(self) -> NodeId:
        """The node that answers."""
        if self._peer is None:
            raise UsageError("a Client is used inside `async with`")
        return self._peer

    async def call(self, command: str, *args: Any, timeout: float = 5.0) -> Any:
        """Ask the node's command server; raises as ``Ref.call`` does."""
        if self._kernel is None:
            raise UsageError("a Client is used inside `async with`")
        return await self._kernel.call(Address(self.peer, COMMAND_SERVER), command, args, {}, timeout)
