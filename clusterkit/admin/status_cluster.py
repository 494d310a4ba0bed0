"""The rows of ``clusterkit status`` about the parts of a cluster that this node's ring does not include.

They are printed only when they have a problem.
"""

from collections.abc import Iterator

from clusterkit.actors.host import Host
from clusterkit.admin.problems import Problem, Thresholds
from clusterkit.store.sql.database import database_of


class Isolation:
    """A node that may be cut off from a cluster that it has never met."""

    name = "cluster"
    fine = ""

    def __init__(self, node: Host) -> None:
        self._node = node

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """Give the cause and the remedy."""
        if isolation := self._node.ring.isolation:
            yield Problem(isolation.removeprefix(f"node {self._node.kernel.id.name} "), "")


class DatabaseMembers:
    """Members that only the database knows, members that use a copy of it, and a database that does not answer."""

    name = "database"
    fine = ""

    def __init__(self, node: Host) -> None:
        self._database = database_of(node)

    def problems(self, _since: float, _thresholds: Thresholds) -> Iterator[Problem]:
        """List them. A member that has stopped renewing its record has probably crashed, which is only a warning."""
        if self._database is None or (attendance := self._database.attendance) is None:
            return
        roster = self._database.roster
        if roster.failure:
            yield Problem(roster.failure, "")
        for text in attendance.on_copies.values():
            yield Problem(text, "", remedy="give all members the same database, and stop those that use a copy")
        for record in attendance.unreached:
            if roster.is_overdue(record):
                yield Problem(f"{record.node} no longer renews its record", "it may have crashed", harmless=True)
            else:
                what = f"cannot reach {record.node}, which misses its messages"
                remedy = "let the members reach each other's addresses, with the same cookie, and give them seeds"
                yield Problem(what, attendance.explain(record), remedy=remedy)
