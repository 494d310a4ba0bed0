"""``node.store("carts")``: the stores of a node, by name."""

from collections import Counter

from clusterkit.actors.host import Host
from clusterkit.errors import ConfigError
from clusterkit.runtime import Tasks
from clusterkit.store.backend import Backend
from clusterkit.store.client.pages import ALL
from clusterkit.store.client.ring import RingBackend
from clusterkit.store.client.status import Holding, StoreStatus
from clusterkit.store.copies_check import CopiesCheck
from clusterkit.store.protocol.merging import Merge, check_merge
from clusterkit.store.replication.placement import MAX_COPIES, USUAL_COPIES
from clusterkit.store.store import Store
from clusterkit.store.updates import Updates
from clusterkit.wire.payload import decode_plain

MAX_NAME = 64  # bytes


class Stores:
    """The stores of a node: call it with a name to get a `Store`. All members hold replicas as soon as one uses a store.

    A node with a state directory keeps its replicas there, in ``store.sqlite``; otherwise they are in memory. If it starts with a
    file that cannot be used, `Node.open` raises `StoreError`. If the file fails later, the node logs an error and holds no
    replicas until it is restarted; its program continues to use the replicas of the other members.
    """

    def __init__(self, node: Host) -> None:
        self._merges: dict[str, Merge] = {}
        self._copies: dict[str, int] = {}  # of the stores that do not have the usual number
        self.backend: Backend = RingBackend(node, self._merges)
        """Where the values are kept. Not part of the public interface."""
        self._kernel = node.kernel
        self._updates = Updates(node.kernel, self.backend)
        self._checks: dict[tuple[str, int], CopiesCheck] = {}
        self._tasks = Tasks(f"stores/{node.kernel.id.name}")
        self._is_closing = False

    def __call__(self, name: str, *, copies: int = USUAL_COPIES, merge: Merge | None = None) -> Store:
        """Return a store by name; all members that use the same name share it.

        Each key has ``copies`` copies on as many members, fewer in a smaller ring. All members must give the same number:
        operations raise `ConfigError` if the store has its data under another one.
        ``merge`` says what a reader gets when a key has two values: see `Store`. Raises `ConfigError` for an invalid name.
        """
        _check(name, copies)
        if (merge := check_merge(merge)) is not None:
            self._merges[name] = merge
        if copies != self._copies.get(name, USUAL_COPIES):
            self._copies[name] = copies
        return Store(self.backend, name, copies, merge, updates=self._updates, check=self._check_of(name, copies))

    def find(self, name: str, copies: int | None, timeout: float) -> Store:
        """Return a store for somebody who asks from outside, with values of unknown classes as plain data.

        Without ``copies`` it has as many as in this node's program, or the usual number. Raises `ConfigError`.
        """
        if copies is None and isinstance(name, str):
            copies = self._copies.get(name)
        copies = USUAL_COPIES if copies is None else copies
        _check(name, copies)
        check = self._check_of(name, copies)
        return Store(
            self.backend,
            name,
            copies,
            updates=self._updates,
            check=check,
            unpack=lambda packed, _: decode_plain(packed),
            timeout=timeout,
        )

    def _check_of(self, name: str, copies: int) -> CopiesCheck:
        if (check := self._checks.get((name, copies))) is None:
            check = self._checks[name, copies] = CopiesCheck(self._kernel, self.backend, self._tasks, name, copies)
            if self._is_closing:
                check.stop()
        return check

    @property
    def max_value(self) -> int:
        """The size limit of a packed value, in bytes."""
        return self.backend.max_value

    @property
    def operations(self) -> Counter[tuple[str, int]]:
        """How many reads and writes of one key this node's program has made, by kind and outcome; without stale reads."""
        return self.backend.operations

    @property
    def is_used(self) -> bool:
        """Whether this node takes part in the stores of its ring: all members do as soon as one uses them."""
        return self.backend.is_used

    async def status(self) -> StoreStatus:
        """Return how well all stores are replicated: as `Store.status`, whatever their numbers of copies.

        Where no member has used a store yet, any one may be stopped.
        """
        if not self.is_used:
            return StoreStatus(0, 0, 0, 0, 0, can_stop=True)
        return await self.backend.status(ALL)

    def holding(self) -> Holding | None:
        """Count the replicas and keys on this node; None if it takes no part. O(partitions)."""
        return self.backend.holding()

    async def aclose(self) -> None:
        """End listings and watches. Single operations continue, since actors may save their state when they stop."""
        self._is_closing = True
        for check in self._checks.values():
            check.stop()
        await self._tasks.aclose()
        await self.backend.aclose()


def _check(name: str, copies: int) -> None:
    if not isinstance(name, str) or not name or "\0" in name or len(name.encode()) > MAX_NAME:
        raise ConfigError(f"invalid name of a store {name!r:.80}: it must have 1 to {MAX_NAME} bytes")
    if isinstance(copies, bool) or not isinstance(copies, int) or not 1 <= copies <= MAX_COPIES:
        raise ConfigError(f"copies is {copies!r:.80}: it must be a number from 1 to {MAX_COPIES}")
