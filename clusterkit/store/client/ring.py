"""The back end that keeps stores in the ring.

A node takes part when its program uses a store, when another member does, and from its start if its state directory has
replicas.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Sequence
from functools import partial
from itertools import count
from threading import get_ident
from typing import Any, TypeAlias

from clusterkit.actors.host import Host
from clusterkit.actors.process import Process
from clusterkit.errors import ClusterError, NoQuorum, StoreError, UsageError
from clusterkit.kernel.events import StoreConflict
from clusterkit.runtime import Tasks, clock, entropy, now, task_of
from clusterkit.store.client.batcher import Work
from clusterkit.store.client.fences import read_fences
from clusterkit.store.client.pages import Page, Scope
from clusterkit.store.client.pending import OnOutcome, PendingOperation, report_to
from clusterkit.store.client.readers import Readers
from clusterkit.store.client.router import StoreRouter
from clusterkit.store.client.status import Holding, StoreStatus
from clusterkit.store.client.watch import Source
from clusterkit.store.limits import MAX_VALUE, unpack
from clusterkit.store.protocol.entries import StoreEntry
from clusterkit.store.protocol.fencing import NamedToken
from clusterkit.store.protocol.operations import MOVED, SILENT, KeyOperation, Outcome, outcome_of
from clusterkit.store.protocol.records import pack_rows, unpack_rows
from clusterkit.store.protocol.replica import Replica
from clusterkit.store.replication.directory import has_file, open_disk
from clusterkit.store.replication.journal import Disk
from clusterkit.store.replication.member import StoreMember
from clusterkit.store.replication.placement import MAX_COPIES, META_KEY
from clusterkit.store.replication.server import SERVER, StoreServer
from clusterkit.store.replication.views import VIEWS, Views

OpenDisk: TypeAlias = Callable[[], Awaitable[Disk | StoreError | None]]
logger = logging.getLogger("clusterkit.store")

_GATHER = 1.0  # seconds to wait at first for members to take part
_POLL = 0.005
_CLAIM = 5.0  # seconds for an election
OVERHEAD = 4_096  # bytes of a message beside one value


class RingBackend:
    """The stores of a node: call it with a name to get a `Store`. All members hold copies as soon as one of them uses a store.

    A node with a state directory keeps its copies there, in ``store.sqlite``; else they are in memory. If it starts with a file
    that cannot be used, `Node.open` raises `StoreError`. If the file fails later, the node logs an error and holds no copies
    until it is started again; its program goes on with those of the other members.
    """

    def __init__(self, node: Host, merges: Container[str]) -> None:
        self._node = node
        self._kernel = node.kernel
        self.max_value = min(MAX_VALUE, self._kernel.config.message_limit - OVERHEAD)
        """Bytes of a packed value: it goes to the other members in one message."""
        self._directory = node.ring.state_directory
        self._server: Process | None = None
        self._tasks = Tasks(f"stores/{self._kernel.id.name}")
        self._retries = Tasks(f"stores/{self._kernel.id.name}", self._tasks, logged=False)
        self._member: StoreMember | None = None
        self._router: StoreRouter | None = None
        self._readers: Readers | None = None
        self._views: Views | None = None
        self._ready: asyncio.Task[None] | None = None
        self._merges = merges  # the stores whose readers merge siblings
        self.operations: Counter[tuple[str, int]] = Counter()
        """How many reads and writes of one key this node's program has made, by kind and outcome; without stale reads."""
        self._now = clock()
        self._is_open = False  # for operations: the disk is open, and the other members take part
        self._is_closing = False
        self._is_closed = False
        self._prefix = b""  # of the requests of this node, drawn for the first one
        self._numbers = count(1)
        node.ring.presence.follow(self._look)
        if has_file(self._directory):
            self._begin(partial(open_disk, self._directory, self._kernel.id.name))

    @property
    def is_used(self) -> bool:
        """Whether this node takes part in the stores of its ring: all members do as soon as one uses them."""
        return self._server is not None

    async def status(self, scope: Scope) -> StoreStatus:
        """Return how well the keys of a scope are replicated."""
        return await (await self.readers()).status(scope)

    async def page(self, scope: Scope, after: str, timeout: float | None = None) -> Page:
        """Return the first keys after one."""
        return await (await self.readers()).page(scope, after, timeout)

    async def fences(self, copies: int, after: str, timeout: float | None = None) -> list[NamedToken]:
        """Return the first fences after one."""
        return await read_fences(self.page, self.do, copies, after, timeout)

    async def watch(self, scope: Scope) -> Source:
        """Begin to watch the keys of a scope."""
        return await (await self.readers()).watch(scope)

    async def copies_in_use(self) -> list[int]:
        """Return the values of ``copies`` under which keys may be stored."""
        return list(range(1, MAX_COPIES + 1))

    async def stale(self, part: int, key: str) -> Outcome:
        """Read a key from any one replica."""
        replica = self.own_replica(part)
        return outcome_of(replica.entries.get(key) if replica is not None else await self.peek(part, key), 0.0)

    def holding(self) -> Holding | None:
        """Count what this node holds; None if it takes no part. O(partitions)."""
        return self._member.holding() if self._member is not None else None

    def _look(self, name: str) -> None:
        """Take part when another member does: all of them hold copies."""
        if self._is_closing:
            return
        if self._server is None and name != self._kernel.id.name:
            member = self._node.ring.member(name)
            if member is not None and META_KEY in member.meta:
                self._begin(self._try_disk)
        elif self._member is not None and not self._node.ring.id and not self._node.ring.presence.meta[META_KEY]:
            self._member.stay()

    def _begin(self, open_disk: OpenDisk) -> Process:
        """Take part from now on: the actor opens the disk first."""
        if self._server is None:
            self._server = self._node.spawn(StoreServer(partial(self._open, open_disk)), SERVER)
        return self._server

    async def _open(self, open_disk: OpenDisk) -> StoreMember:
        disk = await open_disk()
        failed = (disk,) if isinstance(disk, StoreError) else ()
        member = StoreMember(self._node, None if isinstance(disk, StoreError) else disk, self._conflict, *failed)
        limit = self._kernel.config.message_limit // 2
        self._member = member
        member.on_end = self._end
        self._router = StoreRouter(self._kernel.id.name, self._tasks, limit, self._claim, self._work, member.absent)
        self._readers = Readers(self._node, member.placement, self._router.find)
        self._views = Views(member.replicas, member.leadership, limit)
        self._node.spawn(self._views, VIEWS)
        return member

    async def _try_disk(self) -> Disk | StoreError | None:
        """Open the disk of a node that runs already: if it fails, the node goes on without copies."""
        try:
            return await open_disk(self._directory, self._kernel.id.name)
        except ClusterError as error:
            logger.error("this node holds no copies until it is started again: %s", error)
            return error if isinstance(error, StoreError) else StoreError(str(error))

    def _conflict(self, key: str, entry: StoreEntry) -> None:
        """Report that a key has several values, unless its readers merge them."""
        store, _, key = key.partition("\0")
        if store not in self._merges and self._kernel.events.wants(StoreConflict):
            self._kernel.events.notify(StoreConflict(store, key, _values_of(entry)))

    # -- operations

    async def do(self, operation: KeyOperation, timeout: float | None = None) -> Outcome:
        """Do an operation wherever its partition is led; raises `NoQuorum`, or `StoreError` if all depends on a failed disk."""
        deadline = self._now() + (self._kernel.config.call_timeout if timeout is None else timeout)
        if not self._is_open or get_ident() != self._kernel.home.thread or task_of(self._kernel.loop) is None:
            await self._begin_all()
        assert self._router is not None
        assert self._member is not None
        self._member.check()
        sent = self._kernel.loop.create_future()
        outcome: Outcome | None = await sent if self._router.send(operation, deadline, sent) else None
        if outcome is None or outcome[0] >= MOVED:
            return await self._try_again(operation, deadline, outcome)
        self.operations[operation.kind, outcome[0]] += 1
        return outcome

    async def _try_again(self, operation: KeyOperation, deadline: float, outcome: Outcome | None) -> Outcome:
        assert self._router is not None
        assert self._member is not None
        self._member.check()
        try:
            outcome = await self._router.try_again(operation, deadline, outcome)
        except NoQuorum:
            self.operations[operation.kind, SILENT] += 1
            self._member.check()
            raise
        self.operations[operation.kind, outcome[0]] += 1
        return outcome

    def submit(self, operation: KeyOperation, timeout: float, callback: OnOutcome) -> None:
        """Begin what `do` does, on the node's loop. Later ``callback`` gets the outcome or the error; it must not raise."""
        pending = PendingOperation(operation, self._now() + timeout, callback, self._tried)
        if not (self._is_open and self._router is not None and self._router.send(operation, pending.deadline, pending)):
            report_to(callback, self._retries.spawn(self.do(operation, timeout), "operation"))

    def _tried(self, pending: PendingOperation, outcome: Outcome) -> None:
        if outcome[0] < MOVED:
            self.operations[pending.operation.kind, outcome[0]] += 1
            pending.callback(outcome)
        else:
            again = self._try_again(pending.operation, pending.deadline, outcome)
            report_to(pending.callback, self._retries.spawn(again, "operation"))

    def own_replica(self, part: int) -> Replica | None:
        """Return the copy that this node holds of a partition; None if it should not have one."""
        return self._member.own_replica(part) if self._member is not None else None

    async def peek(self, part: int, key: str) -> StoreEntry | None:
        """Return what any member has for a key; raises `NoQuorum` if no holder can be reached."""
        await self._begin_all()
        assert self._member is not None
        return await self._member.peek(part, key)

    async def readers(self) -> Readers:
        """Return what asks all members."""
        await self._begin_all()
        assert self._readers is not None
        return self._readers

    async def _begin_all(self) -> None:
        if self._is_closed:
            raise UsageError(f"node {self._kernel.id.name} is closing or closed: its stores are over")
        self._kernel.check_loop()
        if not self._is_open:
            await self._gather()
            self._is_open = not self._is_closed

    def new_request(self) -> bytes:
        """Return what identifies a write."""
        if not self._prefix:
            self._prefix = entropy(6)
        return self._prefix + next(self._numbers).to_bytes(6)

    async def _gather(self) -> None:
        """Wait at first until the other members take part too, so that they hold copies from the first write on."""
        if self._ready is None:
            self._ready = self._tasks.spawn(self._wait_for_members(self._begin(self._try_disk)), "members")
        await asyncio.shield(self._ready)

    async def _wait_for_members(self, server: Process) -> None:
        try:
            await server.started
            deadline = now() + _GATHER
            while now() < deadline and not self._is_complete():  # noqa: ASYNC110 - once in the life of a node
                await asyncio.sleep(_POLL)
        finally:
            self._ready = None

    def _is_complete(self) -> bool:
        members = (self._node.ring.member(node) for node in self._node.ring.alive)
        return all(member is None or META_KEY in member.meta for member in members)

    async def _claim(self, name: str, parts: list[int], insist: bool) -> list[str]:
        assert self._member is not None
        if name == self._kernel.id.name:
            return await self._member.claim(parts, insist=insist)
        claimed: list[str] = await self._member.call(name, StoreServer.claim, _CLAIM, insist, *parts)
        return claimed

    def _work(self, name: str) -> Work:
        assert self._member is not None
        if name == self._kernel.id.name:
            return partial(_work_here, self._member)
        return partial(_work_there, self._member, name)

    async def aclose(self) -> None:
        """End what reads many keys. Single operations go on, since actors may save something when they stop."""
        self._is_closing = True
        if self._readers is not None and self._views is not None:
            self._views.close()
            await self._readers.aclose()
        if self._router is None:
            await self._end()

    async def _end(self) -> None:
        """Take no operations any more: all actors of the program have stopped."""
        self._is_closed = True
        self._is_open = False
        if self._router is not None:
            self._router.close()
        await self._retries.aclose()
        await self._tasks.aclose()


def _values_of(entry: StoreEntry) -> tuple[Any, ...]:
    try:
        return tuple(unpack(each.packed) for each in (entry, *entry.siblings))
    except UsageError:
        return ()


async def _work_here(member: StoreMember, operations: Sequence[KeyOperation], seconds: float) -> Sequence[Any]:
    return await member.leadership.work(operations, now() + seconds)


async def _work_there(
    member: StoreMember, name: str, operations: Sequence[KeyOperation], seconds: float
) -> Sequence[Any]:
    return unpack_rows(await member.work_at(name, seconds, pack_rows(*operations)))
