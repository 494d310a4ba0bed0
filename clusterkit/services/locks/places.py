"""Chooses the backend for a node's lock registers, and refuses a cluster in which no backend would be safe."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from clusterkit.base.identity import NodeId, is_loopback
from clusterkit.base.system.forks import no_fork
from clusterkit.config import Config
from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import ENDED
from clusterkit.core.kernel.address import Address, LeaseAddress
from clusterkit.errors import ClusterError, ConfigError, NoQuorum
from clusterkit.runtime import Threads, in_thread, in_thread_or_here, now, until
from clusterkit.services.locks.history import RESTORED
from clusterkit.services.locks.machine_history import MachineRegisters
from clusterkit.services.locks.one_machine import FILE, find_folder
from clusterkit.services.locks.registers import Registers, Versioned
from clusterkit.services.locks.session import FAILURES, register_of, within
from clusterkit.services.locks.sharing import take_over
from clusterkit.services.locks.token_note import NOTE
from clusterkit.services.locks.voter import SERVER as VOTER
from clusterkit.services.locks.voter import Voter
from clusterkit.services.locks.voter_names import VoterNames
from clusterkit.services.locks.voters import Vote, VoterRegisters
from clusterkit.services.locks.voting import Ballot, parse_vote
from clusterkit.services.store.named_storage import storage_of
from clusterkit.services.store.sql.database import database_of

if TYPE_CHECKING:
    from clusterkit.services.locks.etcd import EtcdRegisters

SERVER = "clusterkit.locks"
META_KEY = "clusterkit.locks"
ETCD_KEY = "clusterkit.locks.etcd"  # the identity of the etcd cluster; `META_KEY` says only "an etcd"
MOVING_KEY = "clusterkit.locks.moving"  # set while a member has yet to move its file's history to voters or an etcd
BACKEND_NOTE = "locks-backend.txt"  # in a state directory: "voters", "an etcd", "a database", or nothing for the file
_ASK = 1.0  # seconds for another member to name its backend
_CHECKED = "check"  # the key of a register that is never written
_REMEDY = """. On several machines, give all members three or five voters, each with a state_dir, or an etcd, or PostgreSQL:
    Config(voters=["a", "b", "c"])
    Config(etcd="http://10.0.0.9:2379")
    Node(..., database="postgresql://app@db.internal/shop")"""


class LockPlace:
    """The backend of one node's registers: the one that `Config` names, or a per-user file on a single machine.

    `check` looks at this node's own address first. A node that other machines could reach therefore never takes locks
    in its local file, even while it is alone or cut off.
    """

    def __init__(self, node: Host) -> None:
        self._node = node
        config = node.kernel.config
        named = f"voters {', '.join(sorted(config.voters))}" if config.voters else "an etcd" if config.etcd else None
        self._id = named  # the backend's identity; a file's identity is known only once it is open
        self._etcd: EtcdRegisters | None = None
        self._etcd_id: str | None = None
        self._is_agreed = False
        self.is_noted = False
        """Whether `note_backend` has succeeded."""
        self.default: Callable[[], Awaitable[tuple[Registers, str]]] | None = None
        """If set, replaces the per-user file when `Config` names no backend. Returns the registers and their
        identity."""
        if named is not None:
            node.ring.own_metadata.put(META_KEY, named)
        node.kernel.urgent_servers.add(VOTER)
        self._voters = VoterNames(node)
        if (vote := self._voters.own) is not None:
            directory = node.ring.state_directory
            node.spawn(Voter(vote, config.voters, directory, self._ask_voter, self._voters.announce), VOTER)

    def check(self) -> None:
        """Raise `ConfigError` unless all members use the same lock backend."""
        ring, me, config = self._node.ring, self._node.kernel.id, self._node.kernel.config
        if not (ring.id or (database_of(self._node) and self._node.kernel.links.me.ring)):  # it may have been removed
            raise ConfigError(
                f"node {me.name} is not in a ring, so it cannot share locks: open Node('chat'),"
                " or await node.ring.join('chat')"
            )
        for member in sorted(ring.members, key=lambda member: member.name != me.name):
            if not (config.voters or config.etcd or self.default or is_loopback(member.node.host)):
                raise ConfigError(
                    "without a lock backend, locks need all members on one machine, at 127.0.0.1, but"
                    f" {member.node} can be reached from other machines{_REMEDY}"
                )
            # A stopped member stays in the ring, and names the file of its last run. It holds no lock there.
            if config.voters or config.etcd or self.default or not member.why.startswith(ENDED):
                self._compare(member.name, member.meta)

    def describe(self) -> dict[str, str]:
        """Return the identity of this node's lock backend, as the entries that a member publishes in its metadata.

        An entry is left out while its value is unknown, for example before the backend has been opened.
        """
        return {key: value for key, value in ((META_KEY, self._id), (ETCD_KEY, self._etcd_id)) if value is not None}

    def _compare(self, name: str, theirs: Mapping[str, object]) -> None:
        other = theirs.get(META_KEY, self._id)
        # The identity of a server changes with a restore, and members share their database anyway.
        if self._id not in (None, other) and not all(str(one).startswith("postgresql-") for one in (self._id, other)):
            raise ConfigError(
                f"{name} keeps its locks in another file, or has other voters or an etcd in its Config: give all"
                " members the same Config, and run them as the same user, with the same CLUSTERKIT_LOCAL_DIR."
                f" If {name} is stopped, its last Config counts: start it with the new one, or remove it from the ring"
            )
        if self._etcd_id is not None and theirs.get(ETCD_KEY, self._etcd_id) != self._etcd_id:
            raise ConfigError(
                f"{name} keeps its locks in a different etcd cluster than {self._node.kernel.config.etcd}: give all"
                f" members the endpoints of the same one, or remove {name} from the ring if it has stopped"
            )

    async def open(self) -> Registers:
        """Open the registers. Raises `StateError`."""
        config, me = self._node.kernel.config, self._node.kernel.id.name
        if config.etcd:
            self._etcd = await in_thread(partial(_open_etcd, config))
            return self._etcd
        if config.voters:
            return VoterRegisters(self._voters.own or me, config.voters, self._vote, self._keys)
        registers, identity = await (self.default or self.open_file)()
        self._announce(identity)
        if (database := database_of(self._node)) is not None and identity == database.identity:
            database.on_identity(self._announce)
        return registers

    def _announce(self, identity: str) -> None:
        self._id = identity
        self._node.ring.own_metadata.put(META_KEY, identity)

    async def open_file(self, folder: Path | None = None) -> tuple[MachineRegisters, str]:
        """Open the register file in a folder (by default the user's). Return it and its identity."""
        threads = Threads(1, f"clusterkit/locks/{self._node.kernel.id.name}", idle=1.0)
        storage, store = storage_of(self._node), cast("Any", self._node).store
        registers = await MachineRegisters.open(threads, folder, storage=storage, store=store)
        return registers, registers.id

    @property
    def has_used_file(self) -> bool:
        """Whether this node has no database, and its state directory has a note of the machine's file."""
        directory = self._node.ring.state_directory.path
        return self.default is None and directory is not None and (directory / NOTE).exists()

    async def open_former_file(self) -> MachineRegisters | None:
        """Open the machine's file if there is one, or if the state directory can restore it. Raises `StateError`."""
        storage = storage_of(self._node)
        files = [find_folder() / FILE, *([storage / NOTE] if isinstance(storage, Path) else [])]
        return (await self.open_file())[0] if any(map(os.path.exists, files)) else None

    async def move_history(self, registers: Registers) -> None:
        """Carry the finished jobs and the tokens from the machine's file to voters or an etcd."""
        ring = self._node.ring
        await take_over(registers, ring.id or self._node.kernel.links.me.ring, self.open_file)
        with suppress(OSError):  # the next start then repeats the import
            await in_thread((cast("Path", ring.state_directory.path) / NOTE).unlink)
        ring.own_metadata.put(MOVING_KEY, None)

    async def check_moved(self, registers: Registers) -> None:
        """Raise `NoQuorum` while a running member has yet to finish `move_history`."""
        if self._node.kernel.config.voters:  # they first answer when all have joined, with their metadata
            await within(self._node.kernel.config.call_timeout, registers.read(_CHECKED))
        if names := [one.name for one in self._node.ring.members if MOVING_KEY in one.meta and not one.is_out]:
            raise NoQuorum(f"{names[0]} is still importing its former file of locks; its log names any problem")

    async def note_backend(self, registers: Registers, ring: str) -> None:
        """Let the state directory remember the kind of backend. Raises `NoQuorum` if the backend does not answer.

        Raises `ConfigError` if the directory remembers another kind, and no archive was imported into this backend.
        """
        config, directory = self._node.kernel.config, storage_of(self._node)
        kinds = {"voters": config.voters, "an etcd": config.etcd, "a database": database_of(self._node)}
        kind, former = next((kind for kind, setting in kinds.items() if setting), ""), ""

        if isinstance(directory, Path):
            note = directory / BACKEND_NOTE
            with suppress(OSError):
                former = await in_thread_or_here(partial(note.read_text, errors="replace"))
            has_moved = former not in ("", kind)
            if has_moved and not (await within(config.call_timeout, registers.read(RESTORED + ring))).value:
                raise ConfigError(
                    f"this node kept its locks in {former:.20}, and now in {kind or 'a file'}, so finished jobs of"
                    " `once` would run again, and tokens would start over. Run `clusterkit store export FILE` with the"
                    " former settings, and `clusterkit store import FILE` with the new ones. If the archive has no"
                    f" `once` records or fences, or to start over, delete {note}"
                )
            if former != kind:
                with suppress(OSError):  # locks must work while this disk is full
                    await in_thread_or_here(partial(note.write_text, kind))
        self.is_noted = True

    async def agree(self) -> None:
        """Before the first lock, check that all other members use this backend. Raises `ConfigError` and `NoQuorum`.

        Gossip is too slow for two members that take their first locks at the same moment. Each opens its own backend
        before it asks the other, so at least one of them sees the difference.
        """
        if self._is_agreed:
            return
        ring, me = self._node.ring, self._node.kernel.id.name
        if self._etcd is not None:
            self._etcd_id = await self._etcd.identify()
            ring.own_metadata.put(ETCD_KEY, self._etcd_id)
        self.check()
        if not self._node.kernel.config.voters:  # the voters are in a member's metadata before it joins
            others = [member.node for member in ring.members if not member.is_out and member.name != me]
            for node, theirs in zip(others, await asyncio.gather(*map(self._place_of, others)), strict=True):
                self._compare(node.name, theirs)
        self._is_agreed = True

    async def _place_of(self, node: NodeId) -> Mapping[str, object]:
        with suppress(ClusterError):  # it has taken no lock yet, or does not answer
            theirs: Mapping[str, object] = await self._node.kernel.call(Address(node, SERVER), "place", (), {}, _ASK)
            return theirs
        return {}

    async def check_etcd(self) -> None:
        """Try a write to etcd, and raise the error that taking a lock would raise. Call `open` first.

        The write is conditional on version 1, which no key ever has, so nothing is changed. Unlike a read, it fails if
        etcd is full or read-only.
        """
        assert self._etcd is not None
        await self.agree()
        await self._etcd.change(_CHECKED, Versioned(1, None), b"", durable=False)

    # -- voters

    async def missing_voters(self, timeout: float) -> list[tuple[str, str]]:
        """Ask each voter for a vote, and return (name, reason) for each that gives none within ``timeout`` seconds."""

        async def ask(voter: str) -> tuple[str, str]:
            try:
                await until(now() + timeout, self._vote(voter, "peek", _CHECKED, Ballot(), Versioned(0, None)))
            except FAILURES as error:
                return voter, str(error) or f"no answer within {timeout:.2g} s"
            return voter, ""

        answers = await asyncio.gather(*map(ask, self._node.kernel.config.voters))
        return [(voter, why) for voter, why in answers if why]

    async def _ask_voter(self, voter: str, handler: str, *arguments: Any, place: type[Address] = Address) -> Any:
        """Call the actor of a voter. Raises the errors of `VoterNames.find`."""
        kernel, node = self._node.kernel, self._voters.find(voter)
        return await kernel.call(place(node, VOTER), handler, arguments, {}, kernel.config.call_timeout)

    async def _vote(self, voter: str, kind: str, key: str, ballot: Ballot, seen: Versioned) -> Vote:
        # The end of a session frees its locks, so it must stay behind the casts that were sent under them.
        place = LeaseAddress if key.startswith(register_of("")) and (kind != "accept" or seen.value) else Address
        return Vote(*parse_vote(await self._ask_voter(voter, "vote", kind, key, ballot, *seen, place=place)))

    async def _keys(self, voter: str, prefix: str, limit: int) -> list[str]:
        found: list[str] = await self._ask_voter(voter, "keys", prefix, limit)
        return found

    async def admit(self, voter: str) -> bool:
        """Admit a voter that has lost its file. Return False if it is already voting."""
        config = self._node.kernel.config
        if voter not in config.voters:
            raise ConfigError(f"{voter} is not a voter; Config.voters has {', '.join(config.voters) or 'none'}")
        admitted: bool = await self._ask_voter(voter, "admit")
        return admitted


def _open_etcd(config: Config) -> "EtcdRegisters":
    """Create the registers in an etcd.

    Call this in a thread, because importing httpx and loading its certificates would block the loop for too long.
    """
    try:
        with no_fork:  # a child would wait forever for the lock of a module that this thread is importing
            from clusterkit.services.locks.etcd import EtcdRegisters  # noqa: PLC0415 - needs the extra [etcd]
    except ModuleNotFoundError as error:
        raise ConfigError(f"Config(etcd=...) needs {error.name}: pip install {error.name}") from error
    return EtcdRegisters(config)
