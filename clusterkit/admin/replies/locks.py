"""The reply about locks."""

from typing import Literal, TypedDict

from clusterkit.locks.record import LockInfo


class LockList(TypedDict):
    """The reply to ``locks``: see `clusterkit.admin.server.describe_locks`."""

    locks: list[LockInfo]
    more: bool
    freed: int | None
    was: Literal["held", "done", "free"] | None
    admitted: bool | None
