"""The record of every ring event in a model run, and checks of each replica against it.

Each write is recorded with the state that preceded it. The record is never derived from the code under test. The
messages of `Wrong` have the prefixes that `tests.simulation.gossip.ring_model` lists.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from clusterkit.core.gossip.replication.entry import Claim, Dot, MemberEntry, WriteStamp
from clusterkit.core.gossip.replication.frames import EntryChange
from clusterkit.core.gossip.replication.state import RingState

_NEVER = WriteStamp(0, "", 0)


class Wrong(AssertionError):
    """An invariant that does not hold; the first one ends the run."""


def insist(holds: bool, sentence: str) -> None:
    if not holds:
        raise Wrong(sentence)


@dataclass(slots=True)
class Event:
    """The record of one change. Masks have a bit for each event."""

    bit: int
    dot: Dot
    name: str
    entry: MemberEntry | None
    replaced: list["Event"]
    fence: int
    killers: int = 0  # the events that replaced it
    after: int = 0  # those, and what replaced them in turn
    forsaken: int = 0  # what it retires without knowing it
    floor: int = 0
    best_weight: WriteStamp = _NEVER
    best_node: tuple[int, WriteStamp] = (0, _NEVER)

    def __post_init__(self) -> None:
        for each in self.replaced:
            each.killers |= self.bit
        line = list(self.replaced)
        while line:
            each = line.pop()
            if not each.after & self.bit:
                each.after |= self.bit
                line += each.replaced
        if self.entry is not None:
            self.best_weight = max([self.entry.weighed, *(each.best_weight for each in self.replaced)])
            self.best_node = max(
                [(self.entry.incarnation, self.entry.announced), *(each.best_node for each in self.replaced)]
            )


class Record:
    """All events of one run."""

    def __init__(self) -> None:
        self.events: list[Event] = []
        self.by_dot: dict[Dot, Event] = {}
        self.by_name: dict[str, list[Event]] = {}

    def put(self, change: EntryChange, before: Mapping[Dot, MemberEntry]) -> Event:
        """Record a write and the events that it replaced."""
        insist(change.dot not in self.by_dot, f"dot: {change.dot} is written twice")
        replaced = [self.by_dot[dot] for dot in before]
        entry = change.siblings.get(change.dot)
        bit, fence = 1 << len(self.events), 0 if entry else change.fence
        event = Event(bit, change.dot, change.name, entry, replaced, fence)
        for each in self.events:
            if each.name == event.dot.writer.name and event.dot.writer.incarnation < each.floor:
                each.forsaken |= event.bit  # a second process of the name, unknown to the first
        self.events.append(event)
        self.by_dot[change.dot] = event
        self.by_name.setdefault(change.name, []).append(event)
        if entry is not None:
            self.check_stamps(event, entry)
        return event

    def retired(self, event: Event, had: int) -> None:
        """Record that an event retired the older incarnations of its writer, and which events the writer had."""
        name, event.floor = event.dot.writer
        old = [
            each for each in self.events if each.dot.writer.name == name and each.dot.writer.incarnation < event.floor
        ]
        event.forsaken = sum(each.bit for each in old) & ~had

    @staticmethod
    def check_stamps(event: Event, entry: MemberEntry) -> None:
        mine = [
            stamp for stamp in (entry.announced, entry.weighed) if (stamp.name, stamp.incarnation) == event.dot.writer
        ]
        old = [stamp for each in event.replaced if each.entry for stamp in (each.entry.announced, each.entry.weighed)]
        written = [stamp for stamp in mine if stamp not in old]
        insist(
            not written or not old or max(written) > max(old),
            f"read: {event.dot} is not stamped above what it replaced",
        )

    def check(self, state: RingState, had: int, heard: Mapping[str, Claim]) -> None:
        """Check a replica that incorporated the events of a mask, and heard these claims."""
        doubtful = self.forsaken(state)
        sure = had & ~doubtful
        for name, events in self.by_name.items():
            live = state.siblings(name)
            fence = state.fence(name)
            for event in events:
                self.check_event(event, had, doubtful, fence, there=event.dot in live)
            self.check_name(state, name, [event for event in events if event.bit & sure])
        for name, claim in heard.items():
            if name in state and state.claim(name) < claim and not _outdated(claim, state.entry(name)):
                raise Wrong(f"claim: {name} fell below {claim}")
        for name in state.names:
            if any(dot not in self.by_dot for dot in state.siblings(name)):
                raise Wrong(f"back: {name} was written by nobody")

    @staticmethod
    def check_event(event: Event, had: int, doubtful: int, fence: int, *, there: bool) -> None:
        if event.entry is None:
            return
        if not event.bit & had:
            if there:
                raise Wrong(f"back: {event.dot} of {event.name}, though its event is not known")
        elif event.entry.incarnation <= fence or event.killers & had & ~doubtful:
            if there:
                raise Wrong(f"back: {event.dot} of {event.name}, though it was replaced or removed")
        elif not (there or event.after & had or event.bit & doubtful):
            raise Wrong(f"lost: {event.dot} of {event.name}, though nobody replaced or removed it")

    def check_name(self, state: RingState, name: str, events: list[Event]) -> None:
        fence, entry = state.fence(name), state.entry(name)
        if any(event.fence > fence for event in events):
            raise Wrong(f"fence: that of {name} is below a removal that is known")
        if fence and all(event.fence != fence for event in self.by_name[name]):
            raise Wrong(f"fence: nobody wrote that of {name}")
        if entry is not None:
            live = [self.by_dot[dot] for dot in state.siblings(name)]
            if entry.weighed != max(each.best_weight for each in live):
                raise Wrong(f"read: the weight of {name} is an old one")
            if (entry.incarnation, entry.announced) != max(each.best_node for each in live):
                raise Wrong(f"read: the address of {name} is an old one")

    def forsaken(self, state: RingState) -> int:
        """The events that the retirements known to a replica cover without their writers having known them."""
        mask, retirements = 0, [event for event in self.events if event.floor]
        floors = state.clock().floors if retirements else {}
        for event in retirements:
            if floors.get(event.name, 0) >= event.floor:
                mask |= event.forsaken
        return mask


def _outdated(claim: Claim, entry: MemberEntry | None) -> bool:
    return entry is not None and claim.incarnation < entry.incarnation
