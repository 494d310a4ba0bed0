"""The events that `StoreMachine` takes, and the effects that it returns. Pure.

A ``token`` belongs to the driver: the machine only hands it back with the result.
"""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, TypeAlias

from clusterkit.services.store.protocol.entries import Change, LogPosition, ReplicaSets, StoreEntry
from clusterkit.services.store.protocol.messages import Request
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.protocol.placement import View
from clusterkit.services.store.protocol.replica import ReplicaStatus

# -- events


class Submit(NamedTuple):
    """Asks this member, as leader, to decide ``operations`` in order.

    The result is `Decided`, at the latest after ``timeout`` seconds.
    """

    operations: Sequence[KeyOperation]
    timeout: float
    token: Any
    sender: str = ""
    """The name of the member that has sent the operations, unless that is this member."""


class Received(NamedTuple):
    """A request of another replica has arrived. The result is `Respond`."""

    request: Request
    token: Any


class Replied(NamedTuple):
    """The request of a `SendRequest` has ended; ``reply`` is None if it failed."""

    number: int
    reply: Any


class Saved(NamedTuple):
    """The last `Save` is on disk."""


class Tick(NamedTuple):
    """`StoreMachine.next_deadline` has passed."""


class ViewChanged(NamedTuple):
    """This member's view of the ring's members has changed."""

    view: View


class PartitionSeed(NamedTuple):
    """The catalog's record of a partition: its configuration at some time, in the form of a status without data.

    With ``may_create`` the record is the committed first configuration. If a quorum of that configuration has never
    heard of the partition, the election creates it.
    """

    statuses: Sequence[ReplicaStatus] = ()
    may_create: bool = False


class Campaign(NamedTuple):
    """Try to lead some partitions. The result is one `Campaigned` for each."""

    seeds: Mapping[int, PartitionSeed]
    token: Any


class InviteReplicas(NamedTuple):
    """Asks the leader of ``part`` to contact ``replicas``, which may have another branch of that partition."""

    part: int
    replicas: Sequence[str]


class Discovered(NamedTuple):
    """Gossip says that the ring already has the store ``store``, whose catalog had the voters ``sets`` at ``stamp``."""

    store: str
    sets: ReplicaSets
    stamp: int


class Departed(NamedTuple):
    """This member has left its ring, so the partitions that it does not lead continue without it."""


class Forget(NamedTuple):
    """Discard this member's replicas, which belong to a former ring. It has joined another ring, and votes nowhere."""


Event: TypeAlias = (
    Submit
    | Received
    | Replied
    | Saved
    | Tick
    | ViewChanged
    | Campaign
    | InviteReplicas
    | Discovered
    | Departed
    | Forget
)

# -- effects


class SendRequest(NamedTuple):
    """Send a request, and report its end with `Replied`."""

    number: int
    to: str
    request: Request


class Respond(NamedTuple):
    """Answer a request; ``reply`` is None if it failed."""

    token: Any
    reply: Any


class Decided(NamedTuple):
    """The operations of a `Submit` have their outcomes."""

    token: Any
    outcomes: list[Outcome]


class Campaigned(NamedTuple):
    """An election has ended. ``leader`` is the winner, or a replica worth asking, or empty."""

    token: Any
    part: int
    leader: str


class Header(NamedTuple):
    """The saved state of a replica, apart from its entries.

    The ``changes`` since the last save are included, because a later leader must know which writes were already applied.
    """

    promised: tuple[int, str]
    status: ReplicaStatus
    before: LogPosition
    """The position before those changes."""
    changes: tuple[Change, ...]


class Save(NamedTuple):
    """Write entries, by partition and key, and headers in one transaction. Then report `Saved`."""

    entries: dict[tuple[int, str], StoreEntry | None]
    headers: dict[int, Header]


class Committed(NamedTuple):
    """More changes are committed in partitions that this member leads."""

    parts: Sequence[int]


class CatalogChanged(NamedTuple):
    """This member's replica of the catalog has changed, or a configuration that it should record is committed."""


class Conflicted(NamedTuple):
    """Two branches have both written a key."""

    key: str
    entry: StoreEntry


class Forced(NamedTuple):
    """A partition continues without a quorum and without the replicas in ``lost``.

    Acknowledged writes may be lost, unless ``is_complete`` is True.
    """

    part: int
    lost: tuple[str, ...]
    is_complete: bool = False
    """Whether every possible quorum includes a surviving replica, so that no acknowledged write is lost."""


Effect: TypeAlias = (
    SendRequest | Respond | Decided | Campaigned | Save | Committed | CatalogChanged | Conflicted | Forced
)
