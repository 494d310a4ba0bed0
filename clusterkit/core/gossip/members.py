"""Members as users see them, and the events about them.

A `Member` combines the ring entry of a node (address, weight, metadata) with its liveness (state,
ready). `changes` compares two views of a member and returns the events, so that each change is
reported once and in order: `MemberJoined` comes first, and after each `MemberUp` comes
one of `MemberDown`, `MemberLeft` and `MemberRemoved` before the `MemberUp` of the next incarnation.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from functools import partial
from types import MappingProxyType
from typing import Any, ClassVar

from clusterkit.base.event_queue import Lagged as Lagged  # noqa: PLC0414 - all events of members are imported from here
from clusterkit.base.identity import NodeId
from clusterkit.hashring.ring import HashRing

_NOTHING: Mapping[str, Any] = MappingProxyType({})
PARENT_KEY = "clusterkit.parent"
"""The metadata key in which a node from ``Node.start_processes`` has its parent's ``name@host:port``."""
FAMILY_KEY = "clusterkit.family"
"""The metadata key for a number that a parent and its children share. A restarted parent has another one."""
SETUP_KEY = "clusterkit.setup"
"""The metadata key of a member whose setup is running (`core.gossip.setup`). It is false while that leaves."""
REPLICA_KEY = "clusterkit.replica"
"""The metadata key of a member that uses the replicated store (`clusterkit.services.store.replication.presence`)."""
REPLACED = "another node has its address"
"""The beginning of `Member.why` for a member whose port another process has taken."""
ENDED = ("stopped", "connection refused", REPLACED)
"""The beginnings of `Member.why` that prove the end of a process on this machine. Elsewhere, a firewall may refuse."""
NOT_ANSWERED = "has not answered yet"
"""`Member.why` for an inserted node, until it either joins or is found to be unreachable."""


class State(StrEnum):
    """The state of a member, as this node believes it to be."""

    ALIVE = "alive"
    SUSPECT = "suspect"
    DOWN = "down"
    LEFT = "left"


_OUT = (State.DOWN, State.LEFT)  # looking up the members of an enum is slow, and large rings do it very often


@dataclass(frozen=True, slots=True)
class Member:
    """One member of the ring.

    ``node.incarnation`` is 0 for a node that was inserted and has not joined yet. Such a node is down.
    ``ready`` comes from the member's own health check. ``why`` is the reason if it is down.

    ``state`` is its `State`, ``weight`` decides its share of the keys, and ``meta`` has the values that it has
    published with `GossipRing.announce`.

    >>> node = NodeId("a", "127.0.0.1", 7022, 1)
    >>> len({Member(node), Member(node), Member(node, meta={"tags": ["db"]})})
    2
    """

    node: NodeId
    state: State = State.ALIVE
    ready: bool = True
    weight: int = 1
    meta: Mapping[str, Any] = field(default_factory=lambda: _NOTHING, hash=False)
    why: str = ""

    @property
    def name(self) -> str:
        """The member's name, which is unique in the ring."""
        return self.node.name

    @property
    def parent(self) -> str:
        """The name of the member whose ``start_processes`` has started this one. Empty if this member is no child."""
        parent = self.meta.get(PARENT_KEY)
        return parent.partition("@")[0] if isinstance(parent, str) else ""

    @property
    def is_out(self) -> bool:
        """Whether the member takes no requests: it is down, or leaving."""
        return self.state in _OUT

    @property
    def verdict(self) -> str | None:
        """The reason why calls to the member fail immediately, or None if they do not.

        Calls to a node that has just been inserted wait for its connection.

        >>> node = NodeId("a", "127.0.0.1", 7022, 1)
        >>> Member(node).verdict, Member(node, State.DOWN, why="stopped").verdict, Member(node, State.LEFT).verdict
        (None, 'stopped', 'left')
        """
        return (self.why or self.state.value) if self.is_out and self.why != NOT_ANSWERED else None

    @property
    def available(self) -> bool:
        """Whether lookups with ``alive=True`` may return the member: it is alive or suspect, and ready."""
        return self.ready and not self.is_out


def has_state_directory(member: Member) -> bool:
    """Return whether a member uses a store, and keeps its replicas on disk or waits for a directory that does."""
    entry = member.meta.get(REPLICA_KEY)
    return isinstance(entry, Mapping) and bool(entry.get("disk") or entry.get("dir"))


def is_starting(member: Member) -> bool:
    """Return whether a member is live and in its setup, and so is expected to become available."""
    return member.meta.get(SETUP_KEY) is True and not member.is_out


@dataclass(frozen=True, slots=True)
class MemberJoined:
    """A new node is in the ring: it joined, or was inserted. An inserted node is down until its `MemberUp`."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberUp:
    """A member is alive: it is new, has restarted, or is no longer suspect or down."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberSuspect:
    """A member does not answer. `MemberUp` or `MemberDown` follows, within seconds unless this node is cut off.

    The event is repeated if the member stays silent for so long that `GossipRing.quorum` stops counting it.
    """

    member: Member


@dataclass(frozen=True, slots=True)
class MemberDown:
    """A member is unreachable, or its process has stopped. It stays in the ring until it is removed.

    ``member.why`` is "stopped" if it closed without leaving, and "restarted" if it has restarted or joined again.
    """

    member: Member


@dataclass(frozen=True, slots=True)
class MemberLeft:
    """A member left the ring."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberRemoved:
    """A member was removed from the ring. If that member is this node, it has stopped taking part."""

    member: Member


@dataclass(frozen=True, slots=True)
class MemberUpdated:
    """The weight, metadata, address or readiness of a member changed."""

    member: Member


@dataclass(frozen=True, init=False)
class RingChanged:
    """Keys have new owners: ``moved`` is their share of all keys, from 0 to 1.

    ``before`` and ``after`` are the hash rings of all members, as `GossipRing.snapshot` returns them. They are not
    fields, so comparisons and ``asdict`` leave them out. They are empty in an event that was made without them.

    Only joins, leaves, removals and changes of weight cause this event. While a node listens for it or has an event
    stream open, each change costs a comparison of two hash rings.
    """

    __slots__ = ("_rings", "moved")

    moved: float
    _rings: ClassVar[tuple[HashRing[NodeId], HashRing[NodeId]]]  # each event has its own, which is not a field

    def __init__(
        self, moved: float, *, before: HashRing[NodeId] | None = None, after: HashRing[NodeId] | None = None
    ) -> None:
        rings = tuple(HashRing() if ring is None else ring for ring in (before, after))
        object.__setattr__(self, "moved", moved)
        object.__setattr__(self, "_rings", rings)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial(type(self), before=self.before, after=self.after), (self.moved,)

    @property
    def before(self) -> HashRing[NodeId]:
        """The hash ring before the change."""
        return self._rings[0]

    @property
    def after(self) -> HashRing[NodeId]:
        """The hash ring after the change."""
        return self._rings[1]


MemberEvent = MemberJoined | MemberUp | MemberSuspect | MemberDown | MemberLeft | MemberRemoved | MemberUpdated

_Enters = type[MemberUp] | type[MemberSuspect] | type[MemberDown] | type[MemberLeft]
_ENTERS: dict[State, _Enters] = {
    State.ALIVE: MemberUp,
    State.SUSPECT: MemberSuspect,
    State.DOWN: MemberDown,
    State.LEFT: MemberLeft,
}


def changes(before: Member | None, after: Member | None) -> list[MemberEvent]:
    """Return the events that lead from the view ``before`` of one member to the view ``after``.

    ``before`` or ``after`` is None if the member is not in the ring in that view.

    >>> node = NodeId("a", "127.0.0.1", 7022, 1)
    >>> [type(event).__name__ for event in changes(None, Member(node))]
    ['MemberJoined', 'MemberUp']
    >>> changes(Member(node), None)[0].member.name
    'a'
    """
    if before == after:
        return []
    if before is None:
        assert after is not None
        joined = MemberJoined(after)
        # Incarnation 0 means that it was inserted, and has not joined yet.
        return [joined, _ENTERS[after.state](after)] if after.node.incarnation else [joined]
    if after is None:
        return [MemberLeft(before) if before.state is State.LEFT else MemberRemoved(before)]
    if before.node.incarnation != after.node.incarnation:
        return _reborn(before, after)
    if after.why == NOT_ANSWERED:  # it is up only once its own entry has arrived
        return [MemberUpdated(after)]

    # Programs remove members on `MemberDown`, so an inserted node causes that event only once it is found unreachable.
    is_new_state = before.state is not after.state or before.why == NOT_ANSWERED
    entered: list[MemberEvent] = [_ENTERS[after.state](after)] if is_new_state else []
    same = all(getattr(before, name) == getattr(after, name) for name in ("node", "weight", "meta", "ready"))
    return entered if same else [*entered, MemberUpdated(after)]


def _reborn(before: Member, after: Member) -> list[MemberEvent]:
    """Return the events for a member that has a new incarnation."""
    if before.state is State.LEFT:
        return changes(None, after)
    kind = _ENTERS[after.state] if after.node.incarnation else MemberUpdated  # it was inserted again
    return [*replaced(before), kind(after)]


def replaced(before: Member) -> list[MemberEvent]:
    """Return a `MemberDown` for an incarnation that was replaced, or no event if it was out or had never joined."""
    if before.is_out or not before.node.incarnation:
        return []
    return [MemberDown(Member(before.node, State.DOWN, False, before.weight, before.meta, "restarted"))]
