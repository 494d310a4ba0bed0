"""The replies about stores, their replicas, and caches."""

from collections.abc import Sequence
from typing import Any, NotRequired, Required, TypedDict, final


class StoreItem(TypedDict):
    """The reply to the store command ``get``: see `clusterkit.Item`."""

    exists: bool
    value: Any
    version: str
    ttl: float | None
    siblings: list[Any]


class StorePage(TypedDict):
    """The reply to the store command ``list``: pairs of a key and its value, and whether ``more`` follow."""

    items: list[Sequence[Any]]
    more: bool


class WatchEvent(TypedDict, total=False):
    """An event of a watch: the name of its class, and its fields. See `clusterkit.services.store.changes`."""

    type: Required[str]
    key: str
    value: Any
    expired: bool


class WatchPage(TypedDict):
    """The reply to the store command ``watch``: the number for the next poll, and the next events."""

    watch: int
    events: list[WatchEvent]


class StoreName(TypedDict):
    """A store, and the number of replicas of its keys."""

    name: str
    copies: int


class StoreNames(TypedDict):
    """The reply to the store command ``names``."""

    stores: list[StoreName]


class LossRow(TypedDict):
    """An occasion on which some ``partitions`` may have lost acknowledged writes."""

    partitions: int
    members: Sequence[str]
    cause: str


@final
class ReplicaReport(TypedDict):
    """The reply to the store commands ``status`` and ``health``: see `clusterkit.StoreStatus`."""

    used: bool
    keys: int
    partitions: int
    under_replicated: int
    moving: int
    unavailable: int
    can_stop: bool
    survives_machine_loss: bool
    waiting_for: Sequence[str]
    losses: list[LossRow]
    refused: Sequence[str]
    may_fail: int | None

    # These keys are there only when they apply.
    should_survive: NotRequired[int]
    has_left: NotRequired[bool]
    failed: NotRequired[Sequence[str]]
    more_keys: NotRequired[bool]
    slow: NotRequired[list[str]]
    """Added by the reader: see `clusterkit.node.admin.status.store_health.with_suspects`."""


class PlanReport(TypedDict):
    """The reply to the store command ``plan``: what a recovery would give up."""

    partitions: Sequence[int]
    members: Sequence[str]
    replicas: Sequence[str]


class KeyPlace(TypedDict):
    """The reply to the overview command ``locate``. ``exists`` is None if the key cannot be read."""

    exists: bool | None
    replicas: list[str]
    leader: str | None
    runs_on: NotRequired[str | None]
    """Only for the store of a class of actors."""
    database: bool


class InvalidationReport(TypedDict):
    """The reply to ``invalidate``: the names of the nodes that confirmed in time, and of the others."""

    reached: list[str]
    missed: list[str]
