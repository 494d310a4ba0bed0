"""The types of the result of ``clusterkit status``, and of the steps in which `health` puts it together."""

from typing import Literal, NotRequired, TypedDict

from clusterkit.node.admin.replies.ring import MemberRow
from clusterkit.node.admin.replies.status import ProblemFacts, ProblemReport, RowReport

State = Literal["ok", "part", "warn", "fail"]


class MemberReport(TypedDict, total=False):
    """A member's answer: its ``rows``, or why it is ``silent``."""

    version: str
    unreached: dict[str, str]
    rows: list[RowReport]
    django: bool
    silent: str


class AskedMember(MemberRow, MemberReport):
    """A member together with its answer."""


class Silence(TypedDict):
    """Why the state of the stores is unknown."""

    silent: str


class JobProblem(TypedDict):
    """A problem of a job name or an outbox, whose name is in ``node``."""

    node: str
    what: str
    why: str
    command: NotRequired[list[str]]


class MemberProblem(ProblemReport):
    """A problem together with the member that has it."""

    node: str


class _RowFacts(TypedDict):
    name: str
    state: State
    text: str
    left_out: int


class MergedRow(_RowFacts):
    """A row with the problems of all members. It has a ``remedy`` only if the usual one does not apply."""

    problems: list[MemberProblem]
    remedy: NotRequired[str]


class StatusProblem(ProblemFacts):
    """A problem in the result. Its ``command`` can be pasted into a shell."""

    node: str
    command: str | None


class StatusRow(_RowFacts):
    """A row in the result. A failing row has a ``remedy``."""

    problems: list[StatusProblem]
    remedy: str | None


class StatusMember(TypedDict):
    """A member in the result. Only a child has a ``parent``."""

    name: str
    address: str
    state: str
    since: float
    ready: bool
    version: str | None
    silent: str | None
    parent: NotRequired[str]


class Status(TypedDict):
    """The result. ``attention`` names the rows whose warnings mean that work is held up or lost."""

    well: bool
    attention: list[str]
    ring: str
    members: list[StatusMember]
    rows: list[StatusRow]
