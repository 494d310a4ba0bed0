"""``clusterkit status``: the health of the cluster on one screen.

`clusterkit.cli.commands.status_reports` collects and evaluates the members' reports. "ok" is a statement about all
members, so it is printed only if all of them responded. Text from members cannot move the cursor.
"""

import shutil
import sys
import textwrap
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import click

from clusterkit.cli.ask.duration import Minutes
from clusterkit.cli.ask.failure import ExitCode
from clusterkit.cli.ask.session import answer
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.ask.tables import span
from clusterkit.core.text import one_line

if TYPE_CHECKING:
    from clusterkit.cli.ask.request import NodeSession

_COLOURS: Mapping[str, str] = {"ok": "green", "part": "yellow", "warn": "yellow", "fail": "red"}
_MAX_LINES = 8  # per row
_MAX_WHY = 160  # characters of a reason
_MINUTE = 60.0
_MIN_WIDTH = 30  # columns needed to wrap a problem; on a narrower terminal, wrapping is left to the terminal


@click.command()
@click.option(
    "--last",
    "minutes",
    type=Minutes(0, 10_080, min_open=True),
    default=10,
    show_default=True,
    metavar="MINUTES",
    help="Include problems from the last MINUTES, or from a duration such as 30s or 1h.",
)
@click.pass_obj
def status(settings: Settings, minutes: float) -> int:
    """Show the cluster's health: members, crashed actors, lost messages, blocked event loops and versions.

    Every member is asked. The exit code is 0 if all of them respond and nothing is wrong, and 1 otherwise.
    """

    async def request(session: "NodeSession") -> dict[str, Any]:
        from clusterkit.cli.commands.status_reports import ask_status

        return await ask_status(session, minutes * _MINUTE)

    columns = shutil.get_terminal_size().columns if sys.stdout.isatty() else None
    result = answer(settings, request, lambda data: show_status(data, columns))
    return ExitCode.OK if result["well"] else ExitCode.REFUSED


# -- showing


def show_status(data: Mapping[str, Any], columns: int | None = None) -> str:
    """Format the rows, with a line for each problem; lines longer than ``columns`` are wrapped."""
    width = max(len(row["name"]) for row in data["rows"])
    room = columns - width - 8 if columns is not None else 0
    lines = []
    for row in data["rows"]:
        state = click.style(row["state"].ljust(4), fg=_COLOURS[row["state"]])
        entries = [row["text"]] if row["text"] else []
        entries += map(_line, row["problems"][:_MAX_LINES])
        if more := max(0, len(row["problems"]) - _MAX_LINES) + row["left_out"]:
            entries.append(f"and {more} more")
        first, *rest = [line for text in entries for line in _wrapped(one_line(text), room)]
        lines.append(f"{state}  {one_line(row['name']).ljust(width)}  {first}")
        lines += [f"{'':{width + 8}}{text}" for text in rest]
    return "\n".join([*lines, "", _verdict(data)])


def _wrapped(text: str, room: int) -> list[str]:
    if room < _MIN_WIDTH:
        return [text]
    return textwrap.wrap(text, room, subsequent_indent="  ", break_on_hyphens=False) or [text]


def _line(problem: Mapping[str, Any]) -> str:
    times = f", {problem['count']} times" if problem["count"] > 1 else ""
    ago = f", {span(problem['ago'])} ago" if problem["ago"] is not None else ""
    why = f": {_short(problem['why'])}" if problem["why"] else ""
    return f"{problem['node']}: {problem['what']}{times}{ago}{why}"


def _short(text: str) -> str:
    return text if len(text) <= _MAX_WHY else f"{text[: _MAX_WHY - 3]}..."


def _verdict(data: Mapping[str, Any]) -> str:
    if data["well"]:
        return one_line(f"ring {data['ring']} is healthy")
    ill = [row["name"] for row in data["rows"] if row["state"] == "fail"]
    return one_line(f"unhealthy: {', '.join(ill)}" if ill else "health unknown: some members cannot report")
