"""Format a node's events as lines for people, objects for programs, or notices in the prompt.

Text from a peer, such as a name or a reason, cannot move the cursor or break a line. An event of an unknown type is
printed with all its fields.
"""

from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any

import click

from clusterkit.base.identity import format_host_port
from clusterkit.base.text import one_line
from clusterkit.cli.ask.follow import CONNECTED, DISCONNECTED, MISSED
from clusterkit.node.admin.replies.ring import Event

_FRAME = ("at", "ts", "type", "node", "incarnation", "cursor")
_COLOURS = {
    "MemberJoined": "green",
    "MemberUp": "green",
    "MemberSuspect": "yellow",
    "MemberDown": "red",
    "NameConflict": "red",
    "LinkDown": "yellow",
    DISCONNECTED: "red",
    MISSED: "red",
    CONNECTED: "green",
}


def as_json(event: Event) -> dict[str, Any]:
    """Format an event for a program: ``ts`` in RFC 3339 and ``type`` first.

    >>> as_json({"at": 1.5, "type": "MemberUp", "node": "a", "cursor": 7})
    {'ts': '1970-01-01T00:00:01.500Z', 'type': 'MemberUp', 'node': 'a', 'cursor': 7}
    """
    rest = {name: value for name, value in event.items() if name not in ("at", "type")}
    return {"ts": timestamp(event["at"]), "type": event["type"]} | rest


def timestamp(at: float) -> str:
    """Format Unix time in RFC 3339, to the millisecond, in UTC."""
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def clock(at: float) -> str:
    """Format the local time of day, with the date unless it is today."""
    when = datetime.fromtimestamp(at, UTC).astimezone()
    is_today = when.date() == datetime.now(UTC).astimezone().date()
    return when.strftime("%H:%M:%S" if is_today else "%Y-%m-%dT%H:%M:%S")


def as_line(event: Event) -> str:
    """Format an event as a line: time, type, node, details.

    >>> line = as_line({"at": 0, "type": "MemberDown", "node": "bravo", "host": "::1", "port": 7, "why": "stopped"})
    >>> click.unstyle(line).partition("  ")[2]
    'MemberDown     bravo        [::1]:7 (stopped)'
    """
    kind, name = one_line(str(event["type"])), one_line(str(event.get("node") or "-"))
    styled = click.style(f"{kind:<14}", fg=_COLOURS.get(kind))
    return f"{clock(event['at'])}  {styled} {name:<12} {details(event)}".rstrip()


def details(event: Event) -> str:
    """Format the details of an event."""
    kind = str(event["type"])
    match kind:
        case "Connected":
            return "connected; the node was restarted" if event["restarted"] else "connected"
        case "Disconnected":
            return one_line(f"{event['why']}; trying again")
        case "Missed":
            return missed(event["missed"])
        case "RingChanged":
            return f"{event['moved']:.1%} of the keys changed their owner"
        case "LinkDown":
            lost = f", {event['lost']} messages may be lost" if event.get("lost") else ""
            return one_line(f"{event.get('why') or 'closed'}{lost}")
    if kind.startswith("Member"):
        return _of_member(event)
    fields = (f"{name}={value}" for name, value in event.items() if name not in _FRAME and value not in (None, "", 0))
    return one_line(" ".join(fields))


def _of_member(event: Event) -> str:
    parts = [format_host_port(str(event["host"]), event["port"]) if event.get("host") else ""]
    if event["type"] == "MemberUpdated":
        parts.append(f"weight {event['weight']}{'' if event['ready'] else ', not ready'}")
    return one_line(" ".join(filter(None, parts)) + _why(event))


def missed(count: int | None) -> str:
    """Format the number of events that a follower missed.

    >>> missed(1), missed(12), missed(None)
    ('1 event was missed', '12 events were missed', 'an unknown number of events was missed')
    """
    if count is None:
        return "an unknown number of events was missed"
    return f"{count} event{'s were' if count > 1 else ' was'} missed"


class Notices:
    """The prompt's notices about members. A new member is announced at `MemberJoined`, and not again at `MemberUp`."""

    def __init__(self) -> None:
        self._came: set[str] = set()  # members that have just joined, and whose `MemberUp` is still to come

    def of(self, event: Event, me: str) -> str:
        """Return the notice for an event seen by the node ``me``, or an empty string if there is none."""
        name = one_line(str(event.get("node") or ""))
        notice = self._of_connection(event, name)
        if notice or not name or (name == me and event["type"] != "MemberRemoved"):
            return notice
        if event["type"] == "MemberUp" and name in self._came:
            self._came.discard(name)
            return ""
        if event["type"] == "MemberJoined":
            self._came.add(name)
        elif event["type"].startswith("Member"):
            self._came.discard(name)
        format_notice = _NEWS.get(event["type"])
        return format_notice(name, event) if format_notice else ""

    @staticmethod
    def _of_connection(event: Event, name: str) -> str:
        match event["type"]:
            case "Disconnected":
                return one_line(f"lost {name or 'the node'}: {event['why']}; trying again")
            case "Connected":
                return f"connected to {name}{', which was restarted' if event['restarted'] else ''}"
            case "Missed":
                return missed(event["missed"])
        return ""


def _why(event: Event) -> str:
    return f" ({one_line(str(event['why']))})" if event.get("why") else ""


def _address(event: Event) -> str:
    return f" from {one_line(format_host_port(str(event['host']), event['port']))}" if event.get("host") else ""


_NEWS: dict[str, Callable[[str, Event], str]] = {
    "MemberJoined": lambda name, event: f"{name} joined{_address(event)}",
    "MemberUp": lambda name, _: f"{name} is up",
    "MemberDown": lambda name, event: f"{name} is down{_why(event)}",
    "MemberLeft": lambda name, _: f"{name} left",
    "MemberRemoved": lambda name, _: f"{name} was removed",
    "NameConflict": lambda name, _: f"another live node is named {name}",
}
