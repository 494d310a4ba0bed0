"""The state directory of a node: its incarnations and the last state of its ring survive restarts."""

import logging
from pathlib import Path

from clusterkit.errors import ClusterError, ProtocolError, StateError, WrongRing
from clusterkit.gossip.messages import FullState, pack, unpack
from clusterkit.gossip.replication.frames import Full
from clusterkit.kernel.kernel import new_incarnation
from clusterkit.runtime import entropy, in_thread, wall_time
from clusterkit.storage.state_file import StateFile

logger = logging.getLogger("clusterkit.ring")


class StateDirectory:
    """The state directory of one node. Without one, every method does nothing."""

    def __init__(self, store: StateFile | None) -> None:
        self._store = store

    def check(self, ring_id: str) -> None:
        """Raise `WrongRing` if the directory belongs to another ring."""
        saved = self._store.saved if self._store is not None else None
        if saved is not None and saved.ring_id != ring_id:
            raise WrongRing(
                f"the state directory belongs to ring {saved.ring_id!r}, not {ring_id!r}: use another directory"
            )

    def load(self) -> Full | None:
        """Return the ring's state as an earlier run saved it; raises `StateError` if it cannot be read."""
        if self._store is None or self._store.saved is None:
            return None
        try:
            message = unpack(self._store.saved.state)
        except ProtocolError as error:
            raise StateError(f"the ring in {self._store.directory} cannot be read: {error}") from None
        if not isinstance(message, FullState):
            raise StateError(f"the state in {self._store.directory} is not that of a ring")
        return message.full

    async def draw(self, after: int = 0) -> int:
        """Return a new incarnation, above ``after`` and all earlier ones; it is saved before anybody learns of it."""
        if (store := self._store) is None:
            return new_incarnation(after)
        wall_ms, chance = int(wall_time() * 1000), int.from_bytes(entropy(4), "big")
        return await in_thread(lambda: store.begin(wall_ms, chance, after))

    async def save(self, ring_id: str, boot: int, full: Full) -> None:
        """Save the ring's state. A failure is logged, and the next change tries again."""
        if (store := self._store) is not None:
            try:
                state = pack(FullState(full))
                await in_thread(lambda: store.save(ring_id, boot, state))
            except ClusterError as error:
                logger.error("the state of the ring was not saved to %s: %s", store.directory, error)

    async def clear(self) -> None:
        """Delete the ring's state: this node has left."""
        if (store := self._store) is not None:
            try:
                await in_thread(store.clear)
            except StateError as error:
                logger.error("the state of the ring was not deleted from %s: %s", store.directory, error)

    async def aclose(self) -> None:
        """Release the directory for other processes."""
        if (store := self._store) is not None:
            await in_thread(store.close)

    @property
    def keeps(self) -> bool:
        """Whether there is a directory."""
        return self._store is not None

    # -- for others who keep a file here

    @property
    def path(self) -> Path | None:
        """Where the directory is, if there is one."""
        return self._store.directory if self._store is not None else None

    async def is_latest(self, file: str, opened: int) -> bool:
        """Return whether another file is no older copy of itself, by how often it was opened; see `StateFile.is_latest`."""
        store = self._store
        return store is None or await in_thread(lambda: store.is_latest(file, opened))
