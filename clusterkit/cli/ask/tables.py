"""Format tables for people, with numbers aligned to the right and states in colour."""

import unicodedata
from collections.abc import Sequence

import click

from clusterkit.core.text import one_line

_COLOURS = {
    "alive": "green",
    "suspect": "yellow",
    "down": "red",
    "left": "bright_black",
    "online": "green",
    "offline": "red",
    "ok": "green",
    "no": "red",
}
_NUMBER = frozenset("0123456789.,+-%xµms/ hd")
_MINUTE, _HOUR, _DAY = 60, 3_600, 86_400


def table(head: Sequence[str], rows: Sequence[Sequence[object]]) -> str:
    """Format a table; columns of numbers are aligned to the right. Text from a peer cannot move the cursor.

    >>> print(table(["NAME", "WEIGHT"], [["alpha", 1], ["bo", 12]]))
    NAME   WEIGHT
    alpha       1
    bo         12
    """
    cells = [[one_line(str(cell)) for cell in row] for row in rows]
    widths = [max(_columns(row[column]) for row in [head, *cells]) for column in range(len(head))]
    right = [bool(cells) and all(_is_number(row[column]) for row in cells) for column in range(len(head))]
    return "\n".join(_line(row, widths, right) for row in [head, *cells])


def _columns(cell: str) -> int:
    """Count the columns of a terminal that a string fills: two for a Chinese character, none for an accent."""
    if cell.isascii():
        return len(cell)
    spacing = (char for char in cell if unicodedata.category(char) not in {"Mn", "Me", "Cf"})
    return sum(2 if unicodedata.east_asian_width(char) in "WF" else 1 for char in spacing)


def _is_number(cell: str) -> bool:
    return cell == "-" or (cell[:1].isdigit() and set(cell) <= _NUMBER)


def _line(row: Sequence[str], widths: Sequence[int], right: Sequence[bool]) -> str:
    cells = [
        click.style(cell, fg=_COLOURS[cell]) + " " * (width - len(cell))
        if cell in _COLOURS
        else (cell.rjust(width) if to_right else cell + " " * (width - _columns(cell)))
        for cell, width, to_right in zip(row, widths, right, strict=True)
    ]
    return "  ".join(cells).rstrip()


def percent(share: float) -> str:
    """Format a fraction as a percentage.

    >>> percent(0.3333)
    '33.3%'
    """
    return f"{share * 100:.1f}%"


def span(seconds: float | None) -> str:
    """Format a duration in a suitable unit, or "-" for None.

    >>> [span(value) for value in (None, 0.00062, 0.25, 4.21, 75, 5400, 200_000)]
    ['-', '0.6ms', '250ms', '4.2s', '1m15s', '1h30m', '2d7h']
    """
    if seconds is None:
        return "-"
    if seconds < 1:
        ms = seconds * 1000
        return f"{ms:.1f}ms" if ms < 10 else f"{ms:.0f}ms"
    if seconds < _MINUTE:
        return f"{seconds:.1f}s"
    whole = int(seconds)
    if whole < _HOUR:
        return f"{whole // _MINUTE}m{whole % _MINUTE:02}s"
    if whole < _DAY:
        return f"{whole // _HOUR}h{whole % _HOUR // _MINUTE:02}m"
    return f"{whole // _DAY}d{whole % _DAY // _HOUR}h"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun.

    >>> counted(1, "member"), counted(3, "member")
    ('1 member', '3 members')
    """
    return f"{count} {noun}{'s' * (count != 1)}"
