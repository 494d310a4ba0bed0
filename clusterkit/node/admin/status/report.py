"""A node's report for ``clusterkit status``, with one row for each kind of problem.

To add a row, write a subclass of `Row` in `rows` or `warning_rows`, and list it in `ROWS`. The command line
prints every row that it receives, including rows added by a newer release.
"""

import asyncio
import logging
import sys

from clusterkit.node.admin.replies.status import ProblemReport, RowReport
from clusterkit.node.admin.status.access_rows import Certificates, DatabaseMembers, Isolation, LockBackend, PlainLinks
from clusterkit.node.admin.status.problems import Problem as Problem  # noqa: PLC0414 - part of the interface of a row
from clusterkit.node.admin.status.problems import Thresholds
from clusterkit.node.admin.status.rows import (
    BlockedLoops,
    Crashes,
    DeadLetters,
    FailingCalls,
    LostMembers,
    PoolShortages,
    Row,
)
from clusterkit.node.admin.status.warning_rows import (
    FailedTasks,
    FailingCaches,
    FailingJobs,
    HeldLocks,
    LingeringJobs,
    SlowSubscribers,
    StuckHandlers,
    UnsavedState,
)
from clusterkit.node.admin.views import AdminNode
from clusterkit.runtime import now

logger = logging.getLogger("clusterkit.services")

_MAX_PROBLEMS = 32  # per row in one reply
_MAX_TEXT = 512


ROWS: tuple[type[Row], ...] = (
    LostMembers,
    Isolation,
    DatabaseMembers,
    LockBackend,
    Certificates,
    PlainLinks,
    FailingCalls,
    PoolShortages,
    Crashes,
    StuckHandlers,
    DeadLetters,
    BlockedLoops,
    HeldLocks,
    SlowSubscribers,
    UnsavedState,
    LingeringJobs,
    FailingJobs,
    FailingCaches,
    FailedTasks,
)
"""The rows, in the order in which they are printed."""


class StatusRows:
    """The rows of one node."""

    def __init__(self, node: AdminNode) -> None:
        self._rows = [row(node) for row in ROWS]
        self.lock_backend = next(row for row in self._rows if isinstance(row, LockBackend))
        self._checked = [row for row in self._rows if isinstance(row, (LockBackend, DatabaseMembers))]

    @property
    def needs_check(self) -> bool:
        """Whether `check` has anything to do before a `report`."""
        return any(row.is_used for row in self._checked)

    async def check(self, timeout: float) -> None:
        """Try the database and the lock backend, for at most ``timeout`` seconds."""
        if self.needs_check:
            await asyncio.gather(*(row.check(timeout) for row in self._checked if row.is_used))

    def report(self, period: float, thresholds: Thresholds) -> list[RowReport]:
        """Return all rows as plain types, with the problems of the last ``period`` seconds."""
        rows = (_report_row(row, now() - period, thresholds) for row in self._rows)
        return [row for row in rows if row["fine"] or row["problems"]]


def has_django_worker() -> bool:
    """Return whether this process belongs to a Django project that has the command ``clusterkit_worker``."""
    apps = getattr(sys.modules.get("django.apps"), "apps", None)
    return bool(apps and apps.ready and apps.is_installed("clusterkit.contrib.django"))


def _report_row(row: Row, since: float, thresholds: Thresholds) -> RowReport:
    """Convert the problems of a row to plain types. An error in the row is reported as a problem of that row."""
    try:
        problems = list(row.problems(since, thresholds))
    except Exception as error:
        logger.exception("could not compute the status row %r", row.name)
        problems = [Problem("cannot be reported", type(error).__name__)]

    # Failures sort before warnings, so that the limit cuts off warnings first.
    problems_data: list[ProblemReport] = [
        {
            "what": _text(problem.what),
            "why": _text(problem.why),
            "count": problem.count,
            "ago": None if problem.at is None else now() - problem.at,
            "harmless": problem.harmless,
            "command": list(problem.command),
            "remedy": problem.remedy,
        }
        for problem in sorted(problems, key=lambda problem: problem.harmless)[:_MAX_PROBLEMS]
    ]
    return {
        "name": row.name,
        "fine": row.fine,
        "problems": problems_data,
        "left_out": len(problems) - len(problems_data),
    }


def _text(text: str) -> str:
    """Truncate a string and replace what UTF-8 cannot encode, so that one odd name cannot break the report."""
    return text[:_MAX_TEXT].encode("utf-8", "replace").decode()
