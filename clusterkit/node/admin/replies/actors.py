"""The replies about actors, actors by key, services and pools."""

from typing import Any, NotRequired, TypedDict, final

from clusterkit.node.admin.replies.ring import NodeAddress


class ActorRow(TypedDict):
    """A row of ``actors``: see `clusterkit.core.actors.inspection.ActorInfo`."""

    serial: int
    name: str | None
    kind: str
    depth: int
    limit: int
    handler: str | None
    since: float | None
    beside: int
    handled: int
    suspended: bool
    age: float


class ActorLoad(TypedDict):
    """How busy an actor is. ``rate`` counts messages per second, and ``handler`` has run for ``busy_for`` seconds.

    If several handlers are running, ``handler`` is the one that began first.
    """

    rate: float
    handled: int
    waiting: int
    handler: str | None
    busy_for: float | None


class PlainRow(ActorLoad):
    """An actor of the program that has no key, with the name of its class."""

    name: str
    kind: str


class PlainReport(TypedDict):
    """The slowest and busiest of a member's ``actors`` without a key. ``slow`` counts those with a slow handler."""

    actors: int
    slow: int
    rows: list[PlainRow]


class KeyRow(ActorLoad):
    """A running actor by key, with the size of its saved state and the number of its alarms."""

    key: str
    bytes: int
    alarms: int


class GivenUpRow(TypedDict):
    """A key that keeps crashing, and may start again in ``seconds``."""

    key: str
    crashes: int
    reason: str
    seconds: float


@final
class HostReport(TypedDict):
    """The totals of one class on a member, and its busiest keys.

    ``slow`` counts all keys with a slow handler, and ``blocked`` all that keep crashing. Release 0.12 sends neither.
    """

    member: str
    actors: int
    slow: NotRequired[int]
    blocked: NotRequired[int]
    rate: float
    bytes: int
    keys: list[KeyRow]
    given_up: list[GivenUpRow]


class SilentHost(TypedDict):
    """A member that hosts a class and has not reported. ``error`` is the name of the error's class."""

    member: str
    error: str


class ClassReport(TypedDict):
    """The reply to ``actors_by_key``: the names of all classes, and a report from each host of the chosen one."""

    classes: list[str]
    members: list[HostReport | SilentHost]


class AlarmRow(TypedDict):
    """A saved alarm, which is due at the Unix time ``at``."""

    tag: str
    at: float
    period: float | None
    failures: int


class SavedState(TypedDict):
    """The saved fields and alarms of an actor by key. ``omitted`` and ``more_alarms`` say what did not fit."""

    exists: bool
    saves: int
    bytes: int
    state: dict[str, Any]
    omitted: list[str]
    alarms: list[AlarmRow]
    more_alarms: int


_OfClass = TypedDict("_OfClass", {"class": str})


class StateReport(_OfClass, SavedState):
    """The reply to ``actor_state``, at the node's Unix time ``at``. ``classes`` lists the classes that members host."""

    key: str
    at: float
    classes: list[str]


class CallReport(TypedDict, total=False):
    """The reply to ``ask``, ``tell``, ``ask_key`` and ``kill_key``: a result if ``ok``, and otherwise the error."""

    ok: bool
    seconds: float
    value: Any
    arrived: bool
    error: str
    message: str
    executed: str
    classes: list[str]
    """The only key if no member hosts the class."""


class PoolRow(TypedDict):
    """A row of ``pools``: how many calls of a member wait for the actors of a resource."""

    member: str
    resource: str
    waiting: int


class OfferRow(TypedDict):
    """A service that a member offers."""

    module: str
    resource: str
    requirements: list[str]
    meta: dict[str, Any]
    healthy: bool


class ServiceRow(NodeAddress):
    """A row of ``services``. ``unmet`` lists the requirements that nobody offers."""

    online: bool
    offers: list[OfferRow]
    requirements: list[str]
    unmet: list[str]
