"""The pure part of the service registry: which node offers which service.

Each node announces its own services as one list in its metadata. A `Catalogue` holds the services that one node sees,
compares each new view of a member with the one before, and returns the events. `UnreadEvents` holds the unread events
of one slow reader.

Rules:

- A service is online while its node is up and ready and the service is healthy.
- The events of one service of one incarnation alternate: `ServiceOnline`, `ServiceOffline`, `ServiceOnline` ... A
  `ServiceChanged` comes only while the service is online.
- Announcements of other nodes are not trusted: malformed entries are left out, and never raise.
"""

from collections import OrderedDict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

from sortedcontainers import SortedDict

from clusterkit.base.checks import check_count
from clusterkit.base.event_queue import Lagged
from clusterkit.base.identity import NodeId
from clusterkit.base.text import quoted, utf8_size
from clusterkit.core.gossip.members import Member
from clusterkit.core.gossip.replication.packing import encode_meta
from clusterkit.core.values.codecs.singles import is_array
from clusterkit.core.values.message_types import sent_type_of
from clusterkit.core.values.payload import decode
from clusterkit.errors import ConfigError, UnsupportedPayload

META_KEY = "clusterkit.services"
MAX_NAME = 64  # bytes of a module or resource
MAX_REQUIRED = 256  # of one service
_MAX_SERVICES = 512  # more do not fit into the metadata of a node
_NOTHING: Mapping[str, Any] = MappingProxyType({})

Service = tuple[str, str]
"""Module and resource, which identify a service on its node."""
Place = tuple[str, str, str]
"""Node name, module and resource. All lists of offers are sorted by this key."""


@dataclass(frozen=True, slots=True)
class Offer:
    """One service of one node, as this node sees it.

    ``peer`` is the node that offers it, ``module`` the name of the actor to call there, ``resource`` what it provides.
    ``healthy`` is the last result of its health check.

    >>> offer = Offer(NodeId("gate-1", "10.0.0.5", 7022, 3), "gate", "gate", requirements=("data",))
    >>> offer.place, offer.healthy
    (('gate-1', 'gate', 'gate'), True)
    """

    peer: NodeId
    module: str
    resource: str
    requirements: tuple[str, ...] = ()
    meta: Mapping[str, Any] = field(default_factory=lambda: _NOTHING, hash=False)
    healthy: bool = True

    @property
    def service(self) -> Service:
        """Module and resource."""
        return self.module, self.resource

    @property
    def place(self) -> Place:
        """Node name, module and resource: the sort key of all lists of offers."""
        return self.peer.name, self.module, self.resource


@dataclass(frozen=True, slots=True)
class ServiceOnline:
    """A service can be used: it was registered, it became healthy, or its node joined or came back."""

    offer: Offer


@dataclass(frozen=True, slots=True)
class ServiceOffline:
    """A service cannot be used any more; ``why`` is the reason, ``offer`` its last state.

    ``why`` is "deregistered", "not healthy" (also while its node closes), "not ready", "restarted", "moved" (to a new
    address), "left", "left or removed", or the `Member.why` of a node that is down. If the listening node itself has
    left, all other nodes' services go offline with "this node is out of the ring".
    """

    offer: Offer
    why: str


@dataclass(frozen=True, slots=True)
class ServiceChanged:
    """The metadata or the requirements of an online service have changed."""

    offer: Offer


ServiceEvent = ServiceOnline | ServiceOffline | ServiceChanged


@dataclass(frozen=True, slots=True)
class ServiceNode:
    """A member that has registered services, as `Services.nodes` lists it.

    ``peer`` is the member, and ``online`` says whether it is up and ready. ``offers`` are its services, including the
    unhealthy ones. ``requirements`` are the resources that these services need, and ``unmet`` are the requirements that
    no member offers.

    >>> ServiceNode(NodeId("web", "10.0.0.5", 7022, 3), True, (), ("data",), unmet=("data",)).unmet
    ('data',)
    """

    peer: NodeId
    online: bool
    offers: tuple[Offer, ...]
    requirements: tuple[str, ...]
    unmet: tuple[str, ...]


# -- checking arguments


def check_text(text: Any, what: str) -> str:
    """Return a name that can be announced; raises `ConfigError` for an invalid one."""
    if not isinstance(text, str):
        raise ConfigError(f"{what} must be a str, not {type(text).__name__}: {quoted(text)}")
    if not _is_text(text):
        raise ConfigError(f"invalid {what} {quoted(text)}: it must be 1 to {MAX_NAME} bytes of printable text")
    return text


def check_requirements(requirements: Iterable[str]) -> tuple[str, ...]:
    """Return the requirements without duplicates, in order; raises `ConfigError`."""
    if isinstance(requirements, (str, bytes)) or not isinstance(requirements, Iterable):
        raise ConfigError(f"requirements must be a list of resources, such as [{requirements!r}], not {requirements!r}")
    checked = tuple(dict.fromkeys(check_text(resource, "requirement") for resource in requirements))
    if len(checked) > MAX_REQUIRED:
        raise ConfigError(f"the service has {len(checked)} requirements, but the maximum is {MAX_REQUIRED}")
    return checked


def check_meta(meta: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return metadata as other nodes will read it; raises `ConfigError`, `UnsupportedPayload`, `UsageError`.

    ``@message`` objects are refused, because a node that lacks their class could not read any of this node's metadata.
    """
    if meta is not None and not isinstance(meta, Mapping):
        raise ConfigError(f"meta must be a mapping of names to values, not {quoted(meta)}")
    plain = dict(meta or {})
    packed = encode_meta(plain)
    if _has_message(plain):
        raise UnsupportedPayload("meta contains a message class or a numpy value: announce plain values", path="meta")
    read: dict[str, Any] = decode(packed, "meta")
    return read


def _has_message(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_has_message, value.values()))
    if isinstance(value, (list, tuple)):
        return any(map(_has_message, value))
    return sent_type_of(value) is not None or is_array(value)


def _is_text(text: str) -> bool:
    return text.isprintable() and 0 < utf8_size(text) <= MAX_NAME


# -- announcements


def pack(offers: Iterable[Offer]) -> list[list[Any]]:
    """Pack the services of a node for its metadata.

    >>> pack([Offer(NodeId("a", "10.0.0.5", 7022, 3), "gate-1", "gate", ("data",), {"zone": "x"})])
    [['gate-1', 'gate', ['data'], {'zone': 'x'}, True]]
    """
    return [
        [offer.module, offer.resource, list(offer.requirements), dict(offer.meta), offer.healthy]
        for offer in sorted(offers, key=lambda offer: offer.place)
    ]


def unpack(announced: object, peer: NodeId) -> list[Offer]:
    """Read the services of a node, sorted by module and resource. Malformed entries are left out."""
    if type(announced) is not list:
        return []
    read: dict[Service, Offer] = {}
    for fields in announced[:_MAX_SERVICES]:
        if type(fields) is list and (offer := _unpack(fields, peer)) is not None:
            read.setdefault(offer.service, offer)
    return [offer for _, offer in sorted(read.items())]


def _unpack(fields: list[Any], peer: NodeId) -> Offer | None:
    match fields:  # a later version may send more of them
        case [str(module), str(resource), list(required), dict(meta), bool(healthy), *_]:
            names = [module, resource, *required[:MAX_REQUIRED]]
            if all(isinstance(name, str) for name in (*names, *meta)) and all(map(_is_text, names)):
                return Offer(peer, module, resource, tuple(names[2:]), meta, healthy)
    return None


def offers_of(member: Member) -> list[Offer]:
    """Return the services that a member announces, whether it is online or not."""
    return unpack(member.meta.get(META_KEY), member.node)


def required_by(offers: Iterable[Offer]) -> tuple[str, ...]:
    """Return the resources that any of these services requires, sorted and without duplicates."""
    return tuple(sorted({resource for offer in offers for resource in offer.requirements}))


# -- the services that are online


class Catalogue:
    """The services that are online, as one node sees them."""

    def __init__(self) -> None:
        self._nodes: SortedDict[str, dict[Service, Offer]] = SortedDict()
        self._resources: dict[str, SortedDict[Place, Offer]] = {}

    def look(self, name: str, member: Member | None, gone: str = "") -> list[ServiceEvent]:
        """Update the catalogue with the current state of the member ``name``, and return the resulting events.

        ``member`` is None if there is no such member. This takes O(services of the member).

        ``gone`` is the reason to report if the member no longer exists. `ServiceOffline` events come first, and each
        group is sorted by module and resource.
        """
        before = self._nodes.get(name, {})
        announced = {} if member is None else {offer.service: offer for offer in offers_of(member)}
        usable = member is not None and member.available
        after = {service: offer for service, offer in announced.items() if usable and offer.healthy}
        ended = (offer for service, offer in before.items() if not _same_incarnation(offer, after.get(service)))
        over = [
            ServiceOffline(offer, _why(offer, member, gone, announced=offer.service in announced)) for offer in ended
        ]
        events = [*over, *_begun(before, after)]
        for event in events:
            self._note(event)
        if after:
            self._nodes[name] = after
        else:
            self._nodes.pop(name, None)
        return events

    def _note(self, event: ServiceEvent) -> None:
        offer = event.offer
        places = self._resources.setdefault(offer.resource, SortedDict())
        if not isinstance(event, ServiceOffline):
            places[offer.place] = offer
            return
        del places[offer.place]
        if not places:
            del self._resources[offer.resource]

    def offers(self, resource: str | None = None) -> list[Offer]:
        """Return the services of one resource, or all, sorted by node, module and resource."""
        if resource is None:
            return [offer for services in self._nodes.values() for offer in services.values()]
        return list(self._resources.get(resource, {}).values())

    def of_any(self, resources: Collection[str]) -> list[Offer]:
        """Return the online services that provide any of the ``resources``, sorted by node, module and resource."""
        found = [offer for resource in set(resources) for offer in self._resources.get(resource, {}).values()]
        return sorted(found, key=lambda offer: offer.place)

    def lacking(self, resources: Iterable[str]) -> tuple[str, ...]:
        """Return the ``resources`` that no member offers, in their given order."""
        return tuple(resource for resource in resources if resource not in self._resources)


def _same_incarnation(before: Offer | None, after: Offer | None) -> bool:
    """Return whether both offers come from the same incarnation of the node."""
    return before is not None and after is not None and before.peer == after.peer


def _begun(before: dict[Service, Offer], after: dict[Service, Offer]) -> Iterator[ServiceEvent]:
    for service, offer in after.items():
        was = before.get(service)
        if not _same_incarnation(was, offer):
            yield ServiceOnline(offer)
        elif was != offer:
            yield ServiceChanged(offer)


def _why(offer: Offer, member: Member | None, gone: str, *, announced: bool) -> str:
    """Return why a service is not online any more."""
    if member is None:
        return gone
    if member.node.incarnation != offer.peer.incarnation:
        return "restarted"
    if member.node != offer.peer:
        return "moved"
    if member.verdict is not None:
        return member.verdict
    if not member.ready:
        return "not ready"
    return "not healthy" if announced else "deregistered"


# -- the unread events of a slow reader


class _Behind:
    """The differences between the services of one node and the reader's view of them."""

    def __init__(self) -> None:
        self.over: OrderedDict[Place, str] = OrderedDict()
        """Services that the reader believes online but that have gone offline, with the reason."""
        self.now: OrderedDict[Place, Offer] = OrderedDict()
        """Services that are online, and that the reader does not know, or knows in an earlier state."""

    def merge(self, event: ServiceEvent, known: Offer | None) -> None:
        """Update the differences with an event. ``known`` is the reader's view of the service, if it has any."""
        offer, place = event.offer, event.offer.place
        self.now.pop(place, None)
        if isinstance(event, ServiceOffline):
            if known is not None:
                self.over.setdefault(place, event.why)
            return
        if known is not None and known.peer == offer.peer:
            self.over.pop(place, None)
        if offer != known:
            self.now[place] = offer


class UnreadEvents:
    """The unread events of one reader, beginning with a `ServiceOnline` for each service that is online now.

    If more than ``limit`` events are unread, they are merged: the reader gets a `Lagged` with their number, and then,
    node by node, one event for each service that differs from the reader's view. A backlog therefore holds at most
    ``limit`` events plus two per service. Online and offline events still alternate: an earlier incarnation goes
    offline before a later one appears.
    """

    def __init__(self, present: Iterable[Offer], limit: int) -> None:
        self._known: dict[Place, Offer] = {}  # the services as the reader knows them
        self._behind: OrderedDict[str, _Behind] = OrderedDict()
        self._waiting: deque[ServiceEvent] = deque()  # events of nodes that are not in `_behind`
        self._limit = check_count("limit", limit)
        self._missed = 0
        for offer in present:
            self._merge(ServiceOnline(offer))

    def put(self, event: ServiceEvent) -> None:
        """Add an event."""
        if event.offer.peer.name in self._behind:
            self._merge(event)
        elif len(self._waiting) < self._limit:
            self._waiting.append(event)
        else:
            self._missed += len(self._waiting) + 1
            for unread in (*self._waiting, event):
                self._merge(unread)
            self._waiting.clear()

    def _merge(self, event: ServiceEvent) -> None:
        name = event.offer.peer.name
        behind = self._behind.setdefault(name, _Behind())
        behind.merge(event, self._known.get(event.offer.place))
        self._drop_if_even(name)

    def _drop_if_even(self, name: str) -> None:
        if not self._behind[name].over and not self._behind[name].now:
            del self._behind[name]

    def take(self) -> ServiceEvent | Lagged | None:
        """Remove and return the next event, or None if there is none."""
        if self._missed:
            missed, self._missed = self._missed, 0
            return Lagged(missed)
        if self._behind:
            return self._catch_up()
        if not self._waiting:
            return None
        event = self._waiting.popleft()
        if isinstance(event, ServiceOffline):
            del self._known[event.offer.place]
        else:
            self._known[event.offer.place] = event.offer
        return event

    def _catch_up(self) -> ServiceEvent:
        name, behind = next(iter(self._behind.items()))
        event: ServiceEvent
        if behind.over:
            place, why = behind.over.popitem(last=False)
            event = ServiceOffline(self._known.pop(place), why)
        else:
            place, offer = behind.now.popitem(last=False)
            event = ServiceChanged(offer) if place in self._known else ServiceOnline(offer)
            self._known[place] = offer
        self._drop_if_even(name)
        return event
