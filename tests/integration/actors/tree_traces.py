"""Compares the traces of one script on OTP and on clusterkit.

Both run in virtual time, so each event must happen to the same run of an actor in the same millisecond. Three
differences from docs/evaluation/comparison.md are allowed:

- A supervisor delays the `Down` of a child. If a sibling links to that child or monitors it, the comparison ends there.
- A supervisor that is stopped gives up its current work, and OTP's finishes it first. The comparison ends there too.
- An error in ``terminate`` does not change the reason, so the oracle raises none.

The comparison also ends at a race: two events that are due in the same millisecond, a crash and a kill of one child,
an exit that reaches a sibling in the millisecond of its own stop, or two exits that OTP's scheduler runs in another
order than they were sent. `broken_rules` applies to whole traces.
"""

from collections import Counter
from math import inf
from typing import NamedTuple


class Event(NamedTuple):
    time: int
    who: str
    what: str
    detail: str


def parse(line):
    """Read a trace of the oracle."""
    return [Event(int(time), *rest) for time, *rest in map(str.split, line.split(";")[:-1])]


def broken_rules(trace):
    """Each run has one `Down`, which is its last event. One that has started terminates once, unless it is killed."""
    for run in [event.who for event in trace if event.what == "init"]:
        events = [event for event in trace if event.who == run]
        count = Counter(event.what for event in events)
        is_complete = events[-1].detail == "killed" or count["up"] == count["terminate"] == count["terminated"]
        if count["down"] != 1 or events[-1].what != "down" or not is_complete:
            yield events


def differences(steps, theirs, ours):
    """Return the events that only one side has, and the number of events that were compared."""
    downs = {event.who: event.time for event in theirs if event.what == "down"}
    late = {event.who for event in ours if event.what == "down" and event.time > downs.get(event.who, inf)}
    end = min(_ends(steps, theirs, ours, downs, late), default=inf)
    ours = [e._replace(time=downs[e.who]) if e.what == "down" and e.who in late else e for e in ours]
    theirs, ours = (Counter(event for event in trace if event.time < end) for trace in (theirs, ours))
    different = [(event, "only OTP") for event in theirs - ours] + [(event, "only here") for event in ours - theirs]
    return sorted(different), theirs.total()


def _ends(steps, theirs, ours, downs, late):
    """Yield the times from which the traces may differ."""
    yield from (event.time for event in theirs if event.what == "cut")
    watching = [(event.who, event.detail) for event in theirs if event.what in ("link", "monitor")]
    watching += [(event.detail, event.who) for event in theirs if event.what == "link"]
    stops = {(time, who) for who, time in downs.items()}
    stops |= {
        (time, who) for time, who, *rest in theirs + ours if rest in (["terminate", "shutdown"], ["down", "killed"])
    }
    for who, other in watching:
        is_told = who != other and downs[who] >= downs.get(other, inf)
        if is_told and (other in late or (downs[other], who) in stops):
            yield downs[other]
    killed = {
        (downs[who] if who in late else time, who.partition(".")[0])
        for time, who, *rest in ours
        if rest == ["down", "killed"]
    }
    for time, operations in steps:
        if any(kind == "exit" and (time, name) in killed for kind, name, _ in operations[1:]):
            yield time
        sent = [(name, reason) for kind, name, reason in operations if kind == "exit"]
        ended = [(e.who.partition(".")[0], e.detail) for e in theirs if (e.time, e.what) == (time, "terminate")]
        places = [sent.index(end) for end in ended if end in sent]
        if places != sorted(places):
            yield time
