"""``node.store("carts")``: the stores of a node, by name."""

import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import AsyncExitStack, aclosing
from typing import Any, cast, overload

from clusterkit.base.checks import Duration, check_count, check_type, to_seconds
from clusterkit.base.text import one_line
from clusterkit.core.actors.close_plan import Stage
from clusterkit.core.actors.running.host import Host
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.values.payload import decode_plain
from clusterkit.core.values.typed import TypeOf, V
from clusterkit.runtime import Tasks
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.backup.archive import Block, File
from clusterkit.services.store.backup.source import BackupHost, ExportSource, Resolve, list_stores
from clusterkit.services.store.backup.target import NodeTarget
from clusterkit.services.store.backup.transfer import BackupReport, Progress, export_archive, import_archive
from clusterkit.services.store.copies_check import CopiesCheck
from clusterkit.services.store.disposable.places import Places
from clusterkit.services.store.disposable.store import DisposableStore
from clusterkit.services.store.disposable.table import Table
from clusterkit.services.store.limits import pack, unpack
from clusterkit.services.store.names import check_store, check_store_type
from clusterkit.services.store.partitions import Partitions
from clusterkit.services.store.protocol.merging import Merge, check_merge
from clusterkit.services.store.protocol.placement import PARTITIONS, USUAL_COPIES
from clusterkit.services.store.replication.recovery import RecoveryPlan
from clusterkit.services.store.ring import RingBackend
from clusterkit.services.store.routing.pages import ALL
from clusterkit.services.store.routing.status import Holding, StoreStatus
from clusterkit.services.store.sql.backend import DatabaseBackend, SqlBackend
from clusterkit.services.store.sql.database import database_of
from clusterkit.services.store.store import Store, TypedStore, item_of
from clusterkit.services.store.updates import Updates

logger = logging.getLogger("clusterkit.store")


class StoreFactory(ABC):
    """Creates the `Store` objects of a node or a client, on one backend."""

    def __init__(self, kernel: Kernel, backend: Backend, merges: dict[str, Resolve], *, has_database: bool) -> None:
        self.backend = backend
        """Where the values are kept. Not part of the public interface."""
        self._kernel = kernel
        self._merges = merges
        self._has_database = has_database
        self._copies: dict[str, int] = {}  # for the stores that do not use the default number
        self._updates = Updates(kernel)
        self._checks: dict[tuple[str, int], CopiesCheck] = {}
        self._places = Places(backend.database if isinstance(backend, DatabaseBackend) else None, self)
        self._disposables: dict[tuple[str, int], DisposableStore] = {}  # by name and size
        self._tasks = Tasks(f"stores/{kernel.id.name}")
        self._is_closing = False

    @overload
    def __call__(self, name: str, *, copies: int = ..., merge: Merge | None = None, type: None = None) -> Store: ...
    @overload
    def __call__(self, name: str, *, copies: int = ..., type: TypeOf[V]) -> TypedStore[V]: ...
    def __call__(self, name: str, *, copies: int = USUAL_COPIES, merge: Merge | None = None, type: Any = None) -> Store:  # noqa: A002
        """Return a store by name. All members that use the same name share it.

        Each key has ``copies`` replicas on different members, or fewer in a smaller ring. All members must pass the
        same number: operations raise `ConfigError` if the store has its data under another number. ``merge`` decides
        what a reader gets when a key has conflicting values; see `Store`. Raises `ConfigError` for an invalid name.
        With a ``type``, it returns a `TypedStore`. A typed store can have neither ``merge`` nor a pydantic secret.
        """
        check_store(name, copies)
        kind = check_store_type(type, merge)
        if (merge := check_merge(merge)) is not None:
            self._merges[name] = lambda _key, outcome: pack(item_of(outcome, unpack, merge).value, self.max_value)
        if copies != self._copies.get(name, USUAL_COPIES):
            self._copies[name] = copies
        check = self._check_of(name, copies)
        make = Store if type is None else TypedStore
        return make(self.backend, name, copies, merge, kind, updates=self._updates, check=check, receiver=self._kernel)

    def find(self, name: str, copies: int | None, timeout: float) -> Store:
        """Return a store for an external caller, which reads values of unknown classes as plain data.

        ``copies`` defaults to the number that this node's program uses, or to the usual number. Raises `ConfigError`.
        """
        if copies is None and isinstance(name, str):
            copies = self._copies.get(name)
        copies = USUAL_COPIES if copies is None else copies
        check_store(name, copies)
        check = self._check_of(name, copies)
        return Store(
            self.backend,
            name,
            copies,
            updates=self._updates,
            check=check,
            unpack=lambda packed, *_: decode_plain(packed),
            timeout=timeout,
        )

    def _check_of(self, name: str, copies: int) -> CopiesCheck:
        if (check := self._checks.get((name, copies))) is None:
            check = self._checks[name, copies] = CopiesCheck(self._kernel, self.backend, self._tasks, name, copies)
            if self._is_closing or self._has_database:  # a database ignores `copies`
                check.stop()
        return check

    def _disposable(self, name: str, size: int) -> DisposableStore:
        """Return a store of at most ``size`` bytes whose data may be lost. Raises `ConfigError`."""
        if (store := self._disposables.get((name, size))) is None:
            check_store(name, 1)
            table, timeout = self._new_table(name, check_count("max_size", size)), self._kernel.config.call_timeout
            store = self._disposables[name, size] = DisposableStore(table, name, size, self.max_value, timeout)
        return store

    def _new_table(self, name: str, size: int) -> Table:
        return self._places.open(name, size)

    @property
    def max_value(self) -> int:
        """The size limit of a packed value, in bytes."""
        return self.backend.max_value

    @property
    def is_used(self) -> bool:
        """Whether this node serves its ring's stores. All members start to do so as soon as any member uses a store."""
        return self.backend.is_used

    async def export(self, file: File, *, progress: Progress | None = None, allow_empty: bool = False) -> BackupReport:
        """Write a backup of all stores, actors by key, fences and `Node.once` records while the cluster is running.

        ``file`` is a path or a binary file. A path is replaced only once the archive is complete. ``progress`` is
        called with the number of keys so far and the expected total. The archive contains every write that returned
        before the call, unless a later write replaced it. Raises `ArchiveError`, and `NoQuorum` if any key cannot be
        read. An archive that has data is replaced by one without keys only with ``allow_empty``.
        """
        self._kernel.check_loop()
        check_type("progress", progress, Callable | None, "a function of two numbers")
        async with aclosing(self._blocks()) as blocks:
            return _logged(await export_archive(file, blocks, progress, allow_empty=allow_empty))

    @abstractmethod
    def _blocks(self) -> AsyncGenerator[Block]:
        """Read everything for `export`."""

    async def aclose(self) -> None:
        """Stop listings and watches. Single operations continue, because actors may save their state when they stop."""
        async with AsyncExitStack() as steps:  # in the reverse order
            steps.push_async_callback(self._close_stores)
            for store in self._disposables.values():
                steps.push_async_callback(store.table.aclose)

    async def _close_stores(self) -> None:
        self._is_closing = True
        for check in self._checks.values():
            check.stop()
        self._updates.cancel_abandoned()
        await self._tasks.aclose()
        await self.backend.aclose()


class Stores(StoreFactory):
    """The stores of a node. Call this object with a name to get a `Store`.

    All members hold replicas as soon as one of them uses a store. A node with a ``database`` keeps its stores there
    instead, and ignores ``copies``; see docs/operations/storage.md.

    A node with a state directory keeps its replicas there, in ``store.sqlite``, and other nodes keep them in memory. If
    that file cannot be used at the start, `Node.open` raises `StoreError`. If it fails later, the node logs an error
    and holds no replicas until it is restarted, while its program continues to use the replicas on other members.
    """

    def __init__(self, node: Host) -> None:
        self._ring = node.ring
        merges: dict[str, Resolve] = {}
        database = database_of(node)
        backend: Backend = RingBackend(node, merges) if database is None else SqlBackend(node, database)
        super().__init__(node.kernel, backend, merges, has_database=database is not None)
        if database is not None:
            node.ring.trust_storage(lambda: True)
        self.backup_source = ExportSource(cast("BackupHost", node), backend, merges)
        self.backup_target = NodeTarget(cast("BackupHost", node), backend)
        node.close_plan.add(Stage.BEFORE_ACTORS, self.aclose)

    def partitions(self, name: str, copies: int) -> Partitions:
        """Return a store for code that runs next to its data. Not part of the public interface."""
        self(name, copies=copies)  # so that commands find it without being told its ``copies``
        return Partitions(self._kernel.id.name, self.backend, name, copies, self._check_of(name, copies))

    def merge_with(self, name: str, resolve: Resolve) -> None:
        """Declare that the readers of `partitions` merge siblings. Not part of the public interface."""
        self._merges[name] = resolve

    @property
    def operations(self) -> Counter[tuple[str, int]]:
        """This node's single-key reads and writes, counted by kind and outcome. Stale reads are not counted."""
        return self.backend.operations

    @property
    def may_have_data(self) -> bool:
        """Whether a read could find anything: the stores are in use, or this node is cut off and cannot know."""
        return self.is_used or bool(self._ring.exclusion or self._ring.isolation) or self._ring.has_former_ring

    @property
    def obstacle(self) -> str:
        """Why operations on the ring's store would fail now. For `Node.ready`; not part of the public interface."""
        return self.backend.obstacle if isinstance(self.backend, RingBackend) else ""

    async def status(self) -> StoreStatus:
        """Return how well all stores are replicated, like `Store.status` but for every number of copies.

        If no member has used a store yet, any one member may be stopped. A node that has not found its cluster cannot
        know that, and reports all partitions as unavailable.
        """
        if not self.is_used:
            is_unknown = self.may_have_data
            return StoreStatus(0, 0, 0, 0, PARTITIONS if is_unknown else 0, can_stop=not is_unknown)
        return await self.backend.status(ALL)

    async def names(self, *, timeout: Duration | None = None) -> list[tuple[str, int]]:
        """Return the name and the number of copies of each store that has keys, in order. Raises `NoQuorum`."""
        return await list_stores(self.backend, None if timeout is None else to_seconds("timeout", timeout))

    def _blocks(self) -> AsyncGenerator[Block]:
        return self.backup_source.blocks()

    async def import_(
        self,
        file: File,
        *,
        keep_existing: bool = False,
        copies: Mapping[str, int] | None = None,
        progress: Progress | None = None,
    ) -> BackupReport:
        """Restore an archive written by `export`. Keys that are not in the archive are left alone.

        The archive's keys replace existing ones, unless ``keep_existing`` is set. ``copies`` maps store names to a new
        number of copies. A truncated or damaged archive raises `ArchiveError` before anything is written, and one with
        `Node.once` records raises `ConfigError` in a cluster without locks. After `NoQuorum` the import is incomplete,
        and can safely be repeated.
        """
        self._kernel.check_loop()
        target, copies = self.backup_target, copies or {}
        return _logged(await import_archive(file, target, progress, keep_existing=keep_existing, copies=copies))

    async def recovery_plan(self) -> RecoveryPlan:
        """Return the partitions that have no quorum, and the members that they are waiting for. Changes nothing."""
        ring = self._replicated()
        return RecoveryPlan() if ring is None else await ring.recovery_plan()

    async def recover(self, plan: RecoveryPlan, *, timeout: Duration = 60.0) -> None:
        """Give up on the members of a plan, and let its partitions continue from the best data on the other members.

        Acknowledged writes may be lost, and `StoreDataLoss` is reported. If a member returns after all, its data is
        merged. Raises `NoQuorum` if partitions still have no leader after ``timeout`` seconds.
        """
        if plan and (ring := self._replicated()) is not None:
            await ring.recover(plan, to_seconds("timeout", timeout))

    async def acknowledge_losses(self) -> None:
        """Clear `StoreStatus.losses`, so that ``clusterkit status`` no longer fails because of them."""
        if (ring := self._replicated()) is not None:
            await ring.acknowledge_losses()

    def _replicated(self) -> RingBackend | None:
        """Return the back end if there are replicas, which a database does not have."""
        return self.backend if isinstance(self.backend, RingBackend) and self.is_used else None

    def holding(self) -> Holding | None:
        """Count the replicas and keys on this node, or return None if it runs no replicated store. O(partitions)."""
        return None if (ring := self._replicated()) is None else ring.holding()


def _logged(report: BackupReport) -> BackupReport:
    for warning in report.warnings:
        logger.warning("backup: %s", one_line(warning))
    return report
