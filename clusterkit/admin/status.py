"""The report of a node for ``clusterkit status``: one row for each kind of problem.

To add a row, write a class like `Row` next to the code that it watches, and add its place to `ROWS`. The command
line prints all rows, also those that it does not know.
"""

import logging
from collections.abc import Iterable
from dataclasses import dataclass
from importlib import import_module
from typing import Any, Protocol

from clusterkit.actors.host import Host
from clusterkit.runtime import now

logger = logging.getLogger("clusterkit.services")

ROWS = (
    "clusterkit.admin.status_rows:Crashes",
    "clusterkit.admin.status_rows:DeadLetters",
    "clusterkit.admin.status_rows:BlockedLoops",
)
"""The rows, as ``module:class``, in the order in which they are printed."""

_MOST_PROBLEMS = 32  # of one row, in one answer
_MOST_TEXT = 512


@dataclass(frozen=True, slots=True)
class Problem:
    """One line of a row. A ``harmless`` problem is printed, but the cluster counts as healthy."""

    what: str
    """The actor, message or task with the problem."""

    why: str
    count: int = 1
    """The number of times that it happened."""

    at: float | None = None
    """The time of the last occurrence, as of `now`; None for a lasting problem."""

    harmless: bool = False


class Row(Protocol):
    """One row. It is created when the node starts, and collects its problems in bounded memory."""

    name: str
    """The first column, in one or two words."""

    fine: str
    """The text to print if no member has a problem."""

    def __init__(self, node: Host) -> None: ...

    def problems(self, since: float) -> Iterable[Problem]:
        """List the present problems, and those after ``since``; the latest first."""


class StatusRows:
    """The rows of one node."""

    def __init__(self, node: Host) -> None:
        self._rows: list[Row] = [load(place)(node) for place in ROWS]

    def tell(self, period: float) -> list[dict[str, Any]]:
        """Report all rows in plain types, with the problems of the last ``period`` seconds."""
        return [_report_row(row, now() - period) for row in self._rows]


def load(place: str) -> type[Row]:
    """Load the class of a row."""
    module, _, name = place.partition(":")
    row: type[Row] = getattr(import_module(module), name)
    return row


def _report_row(row: Row, since: float) -> dict[str, Any]:
    try:
        problems = list(row.problems(since))
    except Exception as error:
        logger.exception("the row %r of the status failed", row.name)
        problems = [Problem("cannot be reported", type(error).__name__)]
    problems_data = [
        {
            "what": _text(each.what),
            "why": _text(each.why),
            "count": each.count,
            "ago": None if each.at is None else now() - each.at,
            "harmless": each.harmless,
        }
        for each in sorted(problems, key=lambda each: each.harmless)[:_MOST_PROBLEMS]
    ]
    return {
        "name": row.name,
        "fine": row.fine,
        "problems": problems_data,
        "left_out": len(problems) - len(problems_data),
    }


def _text(text: str) -> str:
    """Cut a text, and replace characters that UTF-8 cannot encode, so that one odd name does not spoil the report."""
    return text[:_MOST_TEXT].encode("utf-8", "replace").decode()
