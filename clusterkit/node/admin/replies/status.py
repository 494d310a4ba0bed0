"""The replies about the health and the load of a node."""

from typing import NotRequired, TypedDict

from clusterkit.node.admin.replies.ring import Ping


class ProblemFacts(TypedDict):
    """A `clusterkit.node.admin.status.problems.Problem`, which last happened ``ago`` seconds before the reply."""

    what: str
    why: str
    count: int
    ago: float | None
    harmless: bool
    remedy: NotRequired[str]


class ProblemReport(ProblemFacts):
    """A problem, with the arguments of the ``clusterkit`` command to run next."""

    command: NotRequired[list[str]]


class RowReport(TypedDict):
    """One row of a node's ``status``. ``left_out`` counts the problems for which there was no room."""

    name: str
    fine: str
    problems: list[ProblemReport]
    left_out: int


class StatusReport(Ping):
    """The reply to ``status``. ``unreached`` says why the node does not reach some members."""

    unreached: dict[str, str]
    rows: list[RowReport]
    django: bool
    """Whether the node belongs to a Django project that has the worker command."""


class PulseReport(TypedDict):
    """The running totals of a node for the dashboard: see `clusterkit.node.admin.overview`."""

    at: float
    incarnation: int
    actors: int
    memory: int
    cpu: float
    handled: int
    errors: int
    durations: list[tuple[int, int]]
