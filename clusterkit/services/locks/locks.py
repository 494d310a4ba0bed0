"""`Locks`: one node's access to distributed locks, leader election and run-once jobs.

The layers, from the top::

    lock, semaphore, elected, once    `Lock`: the task that runs the block
    `LockClient`                      requests, and taking over from dead holders
    `Registers`                       the backend that stores the locks; `clusterkit.services.locks.places` chooses it
"""

import asyncio
import builtins
import logging
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Iterator
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from functools import partial
from math import inf
from typing import Any, Literal, NamedTuple

from clusterkit.base.checks import Duration, check_seconds, check_type
from clusterkit.base.previous_release import OLDEST
from clusterkit.base.system.logs import warn_once
from clusterkit.base.text import is_visible, quoted
from clusterkit.core.actors.close_plan import Stage
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import call, cast
from clusterkit.core.actors.running.host import Host
from clusterkit.core.actors.running.process import Process
from clusterkit.core.gossip.members import MemberDown
from clusterkit.core.kernel.address import Address
from clusterkit.errors import ClusterError, ConfigError, NoQuorum, StateError, UsageError
from clusterkit.runtime import Tasks, now, uninterrupted, wall_time
from clusterkit.services.locks.client import LockClient
from clusterkit.services.locks.database import DatabaseRegisters, open_registers
from clusterkit.services.locks.history import LockHistory
from clusterkit.services.locks.lock import Lock
from clusterkit.services.locks.once import Job, bind_job, check_thread, run_job
from clusterkit.services.locks.places import META_KEY, MOVING_KEY, SERVER, LockPlace
from clusterkit.services.locks.record import LockInfo, LockRecord
from clusterkit.services.locks.registers import Registers, Versioned, prefix_of, ring_in
from clusterkit.services.locks.session import FAILURES
from clusterkit.services.locks.sharing import settle
from clusterkit.services.store.named_storage import check_storage
from clusterkit.services.store.sql.database import database_of

logger = logging.getLogger("clusterkit.locks")

MAX_NAME = 256  # bytes
MAX_SIZE = 1_000
MAX_LISTED = 1_000
_NOTIFY_TIMEOUT = 1.0  # seconds


class HeldLock(NamedTuple):
    """A lock that has been held for ``seconds``: by this node, or by the named ``client`` through this node."""

    name: str
    seconds: float
    is_election: bool
    client: str | None = None


class Revoked(NamedTuple):
    """The result of `Locks.revoke`: the lock's former state, and how many holders were ``freed``.

    ``kept`` names the holders that could not be interrupted.
    """

    was: Literal["held", "done", "free"]
    freed: int
    kept: list[str]


class LockServer(GenServer):
    """The actor that receives other nodes' messages about locks.

    It stops after the program's actors, and then releases all locks of this node.
    """

    def __init__(self, locks: "Locks") -> None:
        self._locks = locks

    @cast
    async def look(self, key: str, version: int, value: bytes | None) -> None:
        """Receive the state of a lock's register after another node has changed it."""
        self._locks.look(key, Versioned(version, value))

    @call
    async def free(self, key: str, token: int | None = None) -> int:
        """Revoke a lock from its holders on this node, up to a ``token``. Return how many there were."""
        return self._locks.free_here(key, inf if token is None else token)

    @call
    async def place(self) -> dict[str, str]:
        """Return the identity of this node's lock backend."""
        return self._locks.place.describe()

    async def terminate(self, reason: object) -> None:  # noqa: ARG002 - the reason makes no difference
        """Release all locks."""
        await self._locks.end()


class LockFactory(ABC):
    """Makes the `Lock` objects of a node or a client."""

    def __init__(self, name: str) -> None:
        self._tasks = Tasks(f"locks/{name}")
        self._home = ""  # the ring whose locks are shared, in a database
        self.entered: dict[tuple[asyncio.Task[Any] | None, str], Lock] = {}
        """The locks that tasks of this node hold or wait for."""
        self.counters: Counter[str] = Counter(entered=0, lost=0)
        """How many blocks on this node have ``entered`` a lock, and how many have ``lost`` one."""

    def lock(self, name: str, *, timeout: Duration | None = None, shared: bool = False) -> Lock:
        """Hold a lock while a block runs: ``async with node.lock("invoice:7", timeout=10) as lock``.

        Only one block in the cluster holds a name at a time, and requests are served in order of arrival. Use
        `Lock.token` to protect the block's writes. After ``timeout`` seconds, raises `LockTimeout`, or `NoQuorum` if
        the backend does not answer. ``timeout=0`` tries once, and None waits until the lock is free.

        With ``shared=True`` the block is a reader: it runs together with other readers, but never with a writer, and it
        has no token. A reader that arrives after a waiting writer waits for that writer.

        If the lock is lost, the block is cancelled and `LockLost` is raised. Raises `ConfigError` if this cluster has
        no safe lock backend, and `UsageError` if the same task already holds the name or the node closes first. If
        the node closes while the backend is not responding, the error is `NoQuorum`.
        """
        check_type("shared", shared, bool, "True or False")
        return Lock(self, _check_name(name), 1, _check_timeout(timeout), shared=shared)

    def semaphore(self, name: str, size: int, *, timeout: Duration | None = None) -> Lock:
        """Like `lock`, but up to ``size`` blocks may hold the name: ``async with node.semaphore("gpu", 4)``."""
        if isinstance(size, bool) or not isinstance(size, int) or not 1 <= size <= MAX_SIZE:
            raise ConfigError(f"the size of a semaphore is {size!r:.80}: it must be a number from 1 to {MAX_SIZE:,}")
        return Lock(self, _check_name(name), size, _check_timeout(timeout))

    def elected(self, name: str) -> Lock:
        """Run a block on one member at a time: ``async with node.elected("scheduler")``.

        This is a `lock` without a timeout, so the other members wait. If the leader dies or is cut off, its block is
        cancelled with `LockLost` and the next member takes over.
        """
        return Lock(self, _check_name(name), is_election=True)

    async def once(
        self,
        name: str,
        job: Job,
        *,
        timeout: Duration | None = None,
        thread: bool | None = None,
    ) -> bool:
        """Run a job once in the whole cluster: ``await node.once("nightly:2026-12-19", make_report)``.

        Returns True if this call ran the job, and False if any member had already completed it, even before a restart.
        While another member is running the job, this call waits, and runs the job itself if that member fails or
        crashes. If ``job`` takes an argument, it receives the `Lock`, whose token can protect its writes. Bind any
        other arguments with `functools.partial`.

        An async function runs on the event loop, and a plain function in a thread. A thread cannot be cancelled: if
        this call is cancelled, the thread keeps the lock until it finishes, and the job counts as done if it returns. A
        long job in a thread can call `Lock.check` to find out whether the lock has been lost.

        An awaitable that a plain function returns is awaited on the loop. A plain function that itself needs the loop,
        such as ``lambda: asyncio.gather(...)``, raises an error there. Pass ``thread=False`` to call it on the loop.

        Raises `ConfigError` if the node has no storage: a database, a state directory, voters, an etcd, or
        ``database="memory"``, with which the record lasts as long as the stores.

        Raises any exception from the job, `LockLost` if another member may run it again, and `LockTimeout` after
        ``timeout`` seconds. In a background loop, catch these, or they end the loop and any ``TaskGroup`` around it.

        A function that catches an error and returns counts as done, even if the error came from needing the loop in a
        thread.
        """
        lock = self.lock(name, timeout=timeout)
        bound = bind_job(job, lock)
        check_thread(bound, thread)
        if not await lock.enter(once=True):
            return False
        async with AsyncExitStack() as stack:
            stack.push_async_exit(lock)
            await run_job(bound, lock, self._tasks, thread)
            await lock.finish()
        return True

    async def list(self) -> builtins.list[LockInfo]:  # a bare `list` would mean this method
        """Describe the held locks and the completed jobs, sorted by name. At most 1,000 are listed.

        A holder that has died is left out once its lease has ended.

        The lease counts from when a member sees that holder go down. If no member saw that, as after a restart of all
        members, it counts from the first request for the lock or the first listing.
        """
        client, found, alive = await self.prepare(), {}, set[str]()
        for prefix in self.keys(""):
            for key in await client.registers.keys(prefix, MAX_LISTED):
                name, record = key.removeprefix(prefix), await client.read_live(key, alive)
                if name not in found and record.state != "free":
                    found[name] = record.describe(name)
        return [found[name] for name in sorted(found)[:MAX_LISTED]]

    async def state(self, name: str) -> Literal["held", "done", "free"]:
        """Return whether a lock is held, its job is done, or neither."""
        client = await self.prepare()
        for key in self.keys(_check_name(name)):
            if (state := (await client.read_live(key, set())).state) != "free":
                return state
        return "free"

    @abstractmethod
    async def free(self, name: str) -> int:
        """Revoke a lock from its holders, or forget that a job is done. Return how many holders have lost it."""

    @abstractmethod
    async def prepare(self, deadline: float = 0.0, *, once: bool = False) -> LockClient:
        """Return the `LockClient` as soon as the `keys` are known. Not part of the public interface.

        Raises `NoQuorum` after the ``deadline``. Raises `ConfigError` if this cluster has no safe lock backend, or no
        storage for ``once``.
        """

    @abstractmethod
    def key(self, name: str) -> str:
        """Return the key of a lock's register in the own ring."""

    def keys(self, name: str) -> builtins.list[str]:
        """Return the keys of the registers that make up a lock, in the order in which they are taken."""
        own = self.key(name)
        return [own] if self._home in ("", ring_in(own)) else [prefix_of(self._home) + name, own]


class Locks(LockFactory):
    """The locks of a node. All members share them by name, and a name is the same lock in every method.

    With etcd, a node uses one endpoint until it fails or is silent for two seconds, and then tries the next. It sends
    16 requests at a time, and a request that gets no turn within `Config.call_timeout` raises `NoQuorum`. Renewals and
    releases do not wait behind a burst of new locks, but reads such as `state` do.

    If etcd's JSON gateway is off, or if endpoints or members point to different etcd clusters, a `ConfigError` names
    the remedy. The user and password may be part of the address, as in ``https://shop:secret@10.0.0.9:2379``. The
    gateway does not take the user from a client certificate, and with authentication enabled it rejects a certificate
    that has a common name.
    """

    def __init__(self, node: Host) -> None:
        super().__init__(node.kernel.id.name)
        self._node = node
        self._kernel = node.kernel
        self.place = LockPlace(node)
        self.history = LockHistory(self, self.place.agree, self._kernel.config.call_timeout)
        """For backups. Not part of the public interface."""
        if (database := database_of(node)) is not None:
            self.place.default = partial(open_registers, database)
        self.of_clients: dict[str, dict[str, bytes]] = {}
        """For each connected client: the registers in which it has a request, as it last saw them."""
        self._client: LockClient | None = None
        self._server: Process | None = None
        self._is_closed = False
        self._opening = asyncio.Lock()
        self._settling: asyncio.Task[str] | None = None
        self._shared_tasks = Tasks(f"locks/{node.kernel.id.name}", self._tasks, logged=False)
        node.close_plan.add(Stage.AFTER_PROGRAM, self.aclose)
        node.ring.on(MemberDown, self._member_down)

        # A state directory that was used with the machine's file restores that file, or moves it to voters or an etcd.
        self._awaits_move = bool(self._kernel.config.voters or self._kernel.config.etcd)  # until the first request
        if self.place.has_used_file:
            node.ring.own_metadata.put(MOVING_KEY, self._awaits_move or None)
            self._unfollow = node.ring.own_metadata.follow(self._restore_soon)

    def _restore_soon(self, _member: str) -> None:
        """Once the node is in a ring, compare its state directory with the file, which other processes use too."""
        if self._node.ring.id and not self._is_closed:
            self._unfollow()
            self._shared_tasks.spawn(self._restore(), "restore")

    async def _restore(self) -> None:
        while MOVING_KEY in self._node.ring.own_metadata.meta:
            try:
                client = await self.client()
                await client.repeat(partial(self.place.move_history, client.registers), inf)
            except FAILURES as error:
                warn_once(logger, "the former file of locks is not imported yet: %s", str(error))
                await asyncio.sleep(self._kernel.config.redial_most)
        with suppress(ClusterError):  # the first lock reports it
            await (await self.client()).registers.read(self.key(""))

    # -- for locks

    async def client(self) -> LockClient:
        """Return the `LockClient`. Raises `ConfigError` if this cluster has no safe lock backend."""
        self._kernel.check_loop()
        self._check_open()
        self.place.check()
        if self._client is None:
            async with self._opening:
                if self._client is None:
                    await self._open()
                    self._check_open()
        assert self._client is not None
        return self._client

    async def prepare(self, deadline: float = 0.0, *, once: bool = False, is_backup: bool = False) -> LockClient:
        """Return the `LockClient`; see `LockFactory.prepare`. A backup may use a backend that lacks the history."""
        client = await self.client()
        if once:
            self.check_once()
        if not (self.place.is_noted or is_backup):
            await client.repeat(partial(self.place.note_backend, client.registers, ring_in(self.key(""))), deadline)
        if self._awaits_move:
            await client.repeat(partial(self.place.check_moved, client.registers), deadline)
            self._awaits_move = False
        if not self._home and isinstance(client.registers, DatabaseRegisters):
            self._home = await client.repeat(partial(self._settle, client.registers), deadline)
        return client

    async def _settle(self, registers: DatabaseRegisters) -> str:
        """Call `settle` once for all the requests that wait for it."""
        self._check_open()
        if self._settling is None or self._settling.done():
            work = settle(registers, ring_in(self.key("")), self.place.open_former_file)
            self._settling = self._shared_tasks.spawn(work, "settle")
            self._settling.add_done_callback(lambda task: task.cancelled() or task.exception())  # if nobody waits
        await asyncio.wait([settling := self._settling])
        if settling.cancelled():
            raise NoQuorum("the node was closed before its database answered")
        return settling.result()

    def check_once(self) -> None:
        """Raise `ConfigError` unless finished jobs have a named storage. Not part of the public interface."""
        if not (self._kernel.config.voters or self._kernel.config.etcd):
            check_storage(self._node, "the records of `once`")

    def _check_open(self) -> None:
        if self._is_closed:
            raise UsageError(f"node {self._kernel.id.name} is closing or closed, so it cannot take locks")

    @uninterrupted  # a thread opens the file of the locks, and a thread cannot be cancelled
    async def _open(self) -> None:
        """Open the backend, unless the node is closing. That raises nothing, or a cancelled caller would log it."""
        if self._is_closed:
            return
        config = self._kernel.config
        registers = await self.place.open()
        if self._is_closed:
            await registers.aclose()
            return
        self._client = LockClient(
            self._kernel.id.name,
            registers,
            self.notify,
            lease=config.lock_lease,
            timeout=config.call_timeout,
            prepare=self.place.agree,
            parent=self._tasks,
        )
        if isinstance(registers, DatabaseRegisters):  # other rings use it too
            self._client.can_notify = lambda name: self._node.ring.get(name) is not None
        self._server = self._node.spawn(LockServer(self), SERVER)
        await self._server.started

    def key(self, name: str) -> str:
        """Return the key of a lock's register. A member that was removed from its ring continues to use its id."""
        return prefix_of(self._node.ring.id or self._kernel.links.me.ring) + name

    # -- between nodes

    def notify(self, node: str, key: str, seen: Versioned) -> None:
        """Send the present state of a lock's register to another member."""
        if (member := self._node.ring.get(node)) is not None:
            self._tasks.spawn(self._send(Address(member, SERVER), (key, *seen)), "notice")

    async def _send(self, address: Address, arguments: tuple[Any, ...]) -> None:
        with suppress(ClusterError):  # the other node also polls
            await self._kernel.cast(address, "look", arguments, {}, _NOTIFY_TIMEOUT)

    def look(self, key: str, seen: Versioned) -> None:
        """Receive the state of a register after another node has changed it."""
        if self._client is not None:
            self._client.look(key, seen)

    def _member_down(self, event: MemberDown) -> None:
        # A node that takes no locks must not open the machine's file, because the others may use another file.
        config = self._kernel.config
        may_open = self._client is not None or config.voters or config.etcd or self.place.default
        if may_open and META_KEY in event.member.meta:
            self.observe_soon(event.member.name)

    def observe_soon(self, node: str) -> None:
        """Call `LockClient.observe` in the background. Not part of the public interface."""

        async def observe() -> None:
            with suppress(*FAILURES):  # a request for one of the node's locks observes it too
                await (await self.client()).observe(node)

        if not self._is_closed:
            self._shared_tasks.spawn(observe(), "observe")

    # -- for operators

    async def free(self, name: str) -> int:
        """Revoke a lock from its holders, or forget that a job is done. Return how many holders have lost it.

        Their blocks are cancelled with `LockLost`, and the next request gets the lock once they have finished. A holder
        that cannot be reached keeps the lock until it releases it or its lease expires.

        A client's lock cannot be revoked from a member. If several groups share a database, only the holders in this
        node's group are reached.
        """
        return (await self.revoke(name)).freed

    async def revoke(self, name: str, token: int | None = None) -> Revoked:
        """Do what `free` does, and say what happened. Not part of the public interface.

        With the highest ``token`` that `list` has shown, spare all later holders, and a job that is done by now.
        """
        client = await self.prepare()
        records = {key: await _read(client.registers, key) for key in self.keys(_check_name(name))}
        listed = next((key for key, record in records.items() if record.state != "free"), self.key(name))
        key = self.key(name) if token is None else listed  # the tokens of a semaphore's two registers differ
        if token is None:
            await self._forget_done(client.registers, name)

        # Holders that have died need no message.
        holders = [holder for holder in records[key].holders if token is None or holder.token <= token]
        alive = (await client.read_live(key, set())).holders
        nodes = {holder.node: holder.token for holder in holders if holder in alive}  # each with its highest token
        counts = await asyncio.gather(*(self._free_on(node, key, highest) for node, highest in nodes.items()))

        # A node that has revoked nothing may have released the lock meanwhile.
        unchanged = [node for node, count in zip(nodes, counts, strict=True) if not count]
        left = (await client.read_live(key, set())).holders if unchanged else ()
        kept = [holder.node for holder in holders if holder.node in unchanged and holder in left]
        return Revoked(records[listed].state, len(holders) - len(kept), list(dict.fromkeys(kept)))

    async def _forget_done(self, registers: Registers, name: str) -> None:
        rings = await registers.rings() if isinstance(registers, DatabaseRegisters) else []
        for key in dict.fromkeys([*(prefix_of(ring) + name for ring in rings), self.key(name)]):
            seen = await registers.read(key)
            if (record := LockRecord.unpack(seen.value)).state == "done":
                await registers.change(key, seen, replace(record, done=None).pack(), durable=True)

    async def _free_on(self, node: str, key: str, token: int) -> int:
        """Call `free_here` on any member. Return 0 if it cannot be reached, or ``node`` is no member."""
        if node == self._kernel.id.name:
            return self.free_here(key, token)
        if (member := self._node.ring.get(node)) is not None:
            # previous_release: free by token
            is_previous = (self._kernel.links.release_of(member) or OLDEST).startswith(OLDEST)
            arguments = (key,) if is_previous else (key, token)
            with suppress(ClusterError):
                timeout = self._kernel.config.call_timeout
                return int(await self._kernel.call(Address(member, SERVER), "free", arguments, {}, timeout))
        return 0

    async def admit(self, voter: str) -> bool:
        """Admit a voter that has lost its file, and return whether it had been excluded.

        The voter copies the state from the other voters. This is safe at any time; see
        `clusterkit.services.locks.voter`. Raises `NoQuorum` if too few of the other voters are running.
        """
        return await self.place.admit(voter)

    def free_here(self, key: str, token: float) -> int:
        """Call `LockClient.free` for the register ``key``. Not part of the public interface."""
        return self._client.free(key, "it was freed by hand", token) if self._client is not None else 0

    def holdings(self) -> Iterator[HeldLock]:
        """List the locks that this node and its clients hold, without asking the backend."""
        prefix = self.key("")
        for ticket in self._client.holders if self._client is not None else ():
            yield HeldLock(ticket.key.removeprefix(prefix), now() - ticket.held_since, ticket.number < 0)
        for client, registers in self.of_clients.items():
            for key, value in registers.items():
                with suppress(StateError):  # a client of a later release wrote it
                    for entry in LockRecord.unpack(value).holders:
                        if entry.node == client:
                            yield HeldLock(
                                key.removeprefix(prefix), wall_time() - entry.since, entry.is_election, client
                            )

    @property
    def held(self) -> int:
        """How many locks this node holds."""
        return len(self._client.holders) if self._client is not None else 0

    @property
    def waiting(self) -> int:
        """How many blocks on this node are waiting for a lock."""
        return self._client.waiting if self._client is not None else 0

    # -- closing

    async def aclose(self) -> None:
        """Call `end` as the node closes, unless a `LockServer` was started.

        That server calls `end` itself when it stops. It stops after the other actors, which may still use locks.
        """
        if self._server is None:
            await self.end()

    async def end(self) -> None:
        """Release all locks, and refuse new requests."""
        self._is_closed = True
        try:
            await self._shared_tasks.aclose()
            if self._client is not None:
                await self._client.aclose()
        finally:
            await self._tasks.aclose()


async def _read(registers: Registers, key: str) -> LockRecord:
    return LockRecord.unpack((await registers.read(key)).value)


def _check_name(name: str) -> str:
    if not isinstance(name, str):
        fault = f"it is of type {type(name).__name__}"
    elif len(name) > MAX_NAME:
        fault = f"it has {len(name):,} characters"
    elif not name.isprintable() and (bad := [char for char in name if not is_visible(char)]):
        fault = f"it contains {bad[0]!r}"
    elif not 1 <= len(name.encode()) <= MAX_NAME:
        fault = f"it has {len(name.encode())} bytes"
    else:
        return name
    raise ConfigError(
        f"invalid lock name {quoted(name)}: it must have 1 to {MAX_NAME} bytes of printable text, but {fault}"
    )


def _check_timeout(timeout: Duration | None) -> float | None:
    return None if timeout is None else check_seconds("timeout", timeout, allow_zero=True, allow_infinite=True)
