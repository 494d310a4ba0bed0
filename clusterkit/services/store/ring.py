"""The backend that keeps stores in the ring.

A node starts to take part when its program uses a store or when another member uses one. If its state directory has
replicas, it takes part from the start.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Mapping, Sequence
from contextlib import suppress
from functools import partial
from itertools import count
from threading import get_ident
from typing import Any, TypeAlias

from clusterkit.base.warning_limit import WarningLimit
from clusterkit.core.actors.close_plan import Stage
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.process import Process
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.core.kernel.events import StoreConflict
from clusterkit.errors import ClusterError, NoQuorum, StoreError, UsageError
from clusterkit.runtime import Tasks, clock, entropy, environment, in_thread_or_here, now, uninterrupted, waking_clock
from clusterkit.services.store.limits import MAX_VALUE, unpack
from clusterkit.services.store.named_storage import MEMORY, storage_of
from clusterkit.services.store.protocol.catalog import losses_of
from clusterkit.services.store.protocol.entries import StoreEntry
from clusterkit.services.store.protocol.events import Conflicted, ViewChanged
from clusterkit.services.store.protocol.fencing import MARK, NamedToken, count_keys
from clusterkit.services.store.protocol.messages import Peek
from clusterkit.services.store.protocol.operations import MOVED, SILENT, KeyOperation, Outcome, outcome_of
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import has_quorum, voters_of
from clusterkit.services.store.protocol.records import unpack_entry
from clusterkit.services.store.replication.arrivals import QUIET
from clusterkit.services.store.replication.journal import Disk
from clusterkit.services.store.replication.presence import META_KEY
from clusterkit.services.store.replication.readers import Readers
from clusterkit.services.store.replication.recovery import RecoveryPlan
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile
from clusterkit.services.store.replication.server import SERVER, StoreServer
from clusterkit.services.store.replication.service import RingService
from clusterkit.services.store.replication.views import VIEWS, Views
from clusterkit.services.store.routing.pages import Page, Scope
from clusterkit.services.store.routing.pending import OnOutcome, OutcomeWaiter, PendingOperation, report_to
from clusterkit.services.store.routing.places import key_places
from clusterkit.services.store.routing.status import Holding, StoreStatus, is_under_replicated
from clusterkit.services.store.routing.watch import UpdateSource

OpenDisk: TypeAlias = Callable[[], Awaitable[Disk | StoreError | None]]
logger = logging.getLogger("clusterkit.store")

_POLL = 0.01  # seconds
_UNFORMED_POLL = 0.1  # seconds
_PEEK_TIMEOUT = 1.0  # seconds
OVERHEAD = 4_096  # bytes of a message besides one value


class RingBackend:
    """Implements `services.store.backend.Backend`. ``merges`` names the stores whose readers merge siblings."""

    service: RingService
    """This node's part of the store. It is set once the replicas are open, as are ``_readers`` and ``_views``."""
    _readers: Readers
    _views: Views

    def __init__(self, node: Host, merges: Container[str]) -> None:
        self._node = node
        self._kernel = node.kernel
        self.max_value = min(MAX_VALUE, self._kernel.config.message_limit - OVERHEAD)
        self.operations: Counter[tuple[str, int]] = Counter()

        self._directory = node.ring.state_directory
        self._server: Process | None = None
        self._tasks = Tasks(f"stores/{self._kernel.id.name}")
        self._retries = Tasks(f"stores/{self._kernel.id.name}", self._tasks, logged=False)
        self._merges = merges
        self._disk_warnings = WarningLimit(interval=60.0)
        self._now, self._waking = clock(), waking_clock()

        # How far the node has come: `_has_service` is set once it has opened its replicas.
        self._has_service = self._is_closing = self._is_closed = False
        self._is_open = False  # whether operations may proceed without further checks
        self._prefix = b""  # of this node's write ids; chosen at the first write
        self._numbers = count(1)

        # Another member's use of a store makes this node take part. With replicas on disk, it does so from the start.
        node.ring.own_metadata.follow(self._member_changed)
        node.ring.trust_storage(self._reaches_store)
        node.close_plan.add(Stage.AFTER_PROGRAM, self.aclose)  # again, for a store that a draining actor has created
        if has_file(self._directory):
            self._begin(partial(open_disk, self._directory, self._kernel.id.name))
        if self._kernel.config.expected_machines is not None:
            self._tasks.spawn(self._create_store(), "creation")

    # -- readiness

    @property
    def obstacle(self) -> str:
        """Why operations would fail now. Empty if they are expected to work."""
        if self._has_service and (refusal := self.service.member.refusal):
            return refusal
        return (problem := self._problem()) and f"node {self._kernel.id.name} {problem}"

    @property
    def is_cut_off(self) -> bool:
        """Whether this member cannot reach a majority of its ring, and also has an `obstacle`.

        The member's clients should then try another member.
        """
        return not self._node.ring.quorum() and bool(self.obstacle)

    def _problem(self) -> str:
        ring = self._node.ring
        if self._server is not None and not self._has_service:
            return "is opening its store"
        if not self._has_service or not self.service.locator.knows_store:
            unformed = self.service.locator.unformed if self._has_service else ring.unformed
            return unformed or ("" if ring.quorum() else "cannot create the store while half of its ring is down")
        if (failure := self._fatal_disk_failure()) is not None:
            return f"cannot use its state directory: {failure}"

        # The store's protocol follows verdicts, which a node that is cut off reaches only after minutes.
        view, sets = self.service.member.view, self.service.locator.config(CATALOG)
        reachable = view.reachable(voters_of(sets))
        unheard = [voter for voter in reachable if view.member_of(voter) in ring._unheard]  # noqa: SLF001 - not public
        if has_quorum(sets, set(reachable).difference(unheard)):
            return ""

        names = dict.fromkeys([*self.service.locator.waiting_for(CATALOG), *map(view.member_of, unheard)])
        silent = ", ".join(names) or "other members"
        remedy = self.service.locator.remedy(CATALOG)
        return f"cannot reach a majority of the store's replicas, and is waiting for {silent}{remedy}"

    def _reaches_store(self) -> bool:
        return self._has_service and self.service.member.view.reaches_quorum(self.service.locator.config(CATALOG))

    async def _create_store(self) -> None:
        """Create the store as soon as the expected machines have met, so that its first use does not need them all."""
        ring = self._node.ring
        while not (self._is_closing or (self._has_service and self.service.locator.knows_store)):
            if ring.id and not (ring.exclusion or ring.unformed):
                with suppress(ClusterError):
                    await self._ready()
                    await self.service.locator.partitions()
            await asyncio.sleep(_UNFORMED_POLL)

    # -- taking part

    @property
    def is_used(self) -> bool:
        """Whether this node has started its store server. All members do so as soon as any member uses a store."""
        return self._server is not None

    @property
    def running_service(self) -> RingService | None:
        """`service`, or None until the replicas are open."""
        return self.service if self._has_service else None

    @property
    def is_open(self) -> bool:
        """Whether this node has used the store, and may continue to do so."""
        return self._is_open

    def _member_changed(self, name: str) -> None:
        if name == self._kernel.id.name:
            self._is_open = self._is_open and not self._node.ring.exclusion
        elif self._server is None and not self._is_closing:
            member = self._node.ring.member(name)
            if member is not None and META_KEY in member.meta:
                self._begin(self._try_disk)

    def _view_changed(self, _: ViewChanged) -> None:
        self._is_open = self._is_open and not self.service.member.refusal

    def _begin(self, open_disk: OpenDisk) -> Process:
        """Start this node's `StoreServer` actor, unless the actor is already running, and return its process.

        The actor first opens the disk with ``open_disk``.
        """
        if self._server is None:
            self._server = self._node.spawn(StoreServer(partial(self._open, open_disk)), SERVER)
        return self._server

    async def _open(self, open_disk: OpenDisk) -> RingService:
        async with self._directory.changing:
            self.service = service = RingService(self._node, await open_disk(), self._end)
            self._directory.users.append(self)
        service.may_lose_data = storage_of(self._node) == MEMORY
        service.member.on(Conflicted, self._conflicted)
        service.member.on(ViewChanged, self._view_changed)
        self._readers = Readers(self._node, service)
        self._views = Views(self._node, service.member, self._kernel.config.message_limit // 2)
        self._node.spawn(self._views, VIEWS)
        self._has_service = True
        return service

    async def _try_disk(self) -> Disk | StoreError | None:
        """Open the disk of a node that is already running. If that fails, the node continues without replicas.

        SQLite does not say whether the process has run out of file descriptors, so every failure that might pass leads
        to another attempt.
        """
        try:
            return await open_disk(self._directory, self._kernel.id.name)
        except ClusterError as error:
            failure = error if isinstance(error, StoreError) else StoreError(str(error))
        if failure.reason not in ("unusable", "in use"):
            logger.error("this node holds no replicas until it is restarted: %s", failure)
            return failure
        if self._disk_warnings.allows(now=now()):
            logger.error("this node holds no replicas until it can open their file, and keeps trying: %s", failure)
        self._tasks.spawn(self._directory.try_again(self), "disk")
        return failure

    async def take_over(self) -> None:
        """Continue with the replicas in the state directory, which this node could not open until now."""
        if self._is_closed:
            return
        disk, member = await self._try_disk(), self.service.member
        if isinstance(disk, StoreError) and member.failure is not None:
            member.failure = disk
        elif not self._is_closed:
            await member.switch(disk)
        elif disk is not None and not isinstance(disk, StoreError):
            await in_thread_or_here(disk.close)

    async def let_go(self) -> None:
        """Close the replicas in the state directory, and wait for the directory as the other workers do."""
        if not self._is_closed:
            await self.service.member.switch(None)

    async def _ready(self, timeout: float | None = None, *, even_if_refused: bool = False) -> None:
        """Start this node's store server if necessary, and wait until operations can be sent. Raises `NoQuorum`.

        Operations can be sent once this node is in its ring, is not refused, and knows of a store or may create one.
        """
        deadline = now() + (self._kernel.config.call_timeout if timeout is None else timeout)
        await self._take_part()
        ring, locator, arrivals = self._node.ring, self.service.locator, self.service.arrivals
        while reason := self._hindrance() or ("" if even_if_refused else self.service.member.refusal):
            if now() >= deadline or self._is_closed:
                raise NoQuorum(f"{reason}; nothing was read or written", silent=locator.waiting_for(CATALOG))
            await asyncio.sleep(_POLL if ring.exclusion else min(_UNFORMED_POLL, max(_POLL, deadline - now())))
        await arrivals.wait(QUIET)
        if arrivals.scale > 1 and not await arrivals.wait(deadline - now()):
            raise NoQuorum(
                f"node {self._kernel.id.name} is still connecting to the {len(self._node.ring)} members of its ring;"
                " nothing was read or written"
            )
        self._is_open = locator.knows_store and not (self._is_closed or ring.exclusion or self.service.member.refusal)

    def _hindrance(self) -> str:
        exclusion = self._node.ring.exclusion
        reason = f"{exclusion}, and does not answer alone" if exclusion else self.service.locator.unformed
        return reason and f"node {self._kernel.id.name} {reason}"

    async def _take_part(self) -> None:
        if self._is_closed:
            raise UsageError(f"node {self._kernel.id.name} is closing or closed, so its stores cannot be used")
        self._kernel.check_loop()
        if not self._has_service:
            await asyncio.shield(self._begin(self._try_disk).started)

    async def wait_for_members(self) -> float:
        """Start this node's store server if necessary, and wait while other members keep arriving.

        Return the seconds to add to a default timeout, because the other members of a large ring may still be
        connecting. Only a node that is starting waits, or gets such extra time.
        """
        await self._take_part()
        while self._node.ring.awaits_callers and not self.service.locator.knows_store:  # noqa: ASYNC110
            await asyncio.sleep(_POLL)
        if not self._node.ring.exclusion:
            await self.service.arrivals.wait(None)
        return self.service.arrivals.extra_time

    def _conflicted(self, conflict: Conflicted) -> None:
        """Report that a key has several values, unless its readers merge them."""
        store, _, key = conflict.key.partition("\0")
        if store not in self._merges and self._kernel.events.wants(StoreConflict):
            self._kernel.events.notify(StoreConflict(store, key, _values_of(conflict.entry)))

    # -- one key

    def new_request(self) -> bytes:
        """Return an id for a write."""
        if not self._prefix:
            self._prefix = entropy(6)
        return self._prefix + next(self._numbers).to_bytes(6)

    async def do(self, operation: KeyOperation, timeout: float | None = None) -> Outcome:
        """Run an operation on the leader of its partition.

        Raises `NoQuorum`, or `StoreError` if the only replicas are on this node's failed disk.
        """
        began = self._waking()
        deadline = self._now() + (self._kernel.config.call_timeout if timeout is None else timeout)
        if (
            not self._is_open
            or get_ident() != self._kernel.home.thread
            or asyncio.current_task(self._kernel.loop) is None
        ):
            await self._ready(timeout)
        if not self.service.router.send(operation, deadline, sent := OutcomeWaiter(self._kernel.loop)):
            extra_time = self.service.arrivals.extra_time if timeout is None else 0.0
            return await self._try_again(operation, deadline + extra_time, None, None)
        await sent
        if (outcome := sent.outcome).code >= MOVED:
            return await self._try_again(operation, deadline, outcome, began)
        self.operations[operation.kind, outcome.code] += 1
        return outcome

    async def _try_again(
        self, operation: KeyOperation, deadline: float, outcome: Outcome | None, sent_at: float | None
    ) -> Outcome:
        self._check_disk(operation, is_sent=outcome is not None)
        try:
            outcome = await self.service.router.try_again(operation, deadline, outcome, sent_at)
        except NoQuorum as error:
            self.operations[operation.kind, SILENT] += 1
            self._check_disk(operation, is_sent=error.executed == "maybe")
            raise
        self.operations[operation.kind, outcome.code] += 1
        return outcome

    def _check_disk(self, operation: KeyOperation, *, is_sent: bool) -> None:
        """Raise the error of this node's disk, if no other member has replicas either."""
        failure = self._fatal_disk_failure()
        if operation.kind != "get" and self.service.member.refuses_writes:
            failure = StoreError(
                f"the state directory {self._directory.path} was removed, so a write would not last. Run"
                " `clusterkit store export FILE` before you stop this node, and import that file after its restart"
            )
        if failure is not None:
            raise StoreError(str(failure), reason=failure.reason, executed="maybe" if is_sent else "no")

    def _fatal_disk_failure(self) -> StoreError | None:
        member = self.service.member
        if member.failure is None or any(map(member.view.is_candidate, member.view.peers)):
            return None
        return member.failure

    def submit(self, operation: KeyOperation, timeout: float, callback: OnOutcome) -> None:
        """Start `do` on the node's loop. ``callback`` later gets the outcome or the error, and must not raise."""
        pending = PendingOperation(operation, self._now() + timeout, callback, self._tried, self._waking())
        if not (self._is_open and self.service.router.send(operation, pending.deadline, pending)):
            report_to(callback, self._retries.spawn(self.do(operation, timeout), "operation"))

    def _tried(self, pending: PendingOperation, outcome: Outcome) -> None:
        if outcome.code < MOVED:
            self.operations[pending.operation.kind, outcome.code] += 1
            pending.callback(outcome)
        else:
            again = self._try_again(pending.operation, pending.deadline, outcome, pending.sent_at)
            report_to(pending.callback, self._retries.spawn(again, "operation"))

    def own_entries(self, part: int) -> Mapping[str, StoreEntry] | None:
        """Return the entries of this node's own replica, if it is good for stale reads."""
        replica = self.service.member.machine.readable(part) if self._is_open else None
        return None if replica is None else replica.entries

    async def stale(self, part: int, key: str) -> Outcome:
        """Read a key from any one replica. If no replica can answer, fall back to a quorum read."""
        if not self._is_open:
            await self._ready()
        member = self.service.member
        if (replica := member.machine.readable(part)) is not None:
            return outcome_of(replica.entries.get(key), 0.0)
        for voter in member.view.reachable(voters_of(self.service.locator.config(part))):
            with suppress(ClusterError):
                if found := await member.ask(voter, Peek(part, key), _PEEK_TIMEOUT):
                    return outcome_of(unpack_entry(found[0], 0.0) if found[0] else None, 0.0)
        return await self.do(KeyOperation("get", part, key))

    # -- many keys

    async def page(self, scope: Scope, after: str, timeout: float | None = None, parts: Sequence[int] = ()) -> Page:
        """Return the first keys after ``after``, from all partitions or only from ``parts``."""
        await self._ready(timeout)
        return await self._readers.page(scope, after, timeout, parts)

    async def fences(self, copies: int, after: str, timeout: float | None = None) -> list[NamedToken]:
        """Return the first fences after ``after``, from the marks of all partitions.

        `clusterkit.services.store.protocol.fencing` explains marks.
        """
        tokens: dict[str, int] = {}
        last = MARK + after
        while last and not tokens:
            page = await self.page(Scope(copies, MARK), last, timeout)
            found = [(update.key, update.packed) for update in page.updates]
            if last := page.last:
                # The page may end among the marks of one lock. The partition of its name has seen all of its tokens.
                store, _, lock = last.removeprefix(MARK).partition("\0")
                outcome = await self.do(KeyOperation("get", key_places(store, copies)(lock)[1], last), timeout)
                found.append((last, outcome.packed))
            for mark, packed in found:
                if packed is not None:
                    tokens[mark] = max(tokens.get(mark, 0), int(packed))
        return [(mark.removeprefix(MARK), token) for mark, token in tokens.items()]

    async def watch(self, scope: Scope) -> UpdateSource:
        """Begin to watch the keys of a scope."""
        await (self._take_part() if self._is_open else self._ready())
        return await self._readers.watch(scope)

    async def copies_in_use(self) -> list[int]:
        """Return the values of ``copies`` under which keys may be stored."""
        await self._ready()
        return await self._readers.copies_in_use()

    async def confirmed_copies(self, timeout: float | None = None) -> list[int]:
        """Return `copies_in_use` as a quorum confirms it. Raises `NoQuorum`."""
        await self._ready(timeout)
        return await self._readers.confirmed_copies(timeout)

    # -- for operators

    async def status(self, scope: Scope) -> StoreStatus:
        """Return how well the keys of a scope are replicated."""
        await self._take_part()
        return await self._readers.status(scope)

    def has_left(self, names: Sequence[str]) -> bool:
        """Return whether these members are missing only because this node has dropped out of their ring."""
        return self._node.ring.departure.has_left(names)

    def failed_holders(self, names: Sequence[str]) -> list[str]:
        """Return the running members whose failed disks have the replicas with these names. Call it after `status`."""
        return self.service.member.view.failed_holders(names)

    def failures_to_survive(self) -> int:
        """Return the `StoreStatus.may_fail` that `Config.copies` asks for. Call it after `status`."""
        return self.service.member.view.failures_to_survive(has_named_zones=bool(self._kernel.config.zone))

    def holding(self) -> Holding | None:
        """Count this node's replicas and keys, or return None if its store server is not running. O(partitions)."""
        if not self._has_service:
            return None
        member = self.service.member
        copies = member.machine.context.copies
        held = [r for part, r in member.replicas.items() if part != CATALOG and member.me in voters_of(r.sets)]
        led = [leader for leader in member.leaders.values() if leader.part != CATALOG]
        return Holding(
            keys=sum(map(count_keys, held)),
            keys_led=sum(count_keys(leader.replica) for leader in led),
            partitions=len(held),
            partitions_led=len(led),
            under_replicated=sum(
                is_under_replicated(member.view, copies(one.part), one.replica.sets, one.acknowledged) for one in led
            ),
            forced=self.service.bookkeeper.losses,
        )

    async def create(self, timeout: float) -> bool:
        """Create the store, even if the seeds are silent. Return False if it exists already. Raises `NoQuorum`."""
        ring, deadline = self._node.ring, now() + timeout
        if not (ring.id or ring.exclusion or ring.unformed):
            raise UsageError(f"node {self._kernel.id.name} is not in a ring: let it join one first")
        await self._take_part()
        if self.service.locator.knows_store:
            return False
        with ring.first_start():
            while True:
                await self._ready(max(0.0, deadline - now()))
                try:
                    await self.service.locator.partitions()
                    return True
                except ClusterError:
                    if now() + _UNFORMED_POLL >= deadline:
                        raise
                await asyncio.sleep(_UNFORMED_POLL)

    async def recovery_plan(self) -> RecoveryPlan:
        """Return the replicas that `recover` would give up."""
        await self._ready(even_if_refused=True)
        return await self.service.recovery.plan()

    async def recover(self, plan: RecoveryPlan, timeout: float) -> None:
        """Give up the replicas of a plan."""
        await self._ready(even_if_refused=True)
        await self.service.recovery.recover(plan, timeout)

    async def acknowledge_losses(self) -> None:
        """Remove the recorded losses from the status."""
        await self._ready(even_if_refused=True)
        unrecorded = self.service.bookkeeper.unrecorded
        keys = [*losses_of(self.service.member.catalog), *unrecorded]
        unrecorded.clear()
        for key in keys:
            await self.service.router.try_again(
                KeyOperation("delete", CATALOG, key), now() + self._readers.timeout, None
            )

    # -- closing

    async def aclose(self) -> None:
        """Stop listings and watches. Single operations continue, because actors may save their state when they stop."""
        may_create = not self._is_closing and len(self._node.ring) <= 1  # others would count on its replicas
        self._is_closing = True
        if self._has_service:
            self._views.close()
            await self._readers.aclose()
        elif not may_create:
            await self._end()

    async def _end(self) -> None:
        """Accept no more operations. All of the program's actors have stopped by now."""
        self._is_closed = True
        self._is_open = False
        if self._has_service:
            self.service.router.close()
        await self._retries.aclose()
        await self._tasks.aclose()


def _values_of(entry: StoreEntry) -> tuple[Any, ...]:
    try:
        return tuple(unpack(version.packed) for version in (entry, *entry.siblings))
    except UsageError:
        return ()


def has_file(directory: StateDirectory) -> bool:
    """Return whether there are replicas from an earlier run."""
    path = directory.path
    return path is not None and any((path / name).exists() for name in (FILE, f"{FILE}-wal"))


@uninterrupted  # a thread opens and locks the file, and a thread cannot be cancelled
async def open_disk(directory: StateDirectory, name: str) -> Disk | None:
    """Open the file of a state directory, or create it; return None unless the node holds a directory.

    If the file has no replica id yet, it gets an id with ``name``, which is the node's name. In a group, the name of
    the shared directory is used instead. Raises `StoreError` and `StateError`.
    """
    if (path := directory.path) is None or not directory.keeps:
        return None

    if directory.shared is not None:
        name = directory.shared.note.name  # a file of format 1 stores no name, and the others know it under this one
    new_id = f"d{entropy(4).hex()}"
    file = await in_thread_or_here(partial(ReplicaFile.open, path, name, new_id, environment().wall_time))

    # The state file records how often the file was opened, which exposes an older copy of it.
    try:
        if await directory.is_latest(f"{FILE} {file.id}", file.opened):
            if directory.shared is not None:
                await in_thread_or_here(partial(directory.shared.note_replica, file.replica))
            return file
        await in_thread_or_here(file.discount_opening)
        raise StoreError(
            f"{path / FILE} is an older copy of the file that this node last used, so it lacks promises and writes that"
            f" other members rely on. Move it away, with {FILE}-wal if that exists, and start the node again."
            " It then fetches its replicas from the other members",
            reason="damaged",
        )
    except BaseException:
        await in_thread_or_here(file.close)
        raise
