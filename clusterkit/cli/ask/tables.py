"""Format tables for people, with numbers aligned to the right and states in colour."""

import unicodedata
from collections.abc import Sequence
from datetime import UTC, datetime

import click

from clusterkit.base.text import counted, one_line, span

__all__ = ["counted", "format_time", "percent", "some_of", "span", "table"]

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
_LAST_TIME = 253_402_214_400.0  # 9999-12-31
_NUMBER = frozenset("0123456789.,+-%xµms/ hd")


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


def some_of(names: Sequence[str], limit: int) -> str:
    """List up to ``limit`` names, and count the others."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")


def format_time(moment: float | None) -> str:
    """Format a Unix time, or "-" for None.

    >>> format_time(1893456000.0), format_time(1e300)
    ('2030-01-01 00:00:00 UTC', '9999-12-31 00:00:00 UTC')
    """
    if moment is None:
        return "-"
    return f"{datetime.fromtimestamp(min(max(moment, 0.0), _LAST_TIME), UTC):%Y-%m-%d %H:%M:%S} UTC"
