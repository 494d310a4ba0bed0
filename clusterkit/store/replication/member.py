"""This node's part in the stores of the ring: its copies, the partitions that it leads, and where both should be."""

import asyncio
import logging
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from itertools import starmap
from typing import Any, Final

from clusterkit.actors.host import Host
from clusterkit.actors.ref import Ref
from clusterkit.errors import ClusterError, NodeDown, NoQuorum, NoSuchServer, StoreError, UsageError
from clusterkit.kernel.events import LinkDown, LinkUp
from clusterkit.runtime import Tasks, entropy, now
from clusterkit.store.client.status import Holding
from clusterkit.store.protocol.entries import ReplicaSets, StoreEntry
from clusterkit.store.protocol.fencing import count_keys
from clusterkit.store.protocol.operations import KeyOperation, limited
from clusterkit.store.protocol.quorum import name_of, voters_of
from clusterkit.store.protocol.records import pack_rows, unpack_entry, unpack_rows, unpack_status
from clusterkit.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.store.replication.election import Elections
from clusterkit.store.replication.fast_path import FastPath
from clusterkit.store.replication.journal import Disk, Journal
from clusterkit.store.replication.leadership import Decision, Leadership
from clusterkit.store.replication.placement import ASIDE, META_KEY, Placement
from clusterkit.store.replication.replicas import Replicas
from clusterkit.store.replication.server import SERVER, StoreServer
from clusterkit.store.replication.upkeep import StoreUpkeep

logger = logging.getLogger("clusterkit.store")

_PAUSE = 0.02  # seconds between two looks whether others hold all copies
_GRACE = 0.5  # seconds for an answer to arrive
_CLAIM = 2.0  # seconds for a member to say what it leads
_COPY = 600.0  # seconds for a partition to be copied
_COPIES = 2  # partitions that are copied to this member at once
_METHODS: Final = frozenset(
    ("prepare", "adopt", "append", "release", "standing", "standings", "oldest", "since", "keys", "values")
)


class StoreMember:
    """One node's copies. ``conflict`` is called with a key and its entry when two branches meet in it.

    With a ``failure`` of the disk it holds none, and only finds out who does.
    """

    def __init__(
        self,
        node: Host,
        disk: Disk | None,
        conflict: Callable[[str, StoreEntry], object],
        failure: StoreError | None = None,
    ) -> None:
        kernel = self._kernel = node.kernel
        self._node = node
        self._tasks = Tasks(f"store/{kernel.id.name}")
        self._id = disk.id if disk is not None else entropy(4).hex()
        self.me = f"{kernel.id.name}/{self._id}"
        self._journal = Journal(disk, self._tasks, failure)
        self._journal.on_failure = self._stand_aside
        copies = self._journal.load()
        self.placement = Placement(kernel, node.ring, restarted=bool(copies))
        self.replicas = Replicas(self.me, copies, self._journal, self.placement)
        limit = kernel.config.message_limit // 2
        self.leadership = Leadership(self.me, self._journal, self.placement, self._tasks, self.ask, limit)
        self._elections = Elections(self.replicas, self.leadership, self.placement, self._tasks, self.ask, conflict)
        self.replicas.on_deposed = self.leadership.stop
        self.replicas.leads = self.leadership.led.__contains__
        self.leadership.on_branch = self._take_in
        self.on_end: Callable[[], Awaitable[None]] | None = None
        """Awaited before the disk is released."""
        self._upkeep = StoreUpkeep(
            self.me, self.replicas, self.leadership, self._elections, self.placement, self.ask, self._tasks
        )
        self._copying = asyncio.Semaphore(_COPIES)
        self._fast_path = FastPath(kernel, self)
        self._detours = 0
        self._unfollow = [
            node.ring.presence.follow(self._look),
            node.ring.presence.before_leave(self._hand_over),
            node.ring.on(LinkUp, self._look),
            node.ring.on(LinkDown, self._look),
        ]
        self._release_moved()
        self.take_part()
        self.leadership.on_outvoted = self._upkeep.changed
        self._tasks.spawn(self._upkeep.run(), "copies")

    def take_part(self) -> None:
        """Publish that this member holds copies, or that it cannot."""
        self._node.ring.presence.put(META_KEY, self._id if self._journal.failure is None else ASIDE)

    def check(self) -> None:
        """Raise the error of the disk, if no other member holds copies either."""
        if self._journal.failure is not None and not self.placement.holders:
            self._journal.check()

    def stay(self) -> None:
        """Go on after this node has left its ring, with the copies that nobody took over."""
        self._forget_moved()
        self.take_part()

    def _forget_moved(self) -> None:
        """Know no more of partitions that others hold: nobody can ask for them any more."""
        for part in self._release_moved():
            del self.replicas.copies[part]

    def _release_moved(self) -> list[int]:
        """Forget the values of partitions that others hold, but not that they do: a holder that was away may ask."""
        copies = self.replicas.copies
        moved = [part for part, replica in copies.items() if replica.sets and self.me not in voters_of(replica.sets)]
        for part in moved:
            self.leadership.stop(part)
        self.replicas.release(moved)
        return moved

    def _stand_aside(self) -> None:
        """Hold no copies any more, after a failure of the disk: the others go on without this member."""
        self.take_part()
        self._upkeep.end()
        for part in list(self.leadership.led):
            self.leadership.stop(part)
        self.replicas.copies.clear()

    def _look(self, _: object) -> None:
        self.placement.changed()
        self._upkeep.changed()

    def _take_in(self, part: int, sets: ReplicaSets) -> None:
        self._elections.branches[part] = sets
        self._tasks.spawn(self._elections.run([part], insist=True), f"merge {part}")

    # -- other members

    async def ask(self, holder: str, method: str, *arguments: Any, **options: Any) -> Any:
        """Call a method of a holder's `Replicas`; raises `ClusterError`."""
        if method in ("prepare", "adopt", "append"):
            arguments = (self.me, *arguments)
        if holder == self.me:
            return await self.answer(holder, method, arguments, options)
        name = name_of(holder)
        if not self.placement.is_reachable(name):
            raise NodeDown(f"{name} cannot be reached", node=name)
        if method == "append" and self._fast_path.leads_to(name):
            with suppress(NoSuchServer):
                return await self._fast_path.call(name, method, self._kernel.config.call_timeout, holder, *arguments)
        server = self._node.ref(StoreServer, SERVER, on=name)
        if method == "copy_from":
            server = server.with_(timeout=_COPY)
        return await server.call(StoreServer.ask, holder, method, options, *arguments)

    async def call(self, name: str, method: Callable[..., Any], seconds: float, *arguments: Any) -> Any:
        """Call a method of a member's `StoreServer`, through another one if only that can reach it."""
        if not self.placement.is_reachable(name):
            others = [each for each in self.placement.holders if each not in (name, self._kernel.id.name)]
            if others := [each for each in others if self.placement.is_reachable(each)]:
                self._detours += 1
                server = self._server(others[self._detours % len(others)], seconds)
                return await server.call(StoreServer.relay, name, method.__name__, seconds, *arguments)
        return await self._server(name, seconds).call(method, *arguments)

    async def work_at(self, name: str, seconds: float, packed: bytes) -> bytes:
        """Let a member decide operations; see `StoreServer.work`."""
        timeout = seconds + _GRACE
        if self._fast_path.leads_to(name) and self.placement.is_reachable(name):
            with suppress(NoSuchServer):
                done: bytes = await self._fast_path.call(name, "work", timeout, seconds, packed)
                return done
        outcomes: bytes = await self.call(name, StoreServer.work, timeout, seconds, packed)
        return outcomes

    async def relay(self, name: str, method: str, seconds: float, arguments: Sequence[Any]) -> Any:
        """Call a method of another member, for one that cannot reach it."""
        if not self.placement.is_reachable(name):
            raise NodeDown(f"{name} cannot be reached from {self._kernel.id.name} either", node=name)
        return await self._server(name, seconds).call(method, *arguments)

    def _server(self, name: str, seconds: float) -> Ref[StoreServer]:
        return self._node.ref(StoreServer, SERVER, on=name).with_(timeout=seconds)

    async def answer(self, holder: str, method: str, arguments: Sequence[Any], options: dict[str, Any]) -> Any:
        """Call a method for another member."""
        self._check_holder(holder)
        if method == "copy_from":
            async with self._copying:
                part, source = arguments
                await self._elections.fetch(part, self.replicas.replica(part), source)
                return await self.replicas.saved()
        if method == "take_over":
            await self._elections.run(arguments, insist=True)
            return None
        if method == "peek":
            part, key = arguments
            return self.replicas.values(part, [key]) if self.own_replica(part) is not None else []
        if method not in _METHODS:
            raise UsageError(f"unknown method {method!r}")
        result = getattr(self.replicas, method)(*arguments, **options)
        return await result if asyncio.iscoroutine(result) else result

    def _check_holder(self, holder: str) -> None:
        if holder != self.me:
            raise UsageError(f"{holder} is gone: this is {self.me}")
        self._journal.check()

    def holding(self) -> Holding:
        """Count what this member holds. O(partitions)."""
        held = [
            replica for replica in self.replicas.copies.values() if replica.sets and self.me in voters_of(replica.sets)
        ]
        led = self.leadership.led.values()
        return Holding(
            sum(count_keys(replica) for replica in held),
            sum(count_keys(each.replica) for each in led),
            len(held),
            len(led),
            sum(1 + len(each.followers) < len(self.placement.wanted(each.part)) for each in led),
        )

    def absent(self, part: int) -> tuple[str, ...]:
        """Return the members that hold a partition, or should, and cannot be reached."""
        replica = self.replicas.copies.get(part)
        holders = voters_of(replica.sets) if replica is not None and replica.sets else self.placement.wanted(part)
        return tuple(name_of(each) for each in holders if not self.placement.is_present(each))

    # -- operations

    def own_replica(self, part: int) -> Replica | None:
        """Return the copy that this member holds of a partition; None if others hold it."""
        replica = self.replicas.copies.get(part)
        if replica is None or not replica.sets or self.me not in replica.sets[0] or self._journal.failure is not None:
            return None
        return replica if part in self.leadership.led or part in self.replicas.followed else None

    async def peek(self, part: int, key: str) -> StoreEntry | None:
        """Return what the first holder that answers has for a key; raises `NoQuorum` if none does."""
        silent = []
        for holder in self.placement.wanted(part):
            try:
                if found := await self.ask(holder, "peek", part, key):
                    return unpack_entry(found[0], self._journal.now()) if found[0] else None
            except ClusterError:
                silent.append(name_of(holder))
        if silent:
            raise NoQuorum(f"none of {', '.join(silent)} answered, which hold this key", silent=tuple(silent))
        return None

    async def work(self, seconds: float, packed: bytes) -> bytes:
        """Decide operations, and return their outcomes."""
        operations = [*starmap(KeyOperation, unpack_rows(packed))]
        outcomes = await self.leadership.work(operations, now() + seconds)
        return pack_rows(*limited(outcomes, self.leadership.limit))

    def begin_work(self, seconds: float, packed: bytes, answer: Callable[[Decision], object]) -> None:
        """Decide operations, and call ``answer`` with their outcomes or an error."""
        operations = [*starmap(KeyOperation, unpack_rows(packed))]
        limit = self.leadership.limit
        self.leadership.begin(
            operations, now() + seconds, lambda its: answer(its if isinstance(its, StoreError) else limited(its, limit))
        )

    def take(self, holder: str, leader: str, packed: bytes) -> "tuple[list[int], asyncio.Future[None] | None]":
        """Take changes of a leader; return the partitions that refuse them, and what is done when they are on disk."""
        self._check_holder(holder)
        refused, has_changed = self.replicas.take(leader, packed)
        return refused, self._journal.saved() if has_changed else None

    async def claim(self, parts: Sequence[int], *, insist: bool) -> list[str]:
        """Return for each partition the member that leads it, or should be asked next; empty if there is none.

        Where it is up to this member, it leads the partition from now on. With ``insist`` members have named each other
        again and again: this one asks all copies, and leads what no other member leads.
        """
        if not self._node.ring.id:
            self._forget_moved()  # outside a ring nobody else can be asked
        me, led = name_of(self.me), self.leadership.led
        found = await self._leaders_of([part for part in parts if part not in led])
        if self._journal.failure is not None:
            return [found.get(part, "") for part in parts]
        failed = await self._elections.run([part for part, name in found.items() if insist or name == me])
        for part, candidate in failed.items():
            if candidate.refused[1] or found[part] == me:
                found[part] = name_of(candidate.refused[1])
        if insist and (idle := await self._not_led({part: found[part] for part in failed})):
            await self._elections.run(idle, insist=True)
        return [me if part in led else found.get(part, "") for part in parts]

    async def _not_led(self, named: dict[int, str]) -> list[int]:
        """Return the partitions that are not led by the members whom their copies follow, as these say themselves."""
        parts: defaultdict[str, list[int]] = defaultdict(list)
        for part, name in named.items():
            if name not in ("", name_of(self.me)):
                parts[name].append(part)
        answers = await asyncio.gather(
            *(self.call(name, StoreServer.claim, _CLAIM, False, *each) for name, each in parts.items()),
            return_exceptions=True,
        )
        return [
            part
            for (name, each), answer in zip(parts.items(), answers, strict=True)
            if isinstance(answer, list)  # else it may lead them, and only this member cannot reach it
            for part, leader in zip(each, answer, strict=True)
            if leader != name
        ]

    async def _leaders_of(self, parts: list[int]) -> dict[int, str]:
        """Return the members that lead some partitions, or should."""
        copies = self.replicas.copies
        known = {part: copies[part].status for part in parts if part in copies and copies[part].term.number}
        if unknown := [part for part in parts if part not in known]:
            for part, status in await self._standings(unknown):
                known[part] = max(status, known.get(part, status), key=lambda each: each.rank)
        return {part: self._leader(part, known.get(part)) for part in parts}

    async def _standings(self, parts: list[int]) -> list[tuple[int, ReplicaStatus]]:
        """Ask all others for copies that this member does not have."""
        holders = [
            each for each in self.placement.holders.values() if each != self.me and self.placement.is_present(each)
        ]
        answers = await asyncio.gather(
            *(self.ask(each, "standings", parts) for each in holders), return_exceptions=True
        )
        return [
            (part, unpack_status(fields))
            for answer in answers
            if isinstance(answer, list)
            for part, fields in zip(answer[::2], answer[1::2], strict=True)
        ]

    def _leader(self, part: int, status: ReplicaStatus | None) -> str:
        if status is None:
            return self.placement.first(self.placement.wanted(part))
        leader = status.term.leader
        if leader in voters_of(status.sets) and self.placement.is_present(leader):
            return name_of(leader)
        return self.placement.first(voters_of(status.sets)) or self.placement.first(self.placement.wanted(part))

    # -- the end

    async def _hand_over(self, deadline: float) -> None:
        """Let others hold the copies of this member before it leaves the ring."""
        self._node.ring.presence.put(META_KEY, "")
        with suppress(TimeoutError):
            async with asyncio.timeout_at(deadline):
                while self.placement.holders and self._is_needed():  # noqa: ASYNC110 - others take the copies over
                    await asyncio.sleep(_PAUSE)

    def _is_needed(self) -> bool:
        return any(self.me in voters_of(replica.sets) for replica in self.replicas.copies.values())

    async def aclose(self) -> None:
        """Write what waits, and release the disk."""
        for unfollow in self._unfollow:
            unfollow()
        if self.on_end is not None:
            await self.on_end()
        self._fast_path.close()
        self.leadership.close()
        self._release_moved()
        try:
            await self._journal.aclose()  # one of the tasks writes for it
        finally:  # a slow disk may take longer than an actor has for its end
            await self._tasks.aclose()
