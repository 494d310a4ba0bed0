"""The state directory of a node: its incarnations and the last state of its ring survive restarts.

The workers of a group may share one: see `clusterkit.core.gossip.groups.takeover`.
"""

import asyncio
import logging
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Protocol

from clusterkit.core.disk.shared_directory import SharedDirectory
from clusterkit.core.disk.state_file import StateFile
from clusterkit.core.gossip.protocol.messages import FullState, pack, unpack
from clusterkit.core.gossip.replication.frames import Full
from clusterkit.core.kernel.kernel import new_incarnation
from clusterkit.errors import ClusterError, ProtocolError, StateError, WrongRing
from clusterkit.runtime import entropy, in_thread, in_thread_or_here, uninterrupted, wall_time

logger = logging.getLogger("clusterkit.ring")

_RETRY = 1.0  # seconds between two attempts to open a file


class DirectoryUser(Protocol):
    """A part of a node that keeps a file in the directory. Neither method may raise."""

    async def take_over(self) -> None:
        """Open this user's file in the state directory, because this worker holds the directory now."""

    async def let_go(self) -> None:
        """Close the file: another worker is about to hold the directory."""


class StateDirectory:
    """The state directory of one node. Nothing is read or saved if the node has none, or another worker holds it.

    ``shared`` is set for a node of a group. ``machine_names`` are the names by which a setting may refer to its
    machine.
    """

    def __init__(
        self, store: StateFile | None, shared: SharedDirectory | None = None, machine_names: Sequence[str] = ()
    ) -> None:
        self.shared = shared
        self.machine_names = machine_names
        self.users: list[DirectoryUser] = []
        self.changing = asyncio.Lock()
        """Held while this worker takes or releases the directory, and during writes that must not overlap with that.

        A `DirectoryUser` holds it while it opens its file and adds itself to ``users``.
        """
        self.is_leaving = False
        """Whether this worker has told the other workers that it will not stay to keep the shared directory."""
        self.is_restarting = False
        """Whether this node is closing as a member that will return, so that the replicas stay in the directory."""
        self.stores: Sequence[str] = ()
        """The identities of the store that this node knows, as far as it uses one."""
        self.on_stores: Callable[[Sequence[str]], object] = lambda _: None
        self.is_spare = False
        """Whether this node leaves all replicas, and its directory, to others: see `clusterkit.sync.hosted`."""
        self._store = store
        self._ring_id = ""  # the ring that was joined last

        # A saved ring is newer than the last leave, and the workers that share a directory have their own weights.
        has_left = store is not None and store.saved is None and (shared is None or shared.has_one_user)
        self.weights = dict(store.weights) if store is not None and has_left else {}
        """The weight that this node last had in each ring that it was in. A ring that is missing means 1."""

    def check(self, ring_id: str) -> None:
        """Raise `WrongRing` if the directory belongs to another ring.

        A ring that the node has left is accepted, so that a start with a mistyped id does not lock it out.
        """
        store = self._store
        if store is not None and store.saved is not None and ring_id not in (store.saved.ring_id, *store.left):
            raise WrongRing(
                f"the state directory belongs to ring {store.saved.ring_id!r}, not {ring_id!r}: correct the ring id, or use"
                f" another directory. To move this one with its data, join {store.saved.ring_id!r} and leave it first"
            )
        self._ring_id = ring_id

    def load(self) -> Full | None:
        """Return the ring's state as an earlier incarnation saved it; raises `StateError` if it cannot be read."""
        if self._store is None or self._store.saved is None or self._ring_id not in ("", self._store.saved.ring_id):
            return None
        if self.shared is not None and not self.shared.has_one_user:
            # it lists workers of this machine that have exited, which would stay in the ring as down members
            return None
        try:
            message = unpack(self._store.saved.state)
        except ProtocolError as error:
            raise StateError(f"the ring in {self._store.directory} cannot be read: {error}") from error
        if not isinstance(message, FullState):
            raise StateError(f"the state in {self._store.directory} is not the state of a ring")
        return message.full

    async def draw(self, after: int = 0) -> int:
        """Return an incarnation above ``after`` and all earlier incarnations. It is saved before any peer sees it."""
        async with self.changing:
            if (store := self._store) is None:
                return new_incarnation(after)
            wall_ms, chance = int(wall_time() * 1000), int.from_bytes(entropy(4), "big")
            return await in_thread_or_here(lambda: store.begin(wall_ms, chance, after))

    async def save(self, ring_id: str, incarnation: int, full: Full) -> None:
        """Save the ring's state. A failure is logged, and the next change tries again."""
        async with self.changing:
            if (store := self._store) is not None:
                try:
                    state = pack(FullState(full))
                    await in_thread_or_here(lambda: store.save(ring_id, incarnation, state))
                except ClusterError as error:
                    logger.error("the state of the ring was not saved to %s: %s", store.directory, error)

    async def clear(self) -> None:
        """Delete the ring's state: this node has left."""
        async with self.changing:
            if (store := self._store) is not None:
                try:
                    if self._ring_id:
                        weight = self.weights.get(self._ring_id, 1)
                        await in_thread_or_here(lambda: store.note_left(self._ring_id, weight))
                    await in_thread_or_here(store.clear)
                except StateError as error:
                    logger.error("the state of the ring was not deleted from %s: %s", store.directory, error)

    async def aclose(self) -> None:
        """Release the directory for other processes. May be called twice."""
        async with self.changing:
            if self.shared is not None:
                self.shared.withdraw()
            if (store := self._store) is not None:
                await in_thread_or_here(store.close)

    @property
    def keeps(self) -> bool:
        """Whether this node holds a directory."""
        return self._store is not None

    # -- for the workers of a group

    @uninterrupted  # a thread takes the lock, and cannot be cancelled
    async def take_over(self) -> None:
        """Take the directory if no other worker holds it. Raises `StateError` and `NoThread`."""
        assert self.shared is not None
        async with self.changing:
            self._store = await in_thread(self.shared.take_over)
            if self._store is not None:
                await asyncio.gather(*(user.take_over() for user in self.users))

    @uninterrupted
    async def let_go(self) -> None:
        """Release the directory if another worker is waiting for it. Raises `StateError`."""
        assert self.shared is not None
        async with self.changing:
            if self._store is not None and self.shared.others_stay():
                await asyncio.gather(*(user.let_go() for user in self.users))
                store, self._store = self._store, None
                await in_thread_or_here(store.close)

    def leave(self) -> bool:
        """Tell the other workers that this worker leaves. Return whether any of them stays to keep the directory."""
        self.is_leaving = True
        return self.shared is not None and self.shared.others_stay()

    # -- for services that keep a file here

    async def try_again(self, user: DirectoryUser) -> None:
        """Wait briefly, then ask ``user`` to open its file again, after an earlier attempt has failed.

        Nothing happens if the directory has passed to another worker by then.
        """
        store = self._store
        await asyncio.sleep(_RETRY)
        await self._reopen(user, store)

    @uninterrupted  # a thread opens and locks the file, and cannot be cancelled
    async def _reopen(self, user: DirectoryUser, store: StateFile | None) -> None:
        async with self.changing:
            if store is not None and self._store is store:
                await user.take_over()

    def note_stores(self, stores: Sequence[str]) -> None:
        """Record the identities of the store."""
        if stores != self.stores:
            self.stores = stores
            self.on_stores(stores)

    @property
    def path(self) -> Path | None:
        """The path of the state directory, or None without one.

        The SQLite files in the directory may be opened only while `keeps` is true.
        """
        if self.shared is not None:
            return self.shared.path
        return self._store.directory if self._store is not None else None

    @property
    def replica_name(self) -> str:
        """The node name in the id of a shared directory's replica, which may be another worker's. Empty if unshared."""
        if self.shared is None:
            return ""
        return self.shared.note.replica.partition("/")[0] or self.shared.note.name

    async def is_latest(self, file: str, opened: int) -> bool:
        """Return whether ``file`` is current, and not an older copy of the file (`StateFile.is_latest`).

        The check uses ``opened``, the count of how often the file has been opened.
        """
        store = self._store
        return store is None or await in_thread_or_here(lambda: store.is_latest(file, opened))
