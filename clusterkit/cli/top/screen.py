"""Draw a frame of `clusterkit top` as stacked tables, truncated to the height of the screen."""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from rich.console import Group, RenderableType
from rich.table import Table
from rich.text import Text

from clusterkit.base.text import one_line
from clusterkit.cli.ask.event_lines import as_line
from clusterkit.cli.commands.ring import AddressedMember, starred
from clusterkit.cli.top.frame import ActorLine, Frame, LinkLine, allot, lasting, short
from clusterkit.node.admin.replies.actors import PoolRow
from clusterkit.node.admin.replies.ring import Event

_STATES = {"alive": "green", "suspect": "yellow", "down": "bold red", "left": "dim"}
_ALMOST_FULL = 0.85  # the depth of a mailbox is highlighted above this fill level
_RIGHT = {"SHARE", "RTT", "SINCE", "QUEUE", "OUT/S", "IN/S", "UNACKED", "MSG/S", "DEPTH", "FOR", "WAITING"}
Cells = Callable[[Any], tuple[Text, ...]]


def draw(frame: Frame, height: int | None, note: str = "") -> Group:
    """Draw a frame in at most ``height`` lines, or in full if ``height`` is None. ``note`` is an error to show."""
    tables: list[tuple[Sequence[Any], tuple[str, ...], Cells]] = [
        (frame.members, ("MEMBER", "ADDRESS", "STATE", "SHARE", "RTT", "SINCE", "QUEUE"), partial(_member, frame)),
        (frame.pools, ("POOL", "CALLER", "WAITING"), _pool),
        (frame.shown_actors, ("ACTOR", "CLASS", "MSG/S", "DEPTH", "HANDLER", "FOR"), _actor),
        (frame.links, ("LINK", "ROLE", "STATE", "OUT/S", "IN/S", "QUEUE", "UNACKED"), _link),
        (frame.events, ("EVENT",), _event),
    ]
    tables = [table for table in tables if table[0]]
    wanted = [len(rows) for rows, *_ in tables]
    given = wanted if height is None else allot(height - 2 - len(tables), wanted)
    parts: list[RenderableType] = [_head(frame, note)]
    parts += [_table(*table, limit) for table, limit in zip(tables, given, strict=True) if limit]
    parts.append(_foot(frame) if height is not None else Text(""))
    return Group(*parts)


def _table(rows: Sequence[Any], titles: tuple[str, ...], cells: Cells, limit: int) -> Table:
    table = Table(box=None, padding=(0, 2, 0, 0), header_style="bold cyan", pad_edge=False)
    first = titles[0] if limit >= len(rows) else f"{titles[0]} ({limit} of {len(rows)})"
    for title in (first, *titles[1:]):
        table.add_column(title, no_wrap=True, overflow="ellipsis", justify="right" if title in _RIGHT else "left")
    shown = rows[-limit:] if titles == ("EVENT",) else rows[:limit]
    for row in shown:
        table.add_row(*cells(row))
    return table


def _head(frame: Frame, note: str) -> Text:
    node = frame.node
    alive = sum(member["state"] == "alive" for member in frame.members)
    ring = f"ring {node['ring']}" if node["ring"] else "in no ring"
    up = f", up {lasting(node['uptime'])}" if node.get("uptime") is not None else ""
    head = Text(no_wrap=True, overflow="ellipsis")
    head.append(one_line(str(node["name"])), "bold")
    head.append(f"  {one_line(ring)}{up}  {alive}/{len(frame.members)} alive")
    if note:
        head.append(f"  {one_line(note)}", "bold red")
    return head


def _foot(frame: Frame) -> Text:
    return Text(f"q quit  s sort: by {frame.sort}", "dim", no_wrap=True, overflow="ellipsis")


def _text(value: Any, style: str = "") -> Text:
    return Text(one_line(str(value)), style)


def _state(state: str) -> Text:
    return _text(state, _STATES.get(state, ""))


def _queue(count: int | None, limit: int = 0) -> Text:
    almost_full = bool(limit and count is not None and count >= limit * _ALMOST_FULL)
    return Text(short(count), "bold red" if almost_full else "yellow" if count else "")


def _member(frame: Frame, row: AddressedMember) -> tuple[Text, ...]:
    return (
        _text(starred(row, frame.members), "bold" if row["self"] else ""),
        _text(row["address"]),
        _state(row["state"]),
        Text("-" if row["share"] is None else f"{row['share']:.1%}"),
        Text(lasting(row["rtt"])),
        Text(lasting(row["since"])),
        _queue(row["queue"]),
    )


def _link(row: LinkLine) -> tuple[Text, ...]:
    state = _text("open", "green") if row["open"] else _text("down" if row["down"] else "broken", "red")
    rates = (Text(short(row[name])) for name in ("sent_rate", "received_rate"))
    return _text(row["name"]), _text(row["role"]), state, *rates, _queue(row["queued"]), Text(short(row["unacked"]))


def _pool(row: PoolRow) -> tuple[Text, ...]:
    return _text(row["resource"]), _text(row["member"]), _queue(row["waiting"])


def _actor(row: ActorLine) -> tuple[Text, ...]:
    handler = "suspended" if row["suspended"] else row["handler"] or "-"
    return (
        _text(row["name"] or f"#{row['serial']}"),
        _text(row["kind"]),
        Text(short(row["rate"])),
        _queue(row["depth"], row["limit"]),
        _text(handler),
        Text(lasting(row["since"])),
    )


def _event(row: Event) -> tuple[Text, ...]:
    return (Text.from_ansi(as_line(row)),)
