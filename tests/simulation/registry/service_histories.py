"""Records the service events that a node received, and checks that history.

`broken_turns` returns one sentence for each rule that a history violates:

- For each incarnation of a node, module and resource, online and offline events alternate.
- A change is reported only for a service that is online, and only if something changed.
- An earlier incarnation of a node goes offline before a later one comes online, and produces no events after that.
- The announcements of an incarnation are reported in the order in which it made them. A node that leaves the ring
  forgets the others, so this order starts again when it rejoins.

The announcing node puts the number of the announcement into the metadata, as "v".
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from clusterkit.services.registry.offers import Offer, ServiceEvent, ServiceOffline, ServiceOnline

Key = tuple[str, int, str, str]
"""Name and incarnation of a node, module and resource."""


@dataclass(frozen=True, slots=True)
class Told:
    """One received event: its kind, its service, and the number of the service's announcement."""

    kind: str
    key: Key
    version: int
    at: float = field(compare=False)
    why: str = ""
    requirements: tuple[str, ...] = ()
    observer: int = field(default=0, compare=False)
    """The incarnation of the node that received it."""

    @classmethod
    def of(cls, event: ServiceEvent, at: float, observer: int = 0) -> "Told":
        """Note an event."""
        why = event.why if isinstance(event, ServiceOffline) else ""
        offer = event.offer
        return cls(type(event).__name__, key_of(offer), version_of(offer), at, why, offer.requirements, observer)

    def __str__(self) -> str:
        name, incarnation, module, resource = self.key
        why = f" ({self.why})" if self.why else ""
        return f"{self.at:.3f} {self.kind} {name}/{incarnation} {module} {resource} v{self.version}{why}"


def key_of(offer: Offer) -> Key:
    """Return a key that identifies a service of one incarnation of a node."""
    return offer.peer.name, offer.peer.incarnation, offer.module, offer.resource


def version_of(offer: Offer) -> int:
    """The number of the announcement; 0 for none."""
    version = offer.meta.get("v", 0)
    assert isinstance(version, int)
    return version


def online_at_the_end(history: Iterable[Told]) -> dict[Key, int]:
    """Return the services that are online after these events, with the last version of each."""
    online: dict[Key, int] = {}
    for told in history:
        if told.kind == ServiceOffline.__name__:
            online.pop(told.key, None)
        else:
            online[told.key] = told.version
    return online


def broken_turns(history: Sequence[Told]) -> list[str]:
    """What is wrong in the order of a history."""
    found: list[str] = []
    online: dict[Key, tuple[int, tuple[str, ...]]] = {}
    latest: dict[str, int] = {}
    versions_by_observer: dict[int, dict[Key, int]] = {}
    for told in history:
        versions = versions_by_observer.setdefault(told.observer, {})
        name, incarnation = told.key[:2]
        began = told.kind == ServiceOnline.__name__
        if began == (told.key in online):
            found.append(f"out of turn: {told}")
        if incarnation < latest.get(name, 0):
            late = "over too late" if told.kind == ServiceOffline.__name__ else "a ghost"
            found.append(f"{late}: {told}, after {name}/{latest[name]}")
        if told.version < versions.get(told.key, 0):
            found.append(f"back in time: {told}, after v{versions[told.key]}")
        if told.kind == "ServiceChanged" and (told.version, told.requirements) == online.get(told.key):
            found.append(f"no change: {told}")
        if told.kind == ServiceOffline.__name__:
            online.pop(told.key, None)
        else:
            online[told.key] = told.version, told.requirements
            latest[name] = max(incarnation, latest.get(name, 0))
        versions[told.key] = max(told.version, versions.get(told.key, 0))
    return found
