"""A plain model of docs/guides/membership.md, and the settings that a generated program can have."""

from dataclasses import dataclass
from random import Random

HOME, AWAY = "home", "away"  # the ids of two rings
REMOVED, OUTSIDE, STOPPED = "removed", "outside", "stopped"


@dataclass(frozen=True)
class Setup:
    size: int
    latency: float
    seeds: str  # "none", "first" or "all"
    is_group: bool
    has_directories: bool
    has_services: bool
    has_second_ring: bool
    removes_automatically: bool
    leave_on_close: bool | None

    @classmethod
    def draw(cls, seed):
        """Every fourth seed has services."""
        chance = Random(f"{seed}:setup")
        has_services, is_group = seed % 4 == 0, chance.random() < 0.2
        return cls(
            size=chance.choice([3, 4] if has_services else [2, 3, 3, 4, 4, 5]),
            latency=chance.choice([0.0005, 0.02]),
            seeds="all" if is_group else chance.choice(["none", "first", "all"]),
            is_group=is_group,
            has_directories=not is_group and chance.random() < 0.4,
            has_services=has_services,
            has_second_ring=not (is_group or has_services) and chance.random() < 0.3,
            removes_automatically=is_group or chance.random() < 0.2,
            leave_on_close=chance.choice([True, None]),
        )


class Model:
    """Where each node is, and whom each ring lists."""

    def __init__(self):
        self.places = {}  # by name: a ring's id, REMOVED, OUTSIDE or STOPPED
        self.lists = {HOME: {}, AWAY: {}}  # each member's possible weights; several after concurrent changes
        self.kept = {}  # by ring and name: the weights with which a node that knows them itself must return
        self.known = {}  # likewise, all weights that other members may remember

    def at(self, *places):
        return sorted(name for name, place in self.places.items() if place in places)

    @property
    def down(self):
        """The names that the home ring lists, although they do not take part."""
        return sorted(name for name in self.lists[HOME] if self.places[name] != HOME)

    def join(self, name, ring=HOME):
        self.places[name] = ring
        if (kept := self.kept.pop((ring, name), None)) and name not in self.lists[ring]:
            self.lists[ring][name] = kept
        self.lists[ring].setdefault(name, self.remembered(name, ring))

    def remembered(self, name, ring=HOME):
        return {1, *self.known.get((ring, name), ())}

    def set_aside(self, name, ring=HOME):
        """Take a member off the list without an operator's removal, so that it can return with its weight."""
        self.kept[ring, name] = weights = self.lists[ring].pop(name)
        self.known[ring, name] = weights | self.remembered(name, ring)

    def leave(self, name):
        if self.places[name] in self.lists:
            self.set_aside(name, self.places[name])
        self.places[name] = OUTSIDE

    def insert(self, name, weight=None):
        self.lists[HOME].setdefault(name, self.remembered(name))
        if weight is not None:
            self.update(name, weight)
        if self.places[name] == REMOVED:
            self.places[name] = HOME

    def remove(self, name, *, is_automatic=False):
        if is_automatic:
            self.set_aside(name)
        else:
            del self.lists[HOME][name]
            if self.places[name] == HOME:
                self.kept.pop((HOME, name), None)
        if self.places[name] == HOME:
            self.places[name] = REMOVED

    def update(self, name, *weights):
        self.lists[HOME][name] = set(weights)

    def kill(self, name):
        self.places[name] = STOPPED
        self.kept = {key: weights for key, weights in self.kept.items() if key[1] != name}
