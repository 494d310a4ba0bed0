"""Nodes that know only the name of their group: ``Node("chat")``.

Such a node takes a free port and a free name (chat-1, chat-2, ...). It finds the other nodes on this machine through
the files of `clusterkit.disk.local_group`, and nodes on other machines through seeds. With seeds, its name includes
the machine's name, and the first node of each machine listens on port 7022, so a seed needs no port.
"""

import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import Self

from clusterkit.core.identity import NodeId, check_name, format_host_port
from clusterkit.disk.local_group import LocalGroup
from clusterkit.disk.shared_directory import SharedDirectory
from clusterkit.errors import ConfigError, JoinTimeout, ListenError
from clusterkit.gossip.discovery import Seeds, check_seeds, find_addresses
from clusterkit.gossip.join import GroupContacts
from clusterkit.gossip.ring import GossipRing
from clusterkit.runtime import entropy, in_thread, resolve, uninterrupted
from clusterkit.transport.own_address import address_towards, host_name

FIRST_PORT = 7022
_PORTS = 100  # the number of consecutive ports that a node with seeds tries
FORGET_AFTER = 60.0
"""Seconds after which a group's node that is down is removed from the ring, since another node has replaced it."""

_NO_PORT = re.compile(r"[^:/@]+|\[[^\]]+\]")
_ADDRESS = re.compile(r"[0-9.]+|\[.*")


def with_port(seed: str) -> str:
    """Complete a seed that is only a host.

    >>> with_port("10.0.0.2"), with_port("[::1]"), with_port("chat.example"), with_port("10.0.0.2:7000")
    ('10.0.0.2:7022', '[::1]:7022', 'dns+tcp://chat.example:7022', '10.0.0.2:7000')
    """
    if not isinstance(seed, str) or not _NO_PORT.fullmatch(seed):
        return seed
    return f"{seed}:{FIRST_PORT}" if _ADDRESS.fullmatch(seed) else f"dns+tcp://{seed}:{FIRST_PORT}"


def node_name(group: str, number: int, machine: str = "") -> str:
    """Name a node of a group. ``machine`` is the name of its machine, if there may be several.

    >>> node_name("chat", 2), node_name("chat", 2, "web 7.example")
    ('chat-2', 'chat-web-7-2')
    """
    host = re.sub("[^A-Za-z0-9_-]+", "-", machine.partition(".")[0])
    end = f"-{number}"
    return (f"{group}-{host}" if host else group)[: 64 - len(end)] + end


class Group:
    """The group of one node. `enter` it before the node listens, and `leave` it when the node has closed."""

    def __init__(self, name: str, seeds: Seeds = ()) -> None:
        self.name = check_name(name, "group")
        if isinstance(seeds, Iterable) and not isinstance(seeds, str | bytes):
            seeds = [with_port(seed) for seed in seeds]
        self.seeds = check_seeds(seeds)
        self._place: LocalGroup | None = None

    @classmethod
    def of(cls, address: str, seeds: Seeds, environ: Mapping[str, str]) -> Self | None:
        """Return the group that an address names; None for ``name@host:port``, which takes no seeds."""
        if isinstance(address, str) and "@" not in address and ":" not in address:
            from_environment = [seed.strip() for seed in environ.get("CLUSTERKIT_SEEDS", "").split(",") if seed.strip()]
            return cls(address, seeds or from_environment)
        if seeds:
            listed = repr(seeds) if isinstance(seeds, list | tuple) else "seeds"
            raise ConfigError(
                f"Node(seeds=...) is for a group, such as Node('chat', seeds=...). {address!r} also needs the name of a"
                f" ring: remove seeds=, open the node, and write `await node.ring.join('my-ring', {listed})`"
            )
        return None

    @property
    def provisional(self) -> str:
        """The address of the node until it has entered the group."""
        return f"{self.name}@127.0.0.1:0"

    async def enter(self) -> NodeId:
        """Take a place in the group; return a name, and the host that others dial, with port 0.

        Raises `StateError` if the folder of the group cannot be used, and `JoinTimeout` if no seed can be resolved.
        """
        host = await self._host()
        number = await self._take_place(entropy(32).hex())
        machine = host_name() if self.seeds else ""
        return NodeId(node_name(self.name, number, machine), host, 0)

    @uninterrupted  # the thread takes the place even if the caller is cancelled, so `leave` must know about it
    async def _take_place(self, secret: str) -> int:
        self._place = await in_thread(lambda: LocalGroup.open(self.name, secret))
        return self._place.number

    async def _host(self) -> str:
        """Return this machine's address on the route to the seeds, or failing that, the address of its host name."""
        if not self.seeds:
            return "127.0.0.1"
        found = await find_addresses(self.seeds)
        for place in found.addresses:
            with suppress(OSError):
                return address_towards(place.host, place.port)
        with suppress(OSError):
            for host, _ in await resolve(host_name(), FIRST_PORT):
                if not ip_address(host).is_loopback:
                    return host
        reasons = "; ".join(f"{seed}: {why}" for seed, why in found.failed.items()) or "no route to any of them"
        raise JoinTimeout(
            f"group {self.name!r} cannot determine which address of this machine its seeds can reach: {reasons}"
        )

    async def listen(self, host: str, listen: Callable[[str, int], Awaitable[int]]) -> int:
        """Listen on a free port and return it. With seeds, prefer the first free port from 7022 upwards."""
        if self.seeds:
            for port in range(FIRST_PORT, FIRST_PORT + _PORTS):
                with suppress(ListenError):
                    return await listen(host, port)
        return await listen(host, 0)

    @property
    def cookie(self) -> bytes:
        """The secret that all nodes of the group on this machine share."""
        if self.seeds:
            raise ConfigError(
                f"no cookie: the nodes of {self.name!r} on several machines need the same one."
                " Pass Node(..., cookie=...), or set CLUSTERKIT_COOKIE"
            )
        assert self._place is not None
        return self._place.cookie

    def share(self, directory: str | os.PathLike[str], worker: str) -> SharedDirectory:
        """Return a worker's handle on a state directory, which it may share with the other workers on this machine."""
        assert self._place is not None
        return SharedDirectory(directory, self.name, worker, self._place.cookie)

    def machine_names(self, host: str) -> tuple[str, ...]:
        """Return the names by which a setting may refer to this machine, whose address is ``host``.

        Without seeds there is only one machine, and the result is empty.
        """
        machine = host_name()
        prefix = node_name(self.name, 1, machine).removesuffix("-1")
        return (machine, machine.partition(".")[0], prefix, host) if self.seeds else ()

    async def join(self, node: NodeId, ring: GossipRing) -> None:
        """Announce the node on this machine and join the running nodes. The first node starts the ring."""
        place = self._place
        assert place is not None
        await uninterrupted(in_thread)(lambda: place.announce(str(node)))  # `leave` closes the file that it writes
        ring.belong_to_group(
            GroupContacts(self.name, lambda: in_thread(place.others), has_others=bool(await self.find()))
        )
        await ring.join(self.name, self.seeds, alone=True)

    async def find(self) -> list[str]:
        """Return the addresses of all other nodes that are known now."""
        place = self._place
        assert place is not None
        here = await in_thread(place.others)
        if not self.seeds:
            return here
        found = await find_addresses(self.seeds)
        return [*here, *(format_host_port(address.host, address.port) for address in found.addresses)]

    async def leave(self) -> None:
        """Release this node's place in the group."""
        if self._place is not None:
            await in_thread(self._place.close)
