"""A client for the command server of one node.

It authenticates with the cookie as a node does, but does not join the ring. The command line uses it, and so can
programs outside the cluster.
"""

import os
from typing import Any, Self

from clusterkit.base.checks import Duration, check_type, to_seconds
from clusterkit.base.identity import NodeId
from clusterkit.base.redaction import hides_variables
from clusterkit.config import Config
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.events import LinkUp
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.core.kernel.kernel import Kernel, new_incarnation
from clusterkit.core.transport.base import Network
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.transport.tls import TLS
from clusterkit.core.wire.channel import Reason
from clusterkit.core.wire.cookies import CookieKeys
from clusterkit.core.wire.proof import Party, Role, prepare_cookies
from clusterkit.errors import ConfigError, UsageError
from clusterkit.node.settings.encryption import find_encryption
from clusterkit.runtime import entropy, now, uninterrupted

CLIENT_PREFIX = "cli-"
"""Every client's name starts with this prefix."""


class AdminClient:
    """A connection to one node. Use it as an async context manager.

    Entering raises `OSError` if the connection is refused (`ssl.SSLError` if TLS failed), or a `JoinError` if the
    node rejects this client (`AuthFailed` if the cookies differ). With ``tls`` the client presents a certificate
    too, which may be issued for any name or for none. Unless ``config`` sets ``encryption``, that setting comes
    from CLUSTERKIT_ENCRYPTION or the CLUSTERKIT_CONFIG file.
    """

    @hides_variables
    def __init__(
        self,
        host: str,
        port: int,
        *,
        cookie: str | bytes | CookieKeys,
        tls: TLS | None = None,
        config: Config | None = None,
        network: Network | None = None,
        expect: str | None = None,
    ) -> None:
        if tls is not None and network is not None:
            raise ConfigError("tls and network cannot be used together: pass the TLS settings to the network instead")
        check_type("host", host, str, "a host name or an address")
        check_type("port", port, int | str, "a number")
        check_type("tls", tls, TLS | None, "a clusterkit.TLS")
        check_type("config", config, Config | None, "a Config")
        self._where = (host, port)
        self._keys = cookie if isinstance(cookie, CookieKeys) else prepare_cookies(cookie)
        self._config = config or Config()
        if not self._config.is_set("encryption") and (encryption := find_encryption(os.environ)):
            self._config = self._config.with_defaults(encryption=encryption)
        self._network = network or TcpNetwork(tls)
        self._expect = expect
        self._kernel: Kernel | None = None
        self._peer: NodeId | None = None

    async def __aenter__(self) -> Self:
        if self._kernel is not None:
            raise UsageError("an AdminClient can be entered only once; create a new one")
        incarnation = new_incarnation()
        me = NodeId(f"{CLIENT_PREFIX}{entropy(6).hex()}", "client", 0, incarnation)
        self._kernel = Kernel(
            me, Party(me.name, incarnation, role=Role.CLIENT), self._keys, self._network, self._config
        )
        self._kernel.events.on(LinkUp, self._keep)
        try:
            link = await self._kernel.links.dial_seed(*self._where, self._expect)
        except BaseException:
            await self.aclose()
            raise
        self._peer = link.peer
        return self

    def _keep(self, up: LinkUp) -> None:
        """From now on, reconnect when the connection breaks, so that no reply is lost."""
        assert self._kernel is not None
        self._kernel.links.link_to(up.peer)

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.aclose(1.0 if kind is None else 0.0)

    @uninterrupted
    async def aclose(self, timeout: Duration = 1.0) -> None:
        """Close the connection within ``timeout`` seconds. It is safe to call this twice."""
        if self._kernel is not None and not self._kernel.closed:
            await self._kernel.aclose(Reason.STOP, now() + to_seconds("timeout", timeout))

    @property
    def peer(self) -> NodeId:
        """The node that this client is connected to."""
        if self._peer is None:
            raise UsageError("an AdminClient must be used inside `async with`")
        return self._peer

    async def call(self, command: str, *args: Any, timeout: Duration = 5.0) -> Any:
        """Send a command to the node and return its reply (see `clusterkit.node.admin.replies`).

        Raises the same errors as ``Ref.call``.
        """
        if self._kernel is None:
            raise UsageError("an AdminClient must be used inside `async with`")
        seconds = to_seconds("timeout", timeout)
        return await self._kernel.call(Address(self.peer, COMMAND_SERVER), command, args, {}, seconds)
