"""`RequestMethod` says which type of reply each request has."""

from collections.abc import Callable
from typing import Any, Literal, Protocol, cast, overload

from clusterkit.node.admin.replies.actors import ActorRow, CallReport, ClassReport, PoolRow, ServiceRow, StateReport
from clusterkit.node.admin.replies.jobs import CountsReply, JobsReply
from clusterkit.node.admin.replies.locks import LockList
from clusterkit.node.admin.replies.ring import (
    Balance,
    EventPage,
    LinkRow,
    MemberRow,
    NodeAddress,
    Owners,
    Ping,
    RingFigures,
    RingViews,
    ViewPair,
)
from clusterkit.node.admin.replies.stores import (
    InvalidationReport,
    KeyPlace,
    PlanReport,
    ReplicaReport,
    StoreItem,
    StoreNames,
    StorePage,
    WatchPage,
)
from clusterkit.node.admin.replies.topics import TopicList


class RequestMethod(Protocol):
    """A method that sends a request, whose name decides the type of the reply."""

    @overload
    async def __call__(self, command: Literal["ping"], /, **options: Any) -> Ping: ...
    @overload
    async def __call__(self, command: Literal["nodes"], /, **options: Any) -> list[NodeAddress]: ...
    @overload
    async def __call__(self, command: Literal["members"], /, *args: Any, **options: Any) -> list[MemberRow]: ...
    @overload
    async def __call__(self, command: Literal["links"], /, **options: Any) -> list[LinkRow]: ...
    @overload
    async def __call__(self, command: Literal["check"], /, *args: Any, **options: Any) -> RingViews: ...
    @overload
    async def __call__(self, command: Literal["diff"], /, *args: Any, **options: Any) -> ViewPair: ...
    @overload
    async def __call__(self, command: Literal["inspect"], /, *args: Any, **options: Any) -> RingFigures: ...
    @overload
    async def __call__(self, command: Literal["owner"], /, *args: Any, **options: Any) -> Owners: ...
    @overload
    async def __call__(self, command: Literal["balance"], /, *args: Any, **options: Any) -> Balance: ...
    @overload
    async def __call__(self, command: Literal["actors"], /, *args: Any, **options: Any) -> list[ActorRow]: ...
    @overload
    async def __call__(self, command: Literal["topics"], /, *args: Any, **options: Any) -> TopicList: ...
    @overload
    async def __call__(self, command: Literal["locks"], /, *args: Any, **options: Any) -> LockList: ...
    @overload
    async def __call__(self, command: Literal["events"], /, *args: Any, **options: Any) -> EventPage: ...
    @overload
    async def __call__(self, command: Literal["services"], /, **options: Any) -> list[ServiceRow]: ...
    @overload
    async def __call__(self, command: Literal["pools"], /, **options: Any) -> list[PoolRow]: ...
    @overload
    async def __call__(self, command: Literal["invalidate"], /, *args: Any, **options: Any) -> InvalidationReport: ...
    @overload
    async def __call__(
        self, command: Literal["jobs"], what: Literal["counts"], /, *args: Any, **options: Any
    ) -> CountsReply: ...
    @overload
    async def __call__(self, command: Literal["jobs"], /, *args: Any, **options: Any) -> JobsReply: ...
    @overload
    async def __call__(self, command: Literal["actors_by_key"], /, *args: Any, **options: Any) -> ClassReport: ...
    @overload
    async def __call__(self, command: Literal["actor_state"], /, *args: Any, **options: Any) -> StateReport: ...
    @overload
    async def __call__(
        self, command: Literal["ask", "tell", "ask_key"], /, *args: Any, **options: Any
    ) -> CallReport: ...
    @overload
    async def __call__(
        self, command: Literal["store"], what: Literal["get"], /, *args: Any, **options: Any
    ) -> StoreItem: ...
    @overload
    async def __call__(
        self, command: Literal["store"], what: Literal["list"], /, *args: Any, **options: Any
    ) -> StorePage: ...
    @overload
    async def __call__(
        self, command: Literal["store"], what: Literal["watch"], /, *args: Any, **options: Any
    ) -> WatchPage: ...
    @overload
    async def __call__(
        self, command: Literal["store"], what: Literal["status", "health"], /, *args: Any, **options: Any
    ) -> ReplicaReport: ...
    @overload
    async def __call__(
        self, command: Literal["store"], what: Literal["names"], /, *args: Any, **options: Any
    ) -> StoreNames: ...
    @overload
    async def __call__(
        self, command: Literal["store"], what: Literal["plan"], /, *args: Any, **options: Any
    ) -> PlanReport: ...
    @overload
    async def __call__(
        self, command: Literal["overview"], what: Literal["locate"], /, *args: Any, **options: Any
    ) -> KeyPlace: ...
    @overload
    async def __call__(self, command: str, /, *args: Any, **options: Any) -> Any: ...


def typed_replies(method: Callable[..., Any]) -> RequestMethod:
    """Mark a method as a `RequestMethod`. This only informs type checkers."""
    return cast("RequestMethod", method)
