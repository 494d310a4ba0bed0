"""The data of `clusterkit top`. A frame is computed from two snapshots of a node.

A rate is the difference between two counts divided by the time between them. It is unknown if there is no earlier
count, or if that count was higher because of a restart. A table that does not fit shows its total number of rows.
"""

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any

from clusterkit.cli.ask.event_lines import as_json
from clusterkit.cli.ask.tables import span
from clusterkit.cli.commands.ring import AddressedMember, address_of
from clusterkit.node.admin.children import under_parents
from clusterkit.node.admin.replies.actors import ActorRow, HostReport, PoolRow, SilentHost
from clusterkit.node.admin.replies.ring import Event, LinkRow, MemberRow, Ping

SORTS = ("rate", "depth", "busy", "name")
_MAX_KEY = 64  # characters
_INTERNAL = "clusterkit."  # the names of a node's own actors begin with it


class LinkLine(LinkRow):
    """A link with its messages per second."""

    sent_rate: float | None
    received_rate: float | None


class ActorLine(ActorRow):
    """An actor with its messages per second."""

    rate: float | None


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The answers of a node at the monotonic time ``at``."""

    at: float
    ping: Ping
    members: Sequence[MemberRow] = ()
    links: Sequence[LinkRow] = ()
    actors: Sequence[ActorRow] = ()


@dataclass(frozen=True, slots=True)
class Frame:
    """The sorted rows of one frame, not yet truncated to the screen."""

    node: Ping
    sort: str
    members: list[AddressedMember] = field(default_factory=list)
    links: list[LinkLine] = field(default_factory=list)
    actors: list[ActorLine] = field(default_factory=list)
    events: list[Event] = field(default_factory=list)
    keys: Sequence[ActorLine] = ()
    """The busiest actors by key of the other members. Only the screen shows them."""
    pools: Sequence[PoolRow] = ()
    """The pools of all members in which calls wait. Only the screen shows them."""

    @property
    def shown_actors(self) -> list[ActorLine]:
        """The program's actors, including `keys`, followed by the node's internal actors."""
        rows = [*self.actors, *self.keys]
        return sorted(rows, key=lambda row: ((row["name"] or "").startswith(_INTERNAL), _actor_order(row, self.sort)))

    @property
    def data(self) -> dict[str, Any]:
        """The frame as plain data, for the JSON output."""
        events = [as_json(event) for event in self.events]
        return {
            "node": dict(self.node),
            "members": self.members,
            "links": self.links,
            "actors": self.actors,
            "events": events,
        }


def make_frame(before: Snapshot | None, after: Snapshot, events: Iterable[Event] = (), sort: str = "rate") -> Frame:
    """Make a frame of the later snapshot, with rates since the earlier one."""
    if before is not None and before.ping["incarnation"] != after.ping["incarnation"]:
        before = None
    seconds = after.at - before.at if before is not None else 0.0
    members: list[AddressedMember] = [{**row, "address": address_of(row)} for row in under_parents(after.members)]
    links = _link_lines(before.links if before else (), after.links, seconds)
    actors = _actor_lines(before.actors if before else (), after.actors, seconds)
    return Frame(
        node=after.ping,
        sort=sort,
        members=members,
        links=sorted(links, key=lambda row: _link_order(row, sort)),
        actors=sorted(actors, key=lambda row: _actor_order(row, sort)),
        events=list(events),
    )


def key_rows(name: str, report: HostReport | SilentHost) -> list[ActorLine]:
    """Turn one member's report about the class ``name`` into rows for the table of actors."""
    if "error" in report:
        return []
    return [
        {
            "name": f"{name}[{key['key'][:_MAX_KEY]!r}] on {report['member']}",
            "kind": name,
            "rate": key["rate"],
            "handled": key["handled"],
            "depth": key["waiting"],
            "limit": 0,
            "handler": key["handler"],
            "since": key["busy_for"],
            "suspended": False,
            "serial": 0,  # this field and the next two are not shown for a key
            "beside": 0,
            "age": 0.0,
        }
        for key in report["keys"]
    ]


def _link_lines(before: Sequence[LinkRow], after: Sequence[LinkRow], seconds: float) -> list[LinkLine]:
    sent = {row["name"]: row["sent"] for row in before}
    received = {row["name"]: row["received"] for row in before}
    return [
        {
            **row,
            "sent_rate": rate(sent.get(row["name"]), row["sent"], seconds),
            "received_rate": rate(received.get(row["name"]), row["received"], seconds),
        }
        for row in after
    ]


def _actor_lines(before: Sequence[ActorRow], after: Sequence[ActorRow], seconds: float) -> list[ActorLine]:
    handled = {row["serial"]: row["handled"] for row in before}
    return [{**row, "rate": rate(handled.get(row["serial"]), row["handled"], seconds)} for row in after]


def rate(before: float | None, after: float | None, seconds: float) -> float | None:
    """Return the growth of a count per second; None if unknown.

    >>> rate(100, 150, 2.0), rate(None, 150, 2.0), rate(200, 150, 2.0), rate(1, 1, 0.0)
    (25.0, None, None, None)
    """
    if before is None or after is None or after < before or seconds <= 0:
        return None
    return (after - before) / seconds


def _link_order(row: LinkLine, sort: str) -> tuple[float, bool, str]:
    rest = row["role"] == "client", row["name"]
    match sort:
        case "rate":
            return -((row["sent_rate"] or 0) + (row["received_rate"] or 0)), *rest
        case "depth":
            return -(row["queued"] or 0), *rest
    return 0, *rest


def _actor_order(row: ActorLine, sort: str) -> tuple[float, float, str]:
    name = row["name"] or "~"
    match sort:
        case "rate":
            return -(row["rate"] or 0), -row["handled"], name
        case "depth":
            return -row["depth"], -(row["rate"] or 0), name
        case "busy":
            return -(row["since"] or 0), -row["depth"], name
    return 0, 0, name


def next_sort(sort: str) -> str:
    """Return the next sort order, cyclically.

    >>> next_sort("rate"), next_sort("name")
    ('depth', 'rate')
    """
    return SORTS[(SORTS.index(sort) + 1) % len(SORTS)]


def allot(lines: int, wanted: Sequence[int]) -> list[int]:
    """Divide lines among tables. Small tables get all they need, and the others share the rest evenly.

    Lines that cannot be shared evenly go to the earlier tables.

    >>> allot(10, [3, 2, 2]), allot(10, [20, 2, 20]), allot(5, [9, 9]), allot(0, [1])
    ([3, 2, 2], [4, 2, 4], [3, 2], [0])
    """
    given = [0] * len(wanted)
    while lines > 0 and (unfilled := [place for place, want in enumerate(wanted) if given[place] < want]):
        for place in unfilled[:lines]:
            given[place] += 1
        lines -= len(unfilled[:lines])
    return given


# -- cells


def short(value: float | None) -> str:
    """Format a number in at most five characters.

    >>> [short(value) for value in (None, 0.0, 3, 3.25, 42.4, 1234, 12_345, 1_500_000, 2.5e9)]
    ['-', '0', '3', '3.2', '42', '1234', '12k', '1.5M', '2.5G']
    """
    if value is None:
        return "-"
    if value < 10 and not float(value).is_integer():
        return f"{value:.1f}"
    if value < 10_000:
        return f"{value:.0f}"
    for unit in ("k", "M"):
        value /= 1000
        if value < 1000:
            return f"{value:.1f}{unit}" if value < 10 else f"{value:.0f}{unit}"
    return f"{value / 1000:.1f}G"


def lasting(seconds: float | None) -> str:
    """Format a duration in at most five characters.

    >>> [lasting(value) for value in (None, 0.0004, 0.25, 3.14, 61, 7300, 90_000 * 4)]
    ['-', '0.4ms', '250ms', '3.1s', '1m', '2h', '4d']
    """
    if seconds is None or seconds < 1:
        return span(seconds)
    for unit, size in (("d", 86_400), ("h", 3_600), ("m", 60)):
        if seconds >= size:
            return f"{seconds / size:.0f}{unit}"
    return f"{seconds:.1f}s" if seconds < 10 else f"{seconds:.0f}s"
