"""Asks a peer for its release if its handshake did not carry one (previous_release: unmarked handshake).

Such a peer runs the previous release, or one that is too old. Every release answers ``ping`` with its version. Until
the answer arrives, the ring neither hears of the link nor gets its messages, so a node that is too old never becomes
a member through this one. Silence admits nobody: the connection is replaced, and the request is repeated.
"""

import logging
from collections.abc import Callable

from clusterkit.base.identity import NodeId
from clusterkit.base.previous_release import OLDEST, why_too_old
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.link import Link
from clusterkit.errors import ClusterError, NoSuchServer
from clusterkit.runtime import Tasks

logger = logging.getLogger("clusterkit.ring")


class ReleaseCheck:
    """Keeps the links of one run from the ring until their releases are known.

    ``admit`` is called with an open link whose peer may be a member, and with the ring messages that have waited.
    """

    def __init__(self, kernel: Kernel, tasks: Tasks, admit: Callable[[Link, list[bytes]], None]) -> None:
        self._kernel = kernel
        self._tasks = tasks
        self._admit = admit
        self._held: dict[tuple[Link, int], list[bytes]] = {}  # by link and incarnation, while the peer is asked

    def opened(self, link: Link) -> None:
        """Admit a link that has opened, now or when its peer has answered."""
        key = link, link.peer.incarnation
        if self._kernel.links.release_of(link.peer):
            self._admit(link, [])
        elif key not in self._held:
            self._held[key] = []
            self._tasks.spawn(self._check(link, link.peer), f"release of {link.peer.name}")

    def holds(self, link: Link, payload: bytes) -> bool:
        """Keep a ring message if its sender has yet to answer, and return whether it was kept."""
        held = self._held.get((link, link.peer.incarnation))
        if held is not None:
            held.append(payload)
        return held is not None

    async def _check(self, link: Link, peer: NodeId) -> None:
        version = await self._ask(peer)
        held = self._held.pop((link, peer.incarnation))
        if link.peer.incarnation != peer.incarnation:
            return

        self._kernel.links.learn_release(peer, version)
        if not version:
            if link.connection is not None:
                link.connection.cut("it did not name its release")
        elif why := why_too_old(peer.name, version):
            logger.error("%s", why)
            link.end_session(why)
        elif link.open:
            self._admit(link, held)

    async def _ask(self, peer: NodeId) -> str:
        """Return the version of a peer, or an empty string if it does not answer."""
        timeout = self._kernel.config.handshake_timeout
        try:
            return str((await self._kernel.call(Address(peer, COMMAND_SERVER), "ping", (), {}, timeout))["version"])
        except NoSuchServer:  # it is stopping and may still hand over its data, or it is another implementation
            return OLDEST
        except ClusterError:
            return ""
