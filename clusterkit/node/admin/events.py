"""Log a node's events as plain types, and remember when each member entered its current state.

An event is logged in the same iteration of the event loop in which it happens. Links to clients are not logged.
Comparing whole rings is expensive, so changes of key ownership (`RingChanged`) are computed only while a client is
reading events, and for a minute afterwards.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any

from clusterkit.base.identity import NodeId
from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import (
    Member,
    MemberDown,
    MemberEvent,
    MemberJoined,
    MemberLeft,
    MemberRemoved,
    MemberSuspect,
    MemberUp,
    MemberUpdated,
    RingChanged,
    State,
)
from clusterkit.core.kernel.events import LinkDown, LinkUp
from clusterkit.errors import NameConflict
from clusterkit.node.admin.event_log import ClientId, EventLog
from clusterkit.node.admin.replies.ring import EventPage
from clusterkit.runtime import now, wall_time
from clusterkit.services.registry.offers import ServiceChanged, ServiceEvent, ServiceOffline, ServiceOnline
from clusterkit.services.registry.services import Services

_MEMBERS = (MemberJoined, MemberUp, MemberSuspect, MemberDown, MemberLeft, MemberRemoved, MemberUpdated)
_SERVICES = (ServiceOnline, ServiceOffline, ServiceChanged)
READ_FOR = 60.0
"""How many seconds after the last poll a client still counts as reading."""
_MAX_TEXT = 256
_MAX_NODES = 2_048


class EventReporter:
    """Logs the events of one node until `close` is called."""

    def __init__(self, node: Host, services: Services) -> None:
        self._kernel = node.kernel
        self._ring = node.ring
        self._log = EventLog(int(wall_time() * 1e6))
        self._began = now()
        self._states: dict[str, tuple[int, State, float]] = {}  # incarnation, state, since when
        self._nodes: OrderedDict[str, int] = OrderedDict()  # incarnations of the most recently linked nodes
        self._stop_ring_changes: Callable[[], None] | None = None
        self._read_at = 0.0
        of_member: Callable[[Any], object] = self._member
        of_service: Callable[[Any], object] = self._service
        self._ends = [
            *(self._ring.on(kind, of_member) for kind in _MEMBERS),
            *(services.on(kind, of_service) for kind in _SERVICES),
            self._ring.on(LinkUp, self._link_up),
            self._ring.on(LinkDown, self._link_down),
            self._ring.on(NameConflict, self._conflict),
        ]

    def close(self) -> None:
        """Stop logging."""
        for end in self._ends:
            end()
        self.stop_reading()

    # -- reading

    async def poll(self, client: ClientId, cursor: int | None, wait: float) -> EventPage:
        """Return the events after a cursor, as `EventLog.poll` does."""
        self._read_at = now()
        return await self._log.poll(client, cursor, wait)

    def start_reading(self) -> bool:
        """Start logging `RingChanged`. Return False if it was already being logged."""
        self._read_at = now()
        if self._stop_ring_changes is not None:
            return False
        self._stop_ring_changes = self._ring.on(RingChanged, self._moved)
        return True

    @property
    def is_read(self) -> bool:
        """Whether a client polled within the last minute."""
        return now() - self._read_at < READ_FOR

    def stop_reading(self) -> None:
        """Stop logging `RingChanged`."""
        if self._stop_ring_changes is not None:
            self._stop_ring_changes()
            self._stop_ring_changes = None

    def since(self, member: Member) -> float:
        """Return how many seconds a member has been in its state, counting at most from this node's start."""
        incarnation, state, at = self._states.get(member.name, (0, None, self._began))
        is_known = (incarnation, state) == (member.node.incarnation, member.state)
        return now() - (at if is_known else self._began)

    # -- writing

    def _add(self, kind: str, node: NodeId, **fields: Any) -> None:
        self._log.add(wall_time(), kind, node=node.name, incarnation=node.incarnation, **fields)

    def _member(self, event: MemberEvent) -> None:
        member = event.member
        if isinstance(event, MemberRemoved) or (isinstance(event, MemberLeft) and not self._ring.has(member.name)):
            self._states.pop(member.name, None)
        elif self._states.get(member.name, (0, None))[:2] != (member.node.incarnation, member.state):
            self._states[member.name] = member.node.incarnation, member.state, now()
        where = {"host": member.node.host, "port": member.node.port}
        what = {"state": str(member.state), "ready": member.ready, "weight": member.weight, "why": _short(member.why)}
        self._add(type(event).__name__, member.node, **where, **what)

    def _service(self, event: ServiceEvent) -> None:
        offer = event.offer
        fields = {"module": offer.module, "resource": offer.resource, "healthy": offer.healthy}
        why = {"why": _short(event.why)} if isinstance(event, ServiceOffline) else {}
        self._add(type(event).__name__, offer.peer, **fields, **why)

    def _moved(self, event: RingChanged) -> None:
        self._add("RingChanged", self._kernel.id, moved=event.moved)

    def _conflict(self, error: NameConflict) -> None:
        self._add("NameConflict", self._kernel.id, why=_short(str(error)))

    def _link_up(self, event: LinkUp) -> None:
        peer = event.peer
        link = self._kernel.links.get(peer.name)
        if link is None or link.peer.incarnation != peer.incarnation:  # a link to a client
            return
        self._nodes[peer.name] = peer.incarnation
        self._nodes.move_to_end(peer.name)
        if len(self._nodes) > _MAX_NODES:
            self._nodes.popitem(last=False)
        self._add("LinkUp", peer)

    def _link_down(self, event: LinkDown) -> None:
        if self._nodes.get(event.peer.name) == event.peer.incarnation:  # a link reports twice if messages are lost
            self._add("LinkDown", event.peer, why=_short(event.why), lost=event.lost)


def _short(text: str) -> str:
    return text if len(text) <= _MAX_TEXT else f"{text[: _MAX_TEXT - 3]}..."
