"""`GossipRing`, the public API of a node's ring: ``node.ring``.

Joining and leaving are in `clusterkit.core.gossip.join`, decisions about members in
`clusterkit.core.gossip.protocol.membership`. docs/guides/membership.md has the guarantees.
"""

import logging
from collections.abc import Awaitable, Callable, Collection, Sequence
from contextlib import AbstractContextManager
from dataclasses import replace
from typing import Any, TypeVar

from clusterkit.base.checks import Duration, check_seconds, to_seconds
from clusterkit.base.event_queue import LatestEvents
from clusterkit.base.identity import NodeId, is_automatic_fence, is_same_start
from clusterkit.core.gossip.discovery import GroupContacts, NodeLike, Seeds, name_of, parse_node
from clusterkit.core.gossip.join import JoinedRing
from clusterkit.core.gossip.key_owners import KeyMoves, KeyOwners
from clusterkit.core.gossip.members import SETUP_KEY, Member, MemberEvent, MemberJoined, RingChanged, State
from clusterkit.core.gossip.metadata import Check, OwnMetadata, watch_health
from clusterkit.core.gossip.protocol.events import GoodbyeReceived, Insert, Remove, SetMetadata, SetReady, SetWeight
from clusterkit.core.gossip.ring_events import CALLBACK_EVENTS, RingEvent
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.core.kernel.events import LinkDown, LinkUp
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.listeners import EventStream, Listeners
from clusterkit.errors import NameConflict, UnknownNode, UsageError
from clusterkit.hashring.nodes import checked_weight
from clusterkit.hashring.ring import HashRing
from clusterkit.hashring.tokens import Key
from clusterkit.runtime import Tasks, now

logger = logging.getLogger("clusterkit.ring")

E = TypeVar("E")
_MESH = 256  # the largest ring that a full mesh is designed for


class GossipRing:
    """The ring that a node is in: its members, the owners of keys, and events about both.

    Each node has one, as ``node.ring``. Outside a ring it has one member, the node itself, which
    owns all keys. A node that was removed from its ring owns none, until it has joined again or called `leave`.
    Reading costs no I/O: the results reflect this node's current view, and the views of members that can reach each
    other converge within seconds.

    Nodes are given as `NodeId`, as ``name``, or as ``name@host:port``.

    Concurrent changes by different members are all kept, unless they were known only to a removed member or to the
    loser of a name conflict. Of two concurrent changes to one member's address or weight, the later one wins. The wall
    clock decides that, so a node with a wrong clock always wins or always loses.

    A ring remembers who has left, so that an outdated node cannot bring them back. After 2,000 names, it begins to
    forget the oldest. From then on, an unknown process may be one of the forgotten members. To be safe, a process that
    started earlier than a forgotten member is treated as removed, and must call `join` again. In a group it logs a
    warning, and you must restart it. That also holds for the members of another ring that merges with this one.
    """

    def __init__(self, kernel: Kernel, state_directory: StateDirectory) -> None:
        self._kernel = kernel
        self._tasks = Tasks(f"health/{kernel.id.name}")
        self._listeners: Listeners[RingEvent] = Listeners(CALLBACK_EVENTS, logger, kernel.events.callbacks.tasks)
        self.own_metadata = OwnMetadata(self._announce, lambda ready: self._publish(SetReady(ready)))
        """This node's metadata and readiness, and the services that follow the members."""
        self.state_directory = state_directory
        """The directory in which this node keeps state between restarts."""
        self.unreached: Callable[[], Sequence[str]] = tuple
        """Returns the names of the members that only the database knows, and that a publication therefore misses."""
        self._joined = JoinedRing(kernel, state_directory, self.own_metadata, self._notify, self._refresh)
        self.departure = self._joined.departure
        """The first steps of closing. Not part of the public interface."""
        self._followed: Member | None = None  # the member in the last event; `_follow` has been called for it
        self._keys = KeyOwners(self._owner, self._last_resort, self._why_no_owners, self._is_starting)
        self._keys.follow(kernel.id.name)  # outside a ring it owns all keys
        self._moves = KeyMoves(self._keys, self._listeners)
        kernel.events.on(LinkUp, self._listeners.notify)
        kernel.events.on(LinkDown, self._listeners.notify)

    # -- joining, leaving and changing the ring

    async def join(
        self,
        ring_id: str | None = None,
        seeds: Seeds = (),
        timeout: Duration = 10.0,
        *,
        alone: bool = False,
        wait: bool = False,
    ) -> None:
        """Join a ring through any of its members.

        ``seeds`` are ``host:port``, ``name@host:port`` or ``dns+tcp://host:port`` (all addresses of the
        name), or a callable that returns them. Without ``ring_id``, id and seeds come from CLUSTERKIT_RING and
        CLUSTERKIT_SEEDS. Returns when a member has accepted this node. Without seeds it returns immediately, and the
        ring consists of this node and any members recorded in the state directory.

        `join` waits for seeds that are not up yet, so members may start in any order. If nothing listens at any seed
        for a second, it logs a hint, unless ``wait`` says that this is expected. With ``alone``, it returns if no seed
        is up, and this node is then the ring's only member; nodes that do so at the same time end up in one ring. Such
        a node has a store only once it has evidence that no store exists elsewhere
        (docs/contributing/design/formation.md).

        Raises `JoinTimeout` if no member accepts this node within ``timeout`` seconds: the node is then a ring of one,
        keeps dialling, and may `join` again.
        Raises `NameConflict` immediately if another live member has this node's name. If every seed
        refuses permanently, raises `WrongRing`, `VersionMismatch` or `AuthFailed`, and the node is not in a ring.
        Raises `AlreadyInRing` and `ConfigError` before anything has changed. A node that joined CLUSTERKIT_RING when it
        opened may still call this, for that ring or another one.

        Write an IPv6 address in brackets. If a plain host name has several addresses, the first to answer is used. At
        most 256 addresses are tried. A callable may be async, is called for each attempt, and has five seconds to
        return. Its errors are logged. Neither such an error nor a name that does not resolve affects the other seeds.
        """
        await self._joined.join(ring_id, seeds, to_seconds("timeout", timeout), alone=alone, wait=wait)

    async def leave(self, timeout: Duration | None = None) -> None:
        """Hand this node's data over, as a normal close does, and leave the ring. Its actors keep running.

        Waits up to ``timeout`` seconds for each of these: the messages that this node's actors have accepted, the
        `before_leave` callbacks, and the move of stores and actors by key. The default is `Config.drain_timeout`. It
        then notifies the members, sends what is queued, and closes the links. Those steps wait for ``timeout`` too, or
        by default for two seconds. The node may `join` again afterwards. Does nothing outside a ring.

        Raises `NotHandedOver` if a callback has failed or the time has run out, while another member could take the
        data. The node then stays a member. With ``timeout=0`` it does not wait, and its data may be lost.

        If the call is cancelled before stores, caches and actors by key have moved, the node stays a member and takes
        its share again. If it is cancelled later, the node finishes leaving before the cancellation is raised, and `id`
        is then empty.
        """
        await self._joined.leave(None if timeout is None else to_seconds("timeout", timeout))

    async def insert(self, *nodes: NodeLike, weight: int | None = None) -> None:
        """Add nodes to the ring, each as ``name@host:port`` or `NodeId`. A node takes part as soon as it runs.

        Until it has answered, a node is listed as down, and `alive` and `quorum` do not count it.
        A node that was removed and still runs is invited to join again. A node that is in another ring, or in no ring,
        is shown as down with that reason. For a node that is already a member, only the weight is set. Raises
        `UsageError` if a member of that name has another address.

        If the node is in a separate ring with the same id, the two rings merge.
        """
        driver = self._joined.check()
        parsed = [parse_node(node) for node in nodes]
        if weight is not None:
            checked_weight(weight)
        for node in parsed:
            if (known := self.get(node)) is not None and known.address != node.address:
                raise UsageError(f"{node.name!r} is a member at {known.address}, not {node.address}: remove it first")
        for node in parsed:
            driver.step(Insert(node, weight))

    async def remove(self, *nodes: NodeLike) -> None:
        """Remove members from the ring. A running member gets `MemberRemoved` for itself, and stops taking part.

        Their replicas of stores are abandoned. A partition that is left without a quorum continues from the surviving
        replicas, and reports `StoreDataLoss`.

        A `NodeId` from this ring names one incarnation: if that member has restarted since, the new process stays.
        A member that was removed automatically no longer returns by itself. Any other former member is skipped.
        Raises `UnknownNode` for any other name that is not a member, and `UsageError` for this node itself (use
        `leave`). In both cases no member is removed.

        A removal on one side of a network split also removes a member of that name on the other side, however much
        later the sides meet. A removal of a member that is just returning can be lost, so wait for its `MemberUp`.

        A removed node logs a warning when it reaches the others again. From then on, `find` raises `EmptyRing`, `range`
        and `snapshot` are empty, and `quorum` is false. `RingChanged` reports that all keys have moved, with an empty
        ring as ``after``. The node runs no actors by key, and its caches load each value themselves. That lasts until
        it is a member again, or until it calls `leave` to work alone. A `join` without a seed starts a second cluster.
        """
        driver = self._joined.check()

        # Skip the former members, and check all other names before the first removal.
        left_behind = self.departure.reported.left_behind
        former = {name for name in map(name_of, nodes) if self.last_removed(name) or name in left_behind}
        present = [node for node in nodes if self.member(node) or name_of(node) not in former]
        names = list(dict.fromkeys(self._known(node).name for node in present if not self._has_successor(node)))
        if self._kernel.id.name in names:
            raise UsageError("a node cannot remove itself: call `await node.ring.leave()`")

        for node in nodes:
            if self.may_return(node):
                driver.step(Remove(name_of(node)))
        for name in names:
            member = self._known(name)
            driver.step(Remove(name))
            self.own_metadata.removed(member)

    async def update(self, node: NodeLike, *, weight: int | None = None) -> None:
        """Set the weight of a member, 1 to 1,000: its share of the keys. Without ``weight``, the member keeps its own.

        The weight outlasts a restart, unless the member has `Config.weight`. Raises `UnknownNode`, `ConfigError`.

        Of two updates, the later one counts. A member keeps its weight over a crash, a normal stop and an automatic
        removal, and its state directory records it. Without one, the members that saw it go remember the weight for a
        day, or until they restart themselves. A member that has stopped normally, or was removed automatically, can
        lose the later updates if it returns with an outdated state directory. Without a state directory, it returns
        with weight 1 if the seed that accepts it does not remember the weight.

        An operator's `remove` resets the weight, but not the one that a member has kept since it left the ring, even if
        it was inserted again meanwhile. Each worker of a group gets the `Config.weight` of its settings, and the
        children of ``start_processes`` do not inherit it.
        """
        driver, member = self._joined.check(), self._known(node)
        if weight is not None:
            driver.step(SetWeight(member.name, checked_weight(weight)))

    async def meet(self, node: NodeLike, timeout: Duration = 10.0) -> None:
        """Merge this ring with the ring of the node at an address, ``host:port`` or ``name@host:port``.

        Once that node has accepted this node, `meet` waits up to two more seconds until both know the same members.
        Both rings must have the same id. Raises the reason of a refusal (`WrongRing`, `NotInRing`, ...),
        `JoinTimeout`, or the `OSError` of the dial. It does not bring back a removed node: use `insert` for that.
        """
        await self._joined.meet(node, to_seconds("timeout", timeout))

    async def converged(self, timeout: Duration = 5.0) -> None:
        """Wait until every live member has confirmed that it has the same view as this node.

        Raises `NotConverged`, which names the members that differ.
        """
        await self._joined.check().converged(to_seconds("timeout", timeout))

    def before_leave(self, callback: Callable[[], Awaitable[object]]) -> Callable[[], None]:
        """Await ``callback()`` before this node leaves its ring or closes normally. Returns a function that removes it.

        Use it to hand data over. By then, `find` and `snapshot` with ``alive=True`` name the new owners, here and on
        the other members, unless no other member is usable. The node still answers, and its links and actors work.

        All callbacks run concurrently. They are cancelled after `Config.drain_timeout`, or after the ``timeout`` that
        is passed to `leave`. That, or an error of a callback, is logged. A closing node then continues, and `leave`
        raises `NotHandedOver`.
        """
        return self.departure.add(callback)

    # -- members

    @property
    def id(self) -> str:
        """The ring's id; empty outside a ring."""
        return self._joined.id

    @property
    def members(self) -> list[Member]:
        """All members, sorted by name, including this node and members that are down."""
        running = self._joined.membership
        return list(running.members.values()) if running is not None else [self._alone()]

    @property
    def nodes(self) -> list[NodeId]:
        """The ids of all members, sorted by name."""
        return [member.node for member in self.members]

    @property
    def alive(self) -> list[NodeId]:
        """The ids of the members that this node can reach now, including itself, sorted by name.

        Like `quorum`, it leaves out members that have long been silent, or that only the state directory lists.
        It includes members that are not ready, which lookups with ``alive=True`` skip. So a listed member may be
        leaving, and be gone by the time that a loop reaches it. A plain `Ref.cast` to it then raises `NodeDown`, which
        can crash the sending actor during a deploy. Use `Node.abcast` or `Node.multicall`, or `Ref.try_cast` in a loop.
        """
        unheard = self._unheard
        return [member.node for member in self.members if member.name not in unheard and self._reaches(member)]

    def get(self, node: NodeLike) -> NodeId | None:
        """Return the id of a member, or None if it is not in the ring."""
        member = self.member(node)
        return member.node if member else None

    def member(self, node: NodeLike) -> Member | None:
        """Return a member with its state, weight and metadata, or None if it is not in the ring."""
        name, running = name_of(node), self._joined.membership
        if running is not None:
            return running.members.get(name)
        return self._alone() if name == self._kernel.id.name else None

    def has(self, node: NodeLike) -> bool:
        """Return whether a node is in the ring, even if it is down."""
        return self.member(node) is not None

    def __contains__(self, node: object) -> bool:
        return isinstance(node, (NodeId, str)) and self.has(node)

    def __len__(self) -> int:
        running = self._joined.membership
        return 1 if running is None else len(running.members)

    def weight(self, node: NodeLike) -> int:
        """Return the weight of a member; raises `UnknownNode`."""
        return self._known(node).weight

    @property
    def weights(self) -> dict[str, int]:
        """The weights of all members by name."""
        return {member.name: member.weight for member in self.members}

    def quorum(self, least: int | None = None) -> bool:
        """Return whether at least ``least`` members are alive, by default more than half of all members.

        A suspect counts as alive until it has been silent for about `Timers.suspicion_most`. Members that are down
        count towards the total until they are removed. The result is only this node's view: for up to ten seconds with
        the default timers, both sides of a network split may see a quorum. The children of ``Node.start_processes``
        do not count, and neither do members that this node only knows from its state directory.
        A removed node has no majority until a member accepts it again, or its `join` or `leave` returns.

        When a probe fails, this node probes all members simultaneously, directly and through each other. Those that
        stay silent for `Timers.suspicion_most` (6 seconds) become suspect on this node, and stop counting. In some
        rings that takes longer. In a simulated cluster, a member that is cut off loses its quorum after these times:

        - With ``Timers.wan()``, about 28 s.
        - Among blocking nodes, which may be silent for 15 s, about 16 s.
        - Just after a join, up to 15 s with 64 members, and up to 30 s with 256.

        Any time for which this node's event loop is blocked comes on top. A node that still hears the others but cannot
        send needs about 11 s, because its wait begins only when they have marked it down. A node that joins during the
        split first dials the members, a few at a time, so above 16 members it needs about 0.7 s for each.
        """
        if least is None and self._joined.is_removed:
            return False

        # A machine must not gain a majority by starting processes (rule 2 for children).
        members = [member for member in self.members if not member.parent]
        unheard = self._unheard
        alive = sum(not member.is_out and member.name not in unheard for member in members)
        return alive >= least if least is not None else 2 * alive > len(members)

    def _report_end(self, child: NodeId, *, left: bool) -> None:
        """Say goodbye for a child whose process has ended (rule 3 for children)."""
        if self._joined.membership is not None and self._joined.driver is not None:
            self._joined.driver.step(GoodbyeReceived(child.name, child.incarnation, left))

    # -- owners of keys

    def find(self, key: Key, *, alive: bool = False) -> NodeId:
        """Return the member that owns a key. With ``alive``, the first in preference order that is up and ready.

        Raises `EmptyRing` while this node is removed from its ring, and with ``alive`` if no member is up and ready.
        After an automatic removal, all lookups instead count the former members, until the node has joined again.

        While ``clusterkit start --app`` or a web lifespan runs a setup on this node, lookups here also count all
        members that are in their setups. A node that is leaving counts them if no other member is ready.
        """
        return self._keys.find(key, alive=alive)

    def range(self, key: Key, n: int = 3, *, alive: bool = False) -> tuple[NodeId, ...]:
        """Return the first ``n`` members in the preference order of a key; fewer if there are fewer.

        The result is empty while this node is removed from its ring, unless the removal was automatic.
        """
        return self._keys.range(key, n, alive=alive)

    def snapshot(self, *, alive: bool = False) -> HashRing[NodeId]:
        """Return a copy of the hash ring, which later changes of the members do not affect.

        With ``alive``, the copy has only the members that are up and ready, and may be empty. The copy's ``find``
        returns the same owner as a call of `find` at this moment with the same ``alive``. The copy is empty while this
        node is removed from its ring, unless the removal was automatic.
        """
        return self._keys.snapshot(alive=alive)

    def next(self, node: NodeLike, n: int = 2) -> tuple[NodeId, ...]:
        """Return the ``n`` members that follow a member on the hash ring; raises `UnknownNode`."""
        return self._keys.hashes.next(name_of(node), n)

    def prev(self, node: NodeLike, n: int = 2) -> tuple[NodeId, ...]:
        """Return the ``n`` members that precede a member on the hash ring; raises `UnknownNode`."""
        return self._keys.hashes.prev(name_of(node), n)

    # -- events

    def on(self, kind: type[E], callback: Callable[[E], object]) -> Callable[[], None]:
        """Call ``callback`` with each event of a type, immediately and in order. Returns a function that removes it.

        The types: `MemberJoined`, `MemberUp`, `MemberSuspect`, `MemberDown`, `MemberLeft`, `MemberRemoved`,
        `MemberUpdated`, `RingChanged`, `LinkUp`, `LinkDown`, and the error `NameConflict`.

        ``event.member`` is the member after the change. `LinkUp` and `LinkDown` say nothing about membership.

        A `MemberDown` with ``why="restarted"`` is about a process that has already been replaced. To remove the process
        that an event is about, pass ``event.member.node`` to `remove`. That id never removes a later process, whereas a
        name means whichever process has it now.

        When this node returns to a ring, it gets `MemberJoined` for every member, and these events for what it missed:

        - If a member has left or was removed: `MemberRemoved`, unless the ring has lost that record, as by restarting
          all of its nodes.
        - If a member has restarted or joined again: `MemberDown` with ``why="restarted"``, and then `MemberJoined`.
        - If this node has moved to a ring with another id: `MemberLeft` for each former peer that is not in that ring.

        An actor that has called ``monitor_nodes`` gets a `MemberDown` in all three cases, if that member was up before.
        """
        if kind is RingChanged:
            self._moves.begin()
        return self._listeners.on(kind, callback)

    def events(self, *, limit: int = 1_000) -> EventStream[RingEvent]:
        """Return a stream of all events from now on, for ``async for``.

        If more than ``limit`` events are unread, the oldest are dropped and the stream yields a `Lagged`.
        """
        self._moves.begin()
        return self._listeners.stream(LatestEvents(limit))

    # -- this node's readiness and metadata

    @property
    def ready(self) -> bool:
        """Whether this node is ready for work: lookups with ``alive=True`` skip nodes that are not."""
        return self.own_metadata.ready

    def set_ready(self, ready: bool) -> None:
        """Tell the members whether this node is ready for work. A node is ready by default.

        ``clusterkit start --app`` and the web lifespans keep a node from getting keys during its setup. A call of this
        method, or the first answer of `check_health`, ends that wait. Neither changes `Node.ready`.
        """
        self.own_metadata.set_ready(ready)

    def announce(self, key: str, value: Any) -> None:
        """Publish a value for this node, which all members can read in `Member.meta`. None removes it.

        It is published in every ring that this node joins. All keys and values together may take 4,096 bytes when
        packed. Raises `UsageError` above that size, `UnsupportedPayload` for a value that cannot be sent, and
        `ConfigError` for a reserved key.
        """
        self.own_metadata.announce(key, value)

    def check_health(self, check: Check, interval: Duration = 1.0) -> None:
        """Call ``check`` every ``interval`` seconds until the node closes, and `set_ready` to its answer.

        If it raises, or takes longer than ``interval``, the node is not ready.
        """
        interval = check_seconds("interval", interval, allow_infinite=True)
        self._tasks.spawn(watch_health(check, interval, self.set_ready, "this node"), "health")

    # -- for the node and its services, and not for programs

    def end_streams(self) -> None:
        """Close all event streams, including any that are opened later."""
        self._listeners.close()

    async def aclose(self, *, leave: bool, deadline: float) -> None:
        """Leave the ring, or only stop, when the node closes."""
        await self._joined.aclose(leave=leave, deadline=deadline)
        await self._tasks.aclose()
        self.end_streams()

    def belong_to_group(self, contacts: GroupContacts | Seeds) -> None:
        """Also dial these nodes when joining."""
        self._joined.group = contacts if isinstance(contacts, GroupContacts) else GroupContacts("", contacts)

    def discover_through(self, recorded: Seeds) -> None:
        """Also dial the members that a database lists, in any ring that this node joins."""
        self._joined.recorded = recorded

    def is_outside(self, seed: str) -> bool:
        """Return whether the node at a seed has answered that it is not in this ring."""
        return self._joined.dialer.is_outside(seed)

    async def join_preset(self, ring_id: str, seeds: Seeds) -> None:
        """Join the ring that the environment names. A later `join` of the program takes precedence."""
        await self._joined.join_preset(ring_id, seeds)

    @property
    def is_group(self) -> bool:
        """Whether this node belongs to a group, as ``Node("shop")`` does."""
        return self._joined.group is not None

    @property
    def has_seeds(self) -> bool:
        """Whether the program has given seeds for this ring."""
        return self._joined.has_seeds

    @property
    def unformed(self) -> str:
        """Why this node may not have found its cluster, as text that follows the node's name. Empty if it has."""
        return self._joined.evidence.unformed

    @property
    def rejection(self) -> str:
        """The reason why this node cannot create a store while seeds reject it, worded like `unformed`.

        It is empty if no rejecting seed prevents the creation.
        """
        return self._joined.evidence.rejection

    @property
    def is_forced(self) -> bool:
        """Whether an operator or a setting says that this is the first start, even if the seeds are silent."""
        return self._joined.evidence.is_forced

    def first_start(self) -> AbstractContextManager[None]:
        """Force a first start during a ``with`` block."""
        return self._joined.evidence.first_start()

    def warn_if_forced(self) -> None:
        """Log a warning if the store is being created only because a first start is forced."""
        self._joined.evidence.warn_if_forced()

    @property
    def isolation(self) -> str:
        """Why this node may be cut off from a cluster that it has never met, as a sentence. Empty if it is not."""
        reason = self._joined.evidence.isolation
        return f"node {self._kernel.id.name} {reason}" if reason else ""

    @property
    def _unheard(self) -> Collection[str]:
        """The names of the members that count towards no quorum, although there may be no verdict on them yet."""
        running = self._joined.membership
        return () if running is None else running.unheard

    def trust_storage(self, is_reached: Callable[[], bool]) -> None:
        """Report no `isolation` while ``is_reached`` says that this node reaches the cluster's storage."""
        self._joined.evidence.reaches_storage = is_reached

    @property
    def exclusion(self) -> str:
        """Why this node must not serve shared state right now, as text for an error message. Empty if it may."""
        return self._joined.exclusion

    @property
    def removal(self) -> str:
        """Why this node knows no owner of a key, as an error message. Empty unless it was removed from its ring."""
        return self._joined.removal

    @property
    def has_former_ring(self) -> bool:
        """Whether the state directory lists other members, and this node has not tried to join them yet."""
        return self._joined.has_former_ring

    @property
    def is_discovering(self) -> bool:
        """Whether this node has found nodes of its group that are not members yet."""
        members = {(node.host, node.port) for node in self.nodes}
        table = self._joined.dialer.table
        return self.is_group and any((seed.host, seed.port) not in members for seed in table.answering)

    @property
    def awaits_seeds(self) -> bool:
        """Whether a slow seed may still add members. Nodes that join together can accept each other first."""
        return self._joined.dialer.expects_others(self.nodes)

    @property
    def awaits_callers(self) -> bool:
        """Whether this node has just started alone, at an address that a running ring would soon dial."""
        return self._joined.evidence.awaits_callers

    @property
    def has_just_joined(self) -> bool:
        """Whether the news of members that joined at the same moment may still be on its way."""
        return now() < self._joined.settles_at

    def last_removed(self, name: str) -> int:
        """Return the highest incarnation of ``name`` that has left the ring or was removed, or 0 if there is none."""
        running = self._joined.membership
        return 0 if running is None else running.ring.fence(name)

    def may_return(self, node: NodeLike) -> bool:
        """Return whether a node is out of the ring only because it was removed automatically."""
        fence = self.last_removed(name_of(node))
        is_meant = not isinstance(node, NodeId) or not node.incarnation or is_same_start(node.incarnation, fence)
        return is_meant and is_automatic_fence(fence) and not self.has(node)

    # -- private

    def _is_in_touch(self, name: str) -> bool:
        """Return whether a member is alive, and this node has been awake to see that."""
        member, running = self.member(name), self._joined.membership
        return bool(running and member and member.state is State.ALIVE and not running.has_stalled(now()))

    def _reaches(self, member: Member) -> bool:
        name, running = member.node.name, self._joined.membership
        if name == self._kernel.id.name:
            return True
        if member.is_out:
            return False
        if (link := self._kernel.links.get(name)) is not None:
            return not link.out_of_reach
        return running is not None and running.is_waiting(name)  # a message for it would dial it immediately

    def _alone(self) -> Member:
        metadata = self.own_metadata
        return Member(self._kernel.id, ready=metadata.ready, weight=self._joined.weight or 1, meta=metadata.meta)

    def _has_successor(self, node: NodeLike) -> bool:
        """Return whether ``node`` is the id of an incarnation that the ring's member of that name has replaced.

        An unknown successor needs no check, because a removal only covers the incarnations that its author knows.
        """
        ring = self._joined.check().membership.ring
        return isinstance(node, NodeId) and node.name in ring and 0 < node.incarnation < ring.known(node.name)

    def _known(self, node: NodeLike) -> Member:
        if (member := self.member(node)) is None:
            raise UnknownNode(f"no member is named {name_of(node)!r}")
        return member

    def _owner(self, name: str) -> Member | None:
        """Return a member as the lookups see it.

        After an automatic removal they keep the last view, as during the split or pause before it. That removal ends by
        itself, so an error would only kill the tasks that follow the ring, and a ring of one would claim all keys.
        A member that the next run knows counts as it is, because the return itself has no event that would report it.
        """
        view, running = self._joined.last_view, self._joined.membership
        if not view or (running is not None and name in running.members):
            return self.member(name)
        return replace(view[name], node=self._kernel.id) if name == self._kernel.id.name else view.get(name)

    def _why_no_owners(self) -> str:
        return "" if self._joined.last_view else self._joined.removal

    def _is_starting(self) -> bool:
        return self.own_metadata.meta.get(SETUP_KEY) is True

    def _last_resort(self, starting: list[NodeId]) -> list[NodeId]:
        """Return the owners of keys while no member is available. Only a node that has withdrawn to leave finds any.

        They are the members that are ``starting``, or else this node itself if its program says that it is ready.
        """
        if not self.own_metadata.is_leaving or self._joined.is_removed:
            return []
        return starting or ([self._kernel.id] if self.own_metadata.ready else [])

    def _notify(self, event: MemberEvent | NameConflict) -> None:
        if not isinstance(event, NameConflict):
            if isinstance(event, MemberJoined) and len(self) == _MESH + 1:
                logger.warning("ring %s has over %d members, more than its full mesh is designed for", self.id, _MESH)
            self._moves.after(event)
            if event.member is not self._followed:  # one change can cause two events
                self._followed = event.member
                self._follow(event.member.name)
        self._listeners.notify(event)

    def _refresh(self, *, has_returned: bool = False) -> None:
        self._moves.after(has_returned=has_returned)
        for name in self._keys.names | self.weights:
            self._follow(name)

    def _follow(self, name: str) -> None:
        """Notify the key owners and the services that a member may have changed."""
        self._keys.follow(name)
        self.own_metadata.changed(name)

    def _announce(self, packed: bytes) -> None:
        self._publish(SetMetadata(packed))

    def _publish(self, event: SetReady | SetMetadata) -> None:
        """Publish a change of this node's readiness or metadata. Outside a ring, the next `join` does so."""
        if self._joined.membership is not None and self._joined.driver is not None:
            self._joined.driver.step(event)
        self._follow(self._kernel.id.name)
