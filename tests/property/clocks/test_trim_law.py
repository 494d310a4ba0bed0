"""No `trim` gives a wrong order: replicas run a history, each beside a twin that is never trimmed.

Every pair of versions compares as their twins do, or is concurrent. A clock that calls everything concurrent would pass
that, so the law also demands progress: trimmed clocks stay bounded, a write comes after all that it has read,
replicas that only merge and trim become equal, a follower sees each write as newer, and a replica that never trims
stops growing when the writes stop.
"""

import json
from itertools import combinations
from random import Random
from typing import NamedTuple

import pytest

from clusterkit import Causality, DottedVersionVectorSet, VectorClock
from clusterkit.clocks import vector
from clusterkit.core.values.payload import decode, encode

STEPS = 120
EXTRA_ENTRIES = 2  # beside the nodes, after a trim that has dropped one
SEEDS = range(25)


class Version(NamedTuple):
    clock: VectorClock
    twin: VectorClock

    def merge(self, other: "Version") -> "Version":
        return Version(self.clock.merge(other.clock), self.twin.merge(other.twin))


class History:
    """The versions of one value on some replicas, and the rules that they have broken."""

    def __init__(self, seed: int) -> None:
        self.chance = chance = Random(seed)
        self.replicas = [Version(VectorClock(), VectorClock())] * chance.choice((2, 3, 6, 15))
        self.writers = [f"first {number}" for number in range(len(self.replicas))]
        self.versions = self.replicas[:1]
        self.stamped_share = chance.choice((0.0, 0.7, 1.0))
        self.time = 0.0
        self.broken: list[str] = []

    def write(self, place: int, *read: Version) -> Version:
        """Merge versions into that of a replica, and count a write. Sometimes the replica takes a new name first."""
        if self.chance.random() < 0.3:
            self.writers[place] = f"writer {len(self.versions)}"
        merged = self.replicas[place]
        for version in read:
            merged = merged.merge(version)
        now = self.time + self.chance.uniform(-3, 3) if self.chance.random() < self.stamped_share else None
        written = Version(merged.clock.increment(self.writers[place], now), merged.twin.increment(self.writers[place]))
        for earlier in (self.replicas[place], merged, *read):
            if written.clock.compare(earlier.clock) is not Causality.AFTER:
                self.broken.append(f"the write {written.clock} is not after {earlier.clock}, which it has read")
        return written

    def trim(self, version: Version) -> Version:
        lower, upper, young = self.chance.randrange(3), self.chance.randrange(5), self.chance.choice((0, 0, 8))
        old = self.chance.choice((10, 1_000))
        before = version.clock
        clock, dropped = before.trim(
            self.time + 3, lower_bound=lower, upper_bound=upper, young_bound=young, old_bound=old
        )
        if sorted([*clock, *dropped]) != before.nodes or not set(before) <= set(version.twin):
            self.broken.append(f"{clock.nodes} and {dropped} are not the nodes of {before}")
        is_long = not young and len(clock) > max(lower, upper)
        if is_long or (dropped and len(clock.to_dict()) > len(clock) + EXTRA_ENTRIES):
            self.broken.append(f"{clock} exceeds its bounds")
        return Version(clock, version.twin)

    def carry(self, version: Version) -> Version:
        """Send or store a clock."""
        if self.chance.random() < 0.5:
            return Version(decode(encode(version.clock)), version.twin)
        return Version(VectorClock.from_dict(json.loads(json.dumps(version.clock.to_dict()))), version.twin)

    def step(self) -> None:
        self.time += 1
        place = self.chance.randrange(len(self.replicas))
        other = self.carry(self.chance.choice(self.chance.choice((self.replicas, self.versions))))
        match self.chance.choice(("write", "resolve", "merge", "trim")):
            case "write":
                version = self.write(place)
            case "resolve":
                version = self.write(place, other)
            case "merge":
                version = self.replicas[place].merge(other)
            case _:
                version = self.trim(self.replicas[place])
        self.replicas[place] = version
        self.versions.append(version)

    def compare_all(self) -> None:
        for one, two in combinations(self.versions, 2):
            order, right = one.clock.compare(two.clock), one.twin.compare(two.twin)
            if order not in (right, Causality.CONCURRENT):
                self.broken.append(f"wrong order: {one.clock} is {order.name} {two.clock}, and not {right.name}")
            for a, b in ((one, two), (two, one)):
                if a.clock <= b.clock and not a.twin <= b.twin:
                    self.broken.append(f"wrong order: {b.clock} dominates {a.clock}")
            operators = one.clock < two.clock, one.clock > two.clock, one.clock == two.clock
            if operators != (order is Causality.BEFORE, order is Causality.AFTER, order is Causality.EQUAL):
                self.broken.append(f"the operators do not say that {one.clock} is {order.name} {two.clock}")

    def converge(self) -> None:
        """Let each replica merge the clock of another and trim the result, until all are equal."""
        clocks = [version.clock for version in self.replicas]
        for _ in range(100 * len(clocks)):
            place = self.chance.randrange(len(clocks))
            merged = clocks[place].merge(self.chance.choice(clocks))
            clocks[place] = merged.trim(self.time + 3, lower_bound=2, upper_bound=2, young_bound=0).clock
            if len(set(clocks)) == 1:
                return
        self.broken.append("the replicas never become equal")

    def follow(self) -> None:
        """Let one replica write under ever new names, and another only receive. Both trim with the same bounds."""

        def trim(clock: VectorClock, size: int) -> VectorClock:
            return clock.trim(self.time + 100, lower_bound=size, upper_bound=size, young_bound=0).clock

        writer = follower = self.replicas[0].clock
        for number in range(20):
            # The writer drops its entries in one or two steps, which may be a conflict. The next write must be none.
            writer = writer.increment(f"visitor {number}", self.time + 10 + number)
            writer = trim(trim(writer, self.chance.choice((2, 3))), 2).increment(f"visitor {number}")
            follower = trim(follower.merge(writer), 2)
            if follower.compare(writer.increment(f"visitor {number}")) is not Causality.BEFORE:
                self.broken.append(f"the follower {follower} still conflicts with {writer}")

    def idle(self) -> None:
        """Let a replica that trims exchange its clock with one that never does, without any write."""
        trimming, keeping, sizes = self.replicas[0].clock, self.replicas[-1].clock, []
        for _ in range(6):
            trimming = trimming.merge(keeping).trim(self.time + 3, lower_bound=1, upper_bound=1, young_bound=0).clock
            keeping = keeping.merge(trimming)
            sizes.append(len(keeping.to_dict()))
        if sizes[-1] > sizes[1]:  # the first round brings it what only the other had trimmed
            self.broken.append(f"a replica that never trims keeps growing: {sizes}")


def violations(seed: int) -> list[str]:
    history = History(seed)
    for _ in range(STEPS):
        history.step()
    history.compare_all()
    history.converge()
    history.follow()
    history.idle()
    return history.broken


@pytest.mark.law
@pytest.mark.parametrize("seed", SEEDS)
def test_trimmed_clocks_compare_as_their_twins_do_or_are_concurrent(seed):
    assert violations(seed)[:3] == []


@pytest.mark.parametrize("seed", range(10))
def test_a_write_with_a_trimmed_context_loses_no_sibling_and_adds_no_entry(seed):
    chance = Random(seed)
    stored = twin = DottedVersionVectorSet()
    contexts = [VectorClock()]
    for value in range(40):
        node, context = chance.choice("abcde"), chance.choice(contexts[-3:])
        trimmed = context.trim(100.0, lower_bound=0, upper_bound=chance.randrange(5)).clock
        stored = DottedVersionVectorSet.new(value, trimmed).update(node, stored)
        twin = DottedVersionVectorSet.new(value, context).update(node, twin)
        contexts.append(twin.join())
        assert set(stored.values()) >= set(twin.values())
        assert stored.join().to_dict() == twin.join().to_dict()


def edit_trimmed(plants, edit):
    """Plant a `trim` whose result has the entries that ``edit`` returns for the right ones."""
    trim = VectorClock.trim

    def planted(self, now, **bounds):
        clock, dropped = trim(self, now, **bounds)
        return vector.Trimmed(VectorClock.from_dict(edit(self.to_dict(), clock.to_dict())), dropped)

    plants.setattr(VectorClock, "trim", planted)


def dropped_entries_leave_no_digest(plants):
    edit_trimmed(plants, lambda _, after: {name: after[name] for name in after if "trimmed." not in name})


def a_second_trim_forgets_the_first(plants):
    trim = VectorClock.trim

    def planted(self, now, **bounds):
        return trim(self.remove(*(name for name in self.to_dict() if "trimmed." in name)), now, **bounds)

    plants.setattr(VectorClock, "trim", planted)


def a_dropped_node_counts_from_one_again(plants):
    edit_trimmed(plants, lambda _, after: after | {"clusterkit.trimmed": 1} if "clusterkit.trimmed" in after else after)


def more_entries_count_as_more_events(plants):
    plants.setattr(vector, "_knows_more", lambda *_: True)


def old_digests_stay(plants):
    edit_trimmed(plants, lambda before, after: {name: 1 for name in before if "trimmed." in name} | after)


def every_trim_makes_a_new_digest(plants):
    plants.setattr(vector, "_MAX_DIGESTS", 1)


def a_repeated_trim_makes_a_new_digest(plants):
    plants.setattr(vector, "next", lambda _known, new: new, raising=False)


@pytest.mark.parametrize(
    ("plant", "rule"),
    [
        (dropped_entries_leave_no_digest, "wrong order"),
        (a_second_trim_forgets_the_first, "wrong order"),
        (a_dropped_node_counts_from_one_again, "wrong order"),
        (more_entries_count_as_more_events, "wrong order"),
        (old_digests_stay, "exceeds its bounds"),
        (every_trim_makes_a_new_digest, "never become equal"),
        (a_repeated_trim_makes_a_new_digest, "still conflicts"),
        (a_repeated_trim_makes_a_new_digest, "keeps growing"),
    ],
)
def test_a_planted_fault_is_found(plant, rule, plants):
    plant(plants)
    plants.find(rule, violations, SEEDS)


@pytest.mark.parametrize("rule", ["exceeds its bounds", "is not after"])
def test_the_law_fails_if_nothing_gets_done(rule, plants):
    plants.setattr(VectorClock, "trim", lambda self, *_, **__: vector.Trimmed(self, {}))
    plants.setattr(VectorClock, "compare", lambda *_: Causality.CONCURRENT)
    plants.find(rule, violations, SEEDS)
