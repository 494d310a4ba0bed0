"""The reply about locks."""

from typing import Literal, TypedDict

from clusterkit.services.locks.record import LockInfo


class LockList(TypedDict):
    """The reply to ``locks``: see `clusterkit.node.admin.server.describe_locks`."""

    locks: list[LockInfo]
    more: bool
    freed: int | None
    was: Literal["held", "done", "free"] | None
    admitted: bool | None
