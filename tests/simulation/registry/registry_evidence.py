"""The listeners of the registry scenario, and its record of registrations, lookups and events.

Every registration is recorded. The record determines what one node should find of another, and whether an event
describes a state that ever existed.
"""

import asyncio
from collections import defaultdict
from dataclasses import dataclass, field
from itertools import product

from clusterkit import GenServer, Node, ServiceChanged, ServiceOffline, ServiceOnline
from clusterkit.core.gossip.members import Lagged
from clusterkit.runtime import now, rng
from clusterkit.services.registry.offers import Offer, ServiceEvent
from clusterkit.services.registry.own_services import Registration
from clusterkit.services.registry.services import ServiceStream
from tests.simulation.registry.fault_plans import Planned
from tests.simulation.registry.service_histories import Key, Told

FIRST = "a"
"""The node that lives through, is always ready and administers the ring."""
INTERVAL = 0.5  # seconds between two health checks
SLOW = 2.0  # seconds at the most between two events that the slow one takes
MEDDLES = 0.05  # the chance that a callback changes something
Service = tuple[str, str]
"""Module and resource."""
LISTENERS = ("meddler", "callback", "watch", "slow")
RESOURCES = ("red", "green", "blue")
FAILURES = ("false", "raises", "cancelled", "hangs")
CHECK_TAKES = 0.05  # seconds


@dataclass(slots=True)
class Health:
    """The health check of one registration. Its ``state`` is "well", or one of the `FAILURES`."""

    is_async: bool
    state: str

    def __call__(self) -> object:
        return self._answer_later() if self.is_async or self.state == "hangs" else self._answer()

    def _answer(self) -> bool:
        if self.state == "raises":
            raise OSError("the database is down")
        if self.state == "cancelled":
            raise asyncio.CancelledError
        return self.state == "well"

    async def _answer_later(self) -> bool:
        await asyncio.sleep(100.0 if self.state == "hangs" else CHECK_TAKES)
        return self._answer()


@dataclass(slots=True)
class Entry:
    """The model of one registered service."""

    registration: Registration
    version: int
    requirements: tuple[str, ...]
    health: Health | None
    is_stopped: bool = False
    """Whether its actor has stopped since it was registered, and has not started again."""

    @property
    def is_usable(self) -> bool:
        """Whether it is online while its node is."""
        return not self.is_stopped and (self.health is None or self.health.state == "well")


@dataclass(slots=True)
class Registered:
    """The services that an incarnation of a node has registered, by module and resource."""

    services: dict[Service, Entry] = field(default_factory=dict)
    actors: dict[str, "Worker"] = field(default_factory=dict)
    ready: bool = True
    """Whether the node itself says that it is."""
    changed: float = 0.0
    """When others may have heard of the last change at the latest, if nothing had kept them from it."""

    def note_change(self, delay: float = 0.0) -> None:
        """Record a change, which the node itself notices within ``delay`` seconds."""
        self.changed = max(self.changed, now() + delay)

    def offered(self, name: str, incarnation: int) -> dict[Key, int]:
        """What should be online while it runs under this incarnation."""
        if not self.ready:
            return {}
        healthy = {service: entry.version for service, entry in self.services.items() if entry.is_usable}
        return {(name, incarnation, *service): version for service, version in healthy.items()}

    @property
    def required(self) -> list[str]:
        """All that it requires."""
        entries = [entry for entry in self.services.values() if not entry.is_stopped]
        return sorted({resource for entry in entries for resource in entry.requirements})


@dataclass(slots=True)
class Registries(Planned):
    """Evidence that also records registrations, lookups and events."""

    registered: dict[str, Registered] = field(default_factory=lambda: defaultdict(Registered))
    """By life."""
    announced: dict[int, tuple[str, Service, float]] = field(default_factory=dict)
    """The life, the service and the time of each version. Versions number the announcements of all nodes."""
    histories: dict[str, list[Told]] = field(default_factory=lambda: defaultdict(list))
    """By life and listener."""
    nodes: dict[str, Node] = field(default_factory=dict)
    """By life."""
    first_seen: dict[tuple[str, int], tuple[Offer, int]] = field(default_factory=dict)
    """By life and `id` of an offer: the incarnation that saw it. A slow reader may get it only after a rejoin."""
    lagged: int = 0
    looks: int = 0
    """How often what one found of another that nothing disturbed was right."""

    async def begin(self, node: Node) -> None:
        """Listen, and register what each node has, before it joins."""
        life = self.new_life(node)
        self.registered[life].changed = now()
        self.nodes[life] = node
        await node.start(Listener(self, life))
        await node.start(Worker(self), name="base")
        await self.register(life, ("base", "common"), ("common", "red"))

    def new_version(self, life: str, service: Service) -> int:
        """Return the number of an announcement that is about to be made."""
        version = len(self.announced) + 1
        self.announced[version] = life, service, now()
        return version

    async def register(
        self, life: str, service: Service, requirements: tuple[str, ...], health: Health | None = None
    ) -> None:
        """Register a service, perhaps in the place of an earlier one."""
        mine, version, services = self.registered[life], self.new_version(life, service), self.nodes[life].services
        registration = await services.register(*service, requirements, {"v": version}, health, interval=INTERVAL)
        mine.services[service] = Entry(registration, version, requirements, health)
        mine.note_change()

    def hear(self, life: str, listener: str, event: ServiceEvent | Lagged) -> None:
        """Record an event that a listener received."""
        if self.over:
            return
        if isinstance(event, Lagged):
            self.lagged += event.missed
        else:
            seen = event.offer, self.nodes[life].id.incarnation
            _, observer = self.first_seen.setdefault((life, id(event.offer)), seen)
            self.histories[f"{life} {listener}"].append(Told.of(event, now(), observer))

    def set_ready(self, node: Node, ready: bool) -> None:
        """Say whether a node is ready."""
        mine = self.registered[self.life(node.id.name)]
        mine.ready = ready
        mine.note_change()
        node.ring.set_ready(ready)


class Worker(GenServer):
    """The actor of a service. When its node closes in an orderly run, it checks that the others avoid that node."""

    def __init__(self, evidence: Registries) -> None:
        self.evidence = evidence
        self.stops_alone = False

    async def terminate(self, reason: object) -> None:
        evidence, name = self.evidence, self.node.id.name
        if self.stops_alone or evidence.over or not evidence.plan.is_orderly:
            return
        others = [node for life, node in evidence.nodes.items() if life not in evidence.ends]
        for other, resource in product(others, ("common", *RESOURCES)):
            peers = {offer.peer.name for offer in other.services.offers(resource)}
            if len(peers) > 1 and other.services.resolve(resource).peer.name == name:
                evidence.wrong.append(f"{other.id.name} chooses the closing node {name} at {now():.3f}")


class Listener(GenServer):
    """The listeners on one node: two callbacks for each event type, a watch, and a slowly read watch.

    The first callback interferes: it sometimes changes its node's readiness while an event is being delivered.
    """

    def __init__(self, evidence: Registries, life: str) -> None:
        self.evidence = evidence
        self.life = life

    async def init(self) -> None:
        services, self.chance = self.node.services, rng(f"meddler {self.life}")
        for called in (self.meddle, self.called):
            services.on(ServiceOnline, called)
            services.on(ServiceOffline, called)
            services.on(ServiceChanged, called)
        self.create_task(self.read("watch", services.watch()))
        limit, delay = self.chance.choice([(2, SLOW), (2, SLOW), (2, 0.0), (1_000, SLOW)])
        self.create_task(self.read("slow", services.watch(limit=limit), delay))

    def meddle(self, event: ServiceEvent) -> None:
        self.evidence.hear(self.life, "meddler", event)
        name = self.node.id.name
        if self.evidence.sending and name != FIRST and self.chance.random() < MEDDLES:
            self.evidence.set_ready(self.node, not self.node.ring.ready)

    def called(self, event: ServiceEvent) -> None:
        self.evidence.hear(self.life, "callback", event)

    async def read(self, how: str, events: ServiceStream, most: float = 0.0) -> None:
        chance = rng(f"{how} {self.life}")
        async for event in events:
            self.evidence.hear(self.life, how, event)
            if most and self.evidence.sending:
                await asyncio.sleep(most * chance.random())
