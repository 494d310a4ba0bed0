"""Nodes that know only the name of their group: ``Node("chat")``.

Such a node takes a free port and a free name (chat-1, chat-2, ...). It finds the other nodes on this machine through
the files of `clusterkit.core.disk.local_group`, and others through seeds or a database. If there may be several
machines, its name includes the machine's name, and one node of each machine listens on port 7022, so a seed needs no
port.
"""

import os
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from functools import partial
from itertools import chain, count
from typing import Protocol

from clusterkit.base.identity import NodeId, check_name
from clusterkit.base.redaction import SecretText
from clusterkit.base.worker_names import node_name, short_digest, whole_prefix
from clusterkit.core.disk.local_group import LocalGroup
from clusterkit.core.disk.shared_directory import SharedDirectory
from clusterkit.core.disk.sites import SiteFile
from clusterkit.core.gossip.discovery import GroupContacts, Seeds, check_seeds
from clusterkit.core.gossip.groups.addresses import FIRST_PORT, FORGET_AFTER, LOOPBACK, Addresses, with_port
from clusterkit.core.gossip.groups.site_check import check_site
from clusterkit.core.gossip.groups.workers import Workers
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.own_address import host_name
from clusterkit.errors import ConfigError, ListenError
from clusterkit.runtime import entropy, in_thread, in_thread_or_here, uninterrupted

__all__ = ["FIRST_PORT", "FORGET_AFTER", "Group", "Records", "node_name", "with_port"]


class Records(Protocol):
    """The records of the members in a database: `services.store.sql.roster.Roster`, which this layer cannot import."""

    async def claim(self, ring: str, names: Iterable[str], slot: str) -> str:
        """Reserve and return the first of ``names`` that no other node of ``ring`` uses."""

    async def own_host(self) -> str:
        """Return this machine's address on the route to the database; empty if that is not known."""


class Group:
    """The group of one node. `enter` it before the node listens, `stop` it when it begins to close, and then `leave` it.

    ``is_networked`` allows other machines although there are no seeds. The two other flags resolve name conflicts.
    ``is_tagged`` adds a digest of this machine's name and address to the node's name, for machines with the same host
    name. ``is_apart`` also puts this node's place into that digest, for services on one machine that have different
    local folders.
    """

    def __init__(
        self,
        name: str,
        seeds: Seeds = (),
        *,
        listen: str | None = None,
        advertise: str | None = None,
        is_networked: bool = False,
        is_tagged: bool = False,
        is_apart: bool = False,
    ) -> None:
        self.name = check_name(name, "group")
        if isinstance(seeds, Iterable) and not isinstance(seeds, (str, bytes)):
            seeds = [with_port(seed) for seed in seeds]
        self.seeds = check_seeds(seeds)
        self.addresses = Addresses(self.seeds, listen, advertise, is_networked=is_networked)
        self._is_tagged = is_tagged
        self._is_apart = is_apart
        self._place: LocalGroup | None = None
        self._site: SiteFile | None = None
        self._workers: Workers | None = None

    @property
    def provisional(self) -> str:
        """The address of the node until it has entered the group."""
        return f"{self.name}@{LOOPBACK}:0"

    async def enter(self, records: Records | None = None) -> NodeId:
        """Take a slot in the group, and return a `NodeId` with this node's name, the host that others dial, and port 0.

        Raises `StateError` if the folder of the group cannot be used, and `JoinTimeout` if the machine has no address.
        """
        host = await self.addresses.find_host(records.own_host if records else None)
        place = await self._take_place(SecretText(entropy(32).hex()), wait=records is None)
        machine = host_name() if self.addresses.is_networked else ""
        tag = short_digest(f"{machine} {host}{place.key if self._is_apart else ''}") if self._is_tagged else ""
        numbers = chain([place.number], (n for n in count(1) if n != place.number))
        names = (node_name(self.name, number, machine, tag) for number in numbers)
        name = next(names) if records is None else await records.claim(self.name, names, place.key)
        return NodeId(name, host, 0)

    @uninterrupted  # the thread takes the place even if the caller is cancelled, so `leave` must know about it
    async def _take_place(self, secret: str, *, wait: bool) -> LocalGroup:
        self._place = await in_thread(partial(LocalGroup.open, self.name, secret, wait=wait))
        return self._place

    async def listen(self, host: str, listen: Callable[[str, int], Awaitable[int]], *, is_child: bool = False) -> int:
        """Listen on the first free port, and return the port that others dial. Raises `ListenError`."""
        *preferred, last = self.addresses.ports()
        host = self.addresses.listen_host or host

        # The seed port is the lowest one, and is free for a moment when its worker has gone (rule 6 for children).
        if is_child and self._place is not None:
            seed_port = self._place.seed_port - self.addresses.port_offset
            preferred = [port for port in preferred if port > seed_port]

        for port in preferred:
            with suppress(ListenError):
                return await listen(host, port) + self.addresses.port_offset
        return await listen(host, last) + self.addresses.port_offset

    @property
    def cookie(self) -> bytes:
        """The secret that all nodes of the group on this machine share."""
        if self.addresses.is_networked:
            raise ConfigError(
                f"no cookie: the nodes of {self.name!r} on several machines need the same one."
                " Pass Node(..., cookie=...), or set CLUSTERKIT_COOKIE"
            )
        assert self._place is not None
        return self._place.cookie

    def share(self, directory: str | os.PathLike[str], worker: str) -> SharedDirectory:
        """Return a worker's handle on a state directory that the workers on this machine may share."""
        assert self._place is not None
        return SharedDirectory(directory, self.name, worker, self._place.cookie)

    def machine_names(self, host: str) -> tuple[str, ...]:
        """Return the names by which a setting may refer to this machine, whose address is ``host``.

        If there is only one machine, the result is empty.
        """
        machine = host_name()
        prefixes = node_name(self.name, 1, machine).removesuffix("-1"), whole_prefix(self.name, machine)[:62]
        return (machine, machine.partition(".")[0], *prefixes, host) if self.addresses.is_networked else ()

    async def check_site(self, directory: StateDirectory) -> None:
        """Raise `ConfigError` if the group already runs on this machine with the state directory of another site.

        A group with seeds, or one that may span machines, is not checked: its settings say which nodes belong together.
        """
        assert self._place is not None
        if directory.shared is not None and not (self.seeds or self.addresses.is_networked):
            self._site = SiteFile(self._place.folder, entropy(8).hex())
            await check_site(self._site, directory)

    async def join(self, kernel: Kernel, ring: GossipRing) -> None:
        """Announce the node on this machine and join the running nodes. The first node starts the ring."""
        assert self._place is not None
        workers = self._workers = Workers(self._place, self.addresses, kernel, ring, self._site)
        has_others = any(self._place.earlier.values())
        ring.belong_to_group(GroupContacts(self.name, workers.find, workers.unmet, has_others))
        await ring.join(self.name, self.seeds, alone=True)
        await workers.start()

    async def stop(self) -> None:
        """Stop following the other workers."""
        if self._workers is not None:
            await self._workers.aclose()

    async def leave(self) -> None:
        """Release this node's place in the group."""
        if self._site is not None:
            self._site.close()
        if self._place is not None:
            await in_thread_or_here(self._place.close)
