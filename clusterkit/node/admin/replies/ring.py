"""The replies about a node, its ring, its links and its events."""

from typing import Literal, NotRequired, TypedDict


class NodeAddress(TypedDict):
    """A node, as ``get`` and ``nodes`` describe it."""

    name: str
    host: str
    port: int
    incarnation: int


class Ping(NodeAddress):
    """The node that answers. ``ring`` is empty outside a ring, and ``at`` is the node's current Unix time."""

    ring: str
    version: str
    uptime: float
    at: float


class MemberState(NodeAddress):
    """A member as the node that answers sees it. ``why`` explains a state other than "alive"."""

    state: str
    ready: bool
    weight: int
    why: str
    parent: NotRequired[str]
    """The member whose ``start_processes`` has started this one. Only a child has this field."""
    in_setup: NotRequired[bool]
    """True while the member is not ready because the setup of its app or lifespan is running, and otherwise absent."""


class MemberRow(MemberState):
    """A row of ``members``.

    ``since`` is how many seconds the member has been in its state. ``queue`` counts the messages to the member that are
    queued or not yet acknowledged.
    """

    share: float
    self: bool
    rtt: float | None
    since: float
    queue: int
    linked: bool


class LinkRow(TypedDict):
    """A row of ``links``. Messages are counted for the whole session, and bytes for the current connection."""

    name: str
    role: Literal["client", "member", "seed"]
    open: bool
    down: bool
    why: str
    queued: int
    unacked: int
    waiting: int
    sent: int
    received: int
    bytes_out: int
    bytes_in: int


class EncryptedLinkRow(LinkRow):
    """The row of a link that is encrypted now. The rows of other links have no field ``encrypted``."""

    encrypted: Literal[True]


class ViewMember(TypedDict):
    """A member in a `RingView`."""

    incarnation: int
    state: str
    host: str
    port: int
    weight: int


class RingView(TypedDict):
    """One node's ``view``: the incarnation, state, address and weight of each member, and which links are open."""

    name: str
    ring: str
    digest: str
    claims_digest: str
    members: dict[str, ViewMember] | None
    reaches: dict[str, bool]
    same: NotRequired[str | None]
    """Only in a view without ``members``: see `clusterkit.node.admin.requests.fold`."""


class RingViews(TypedDict):
    """The reply to ``check``. ``silent`` says why each of the other members gave no view."""

    views: list[RingView]
    silent: dict[str, str]


class ViewPair(TypedDict):
    """The reply to ``diff``: the views of the node that answers, and of another member."""

    here: RingView
    there: RingView


class RingFigures(TypedDict):
    """The reply to ``inspect``. ``pfactor`` is the usual number of replicas."""

    ring: str
    name: str
    members: int
    alive: int
    digest: str
    tokens: int
    shares: dict[str, float]
    weights: dict[str, int]
    rfactor: int
    pfactor: int
    tree: NotRequired[list[list[str]]]
    """Each token with the name of its member. Only if the request asks for them."""


class OwnerRow(NodeAddress):
    """A member that owns a key."""

    state: str


class Owners(TypedDict):
    """The reply to ``owner``: the owners in order of preference, and the first member that is ``available``."""

    key: str | bytes
    owners: list[OwnerRow]
    available: NodeAddress | None


class ShareRow(TypedDict):
    """A member's share of the keys, and the ``ideal`` share for its weight."""

    name: str
    weight: int
    share: float
    ideal: float


class Balance(TypedDict):
    """The reply to ``balance``. ``worst`` is the greatest ratio of a share to its ideal."""

    members: list[ShareRow]
    worst: float


class EventDetails(TypedDict, total=False):
    """The keys that depend on the type of an event. Events of services have further keys, which are only printed."""

    cursor: int
    node: str
    incarnation: int
    host: str
    port: int
    ready: bool
    weight: int
    why: str
    moved: float
    lost: int
    restarted: bool
    """Only in the command line's own event about its connection, like ``missed``."""
    missed: int | None


class Event(EventDetails):
    """Something that a node has seen at the Unix time ``at``. ``type`` is a name such as "MemberDown"."""

    at: float
    type: str


class EventPage(TypedDict):
    """The reply to ``events``: the next ``cursor``, and the number of ``missed`` events (-1 if unknown)."""

    cursor: int
    missed: int
    events: list[Event]
