"""Chooses where the registers of a node's locks are, and refuses a cluster in which no place keeps the promise."""

from functools import lru_cache, partial
from ipaddress import ip_address
from typing import Any

from clusterkit.actors.host import Host
from clusterkit.errors import ConfigError, NodeDown
from clusterkit.kernel.address import Address
from clusterkit.locks.one_machine import OneMachine
from clusterkit.locks.registers import Registers, Versioned
from clusterkit.locks.voter import SERVER as VOTER
from clusterkit.locks.voter import Voter, answer_of
from clusterkit.locks.voters import Vote, VoterRegisters
from clusterkit.locks.voting import Ballot
from clusterkit.runtime import Threads, in_thread

META_KEY = "clusterkit.locks"
_MEND = """. On several machines, name three or five members, each with a state_dir, or an etcd, in the Config of all members:
    Config(voters=["a", "b", "c"])
    Config(etcd="http://10.0.0.9:2379")"""


class LockPlace:
    """The place of one node's registers: what `Config` names, else a file of the user's if all members are on this machine.

    The check looks at this node's own address first. So a node that others could reach never takes locks in its file, also
    while it is alone or cut off.
    """

    def __init__(self, node: Host) -> None:
        self._node = node
        config, me = node.kernel.config, node.kernel.id.name
        named = f"voters {', '.join(sorted(config.voters))}" if config.voters else "an etcd" if config.etcd else None
        self._id = named  # of the place: that of a file is known when it is open
        if named is not None:
            node.ring.presence.put(META_KEY, named)
        if me in config.voters:
            if node.ring.state_directory.path is None:
                raise ConfigError(
                    f"{me} is one of the voters, and must keep its promises: give Node(..., state_dir=...)"
                )
            node.spawn(Voter(me, config.voters, node.ring.state_directory, self._ask_voter), VOTER)

    def check(self) -> None:
        """Raise `ConfigError` unless all members take their locks in the same place."""
        ring, me, config = self._node.ring, self._node.kernel.id, self._node.kernel.config
        if not ring.id:
            raise ConfigError(
                f"node {me.name} is not in a ring, so it shares no locks: open Node('chat'), or await node.ring.join('chat')"
            )
        for member in sorted(ring.members, key=lambda member: member.name != me.name):
            if not (config.voters or config.etcd or is_on_this_machine(member.node.host)):
                raise ConfigError(
                    f"without a Config for them, locks need all members on one machine, at 127.0.0.1, and {member.node} can be"
                    f" reached from others{_MEND}"
                )
            if self._id is not None and member.meta.get(META_KEY, self._id) != self._id:
                raise ConfigError(
                    f"{member.name} keeps its locks in another file, or has other voters or an etcd in its Config: give all"
                    " members the same Config, and run them as the same user, with the same CLUSTERKIT_LOCAL_DIR"
                )

    async def open(self) -> Registers:
        """Open the registers. Raises `StateError`."""
        config, me = self._node.kernel.config, self._node.kernel.id.name
        if config.etcd:
            return await in_thread(partial(_open_etcd, config.etcd))
        if config.voters:
            return VoterRegisters(me, config.voters, self._vote, self._keys)
        registers = await OneMachine.open(Threads(1, f"clusterkit/locks/{me}", idle=1.0))
        self._id = registers.id
        self._node.ring.presence.put(META_KEY, registers.id)
        self.check()
        return registers

    # -- voters

    async def _ask_voter(self, voter: str, handler: str, *arguments: Any) -> Any:
        """Call the actor of a voter; raises `NodeDown` for one that is not a member."""
        kernel = self._node.kernel
        node = None if voter == kernel.id.name else self._node.ring.get(voter)
        if node is None and voter != kernel.id.name:
            raise NodeDown(f"voter {voter} is not a member of the ring", reason="unknown")
        return await kernel.call(Address(node, VOTER), handler, arguments, {}, kernel.config.call_timeout)

    async def _vote(self, voter: str, kind: str, key: str, ballot: Ballot, seen: Versioned) -> Vote:
        return Vote(*answer_of(await self._ask_voter(voter, "vote", kind, key, ballot, *seen)))

    async def _keys(self, voter: str, prefix: str, most: int) -> list[str]:
        found: list[str] = await self._ask_voter(voter, "keys", prefix, most)
        return found

    async def admit(self, voter: str) -> bool:
        """Let a voter in that has lost its file; return False if it votes already."""
        config = self._node.kernel.config
        if voter not in config.voters:
            raise ConfigError(f"{voter} is not a voter; Config.voters has {', '.join(config.voters) or 'none'}")
        admitted: bool = await self._ask_voter(voter, "admit")
        return admitted


def _open_etcd(address: str) -> Registers:
    """Import httpx and load its certificates, which would block the loop for too long."""
    try:
        from clusterkit.locks.etcd import EtcdRegisters  # noqa: PLC0415 - needs the extra [etcd]
    except ModuleNotFoundError as error:
        raise ConfigError(f"Config(etcd=...) needs {error.name}: pip install {error.name}") from error
    return EtcdRegisters(address)


@lru_cache(1_024)
def is_on_this_machine(host: str) -> bool:
    """Return whether an address can only be of this machine.

    >>> [is_on_this_machine(host) for host in ("127.0.0.1", "::1", "localhost", "10.0.0.2", "web-1")]
    [True, True, True, False, False]
    """
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"
