"""How a back end reaches its group: through the node of this process, or as a client.

With the role "auto", a process is a client until it serves, and a member from then on. So web workers form the ring, and
management commands and task processes leave it alone. Each back end says what serving means for its library.

A process that finds no member becomes the first one, so that a command also works while the site is down. With seeds that
is allowed only for a process that may serve: for any other, the members are more likely unreachable than stopped, and a
ring of its own would swallow its writes.
"""

import os
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Literal, TypeAlias, TypeVar, Unpack, get_args

from clusterkit.client.client import ClusterClient
from clusterkit.disk.local_group import running_nodes
from clusterkit.errors import ConfigError
from clusterkit.forks import give_up_in_children
from clusterkit.node import Node
from clusterkit.runtime import in_thread, now
from clusterkit.sync import loop
from clusterkit.sync.shared import Settings, SharedNode

T = TypeVar("T")
Role: TypeAlias = Literal["auto", "member", "client"]
Cluster: TypeAlias = Node | ClusterClient

_LOOK_INTERVAL = 0.5  # seconds between two looks of a busy client at the members on its machine


class Serving:
    """Whether this process has begun to serve. A forked child has not."""

    def __init__(self) -> None:
        self.has_begun = False
        give_up_in_children(self)

    def begin(self, **_: Any) -> None:
        """Note that this process serves. It may be connected to a signal."""
        self.has_begun = True

    def give_up(self) -> None:
        """Forget it in a forked child."""
        self.has_begun = False


class Access:
    """One back end's way to a group. It opens nothing before its first use, and may be used from any thread.

    CLUSTERKIT_ROLE overrides ``role``, because all processes of a project usually share their settings.
    """

    def __init__(
        self,
        group: str,
        role: Role | None,
        may_serve: Callable[[], bool],
        serving: Serving | None = None,
        **settings: Unpack[Settings],
    ) -> None:
        variable = os.environ.get("CLUSTERKIT_ROLE") or None
        for name, value in (("role", role), ("CLUSTERKIT_ROLE", variable)):
            if value is not None and value not in get_args(Role):
                raise ConfigError(f"{name} is {value!r:.80}: it must be 'auto', 'member' or 'client'")
        self.serving = serving or Serving()
        self._role = variable or role or "auto"
        self._may_serve = may_serve
        self._has_seeds = bool(settings.get("seeds") or os.environ.get("CLUSTERKIT_SEEDS"))
        self._share = partial(SharedNode, group, **settings)
        self._shared: SharedNode | None = self._share()
        self.node: Node | None = None
        """The node that was used last, which may have closed since."""
        self._next_look = 0.0
        self._had_local_members = False

    async def cluster(self) -> Cluster:
        """Return the node or the client of this process. On the background loop only."""
        shared = self._shared = self._shared or self._share()
        if self._role == "client":
            return await shared.client()
        if self._role == "member" or self.serving.has_begun or shared.is_member:
            return await shared.node()
        if self._has_seeds:
            return await (shared.node_or_client() if self._may_serve() else shared.client())
        return await (shared.node() if await self._has_lost_members(shared.group) else shared.node_or_client())

    async def _has_lost_members(self, group: str) -> bool:
        """Return whether the members on this machine have all stopped, as during a deploy."""
        if now() < self._next_look:
            return False
        self._next_look = now() + _LOOK_INTERVAL
        members, _ = await in_thread(partial(running_nodes, group))
        had_members, self._had_local_members = self._had_local_members, bool(members)
        return had_members and not members

    async def apply(self, work: Callable[[Cluster], Awaitable[T]]) -> T:
        """Await ``work`` with the node or the client. On the background loop only."""
        cluster = await self.cluster()
        self.node = cluster if isinstance(cluster, Node) else None
        return await work(cluster)

    def run(self, work: Callable[[Cluster], Awaitable[T]]) -> T:
        """Block until `apply` has ended. Like a Redis client, it may also block a running event loop."""
        return loop.run(self.apply(work), may_block_loop=True)

    async def arun(self, work: Callable[[Cluster], Awaitable[T]]) -> T:
        """Await `apply` from any event loop."""
        return await loop.arun(self.apply(work))

    async def aclose(self) -> None:
        """Release the node and the client until the next use. The last user in the process closes them."""
        shared, self._shared, self.node = self._shared, None, None
        if shared is not None:
            await shared.aclose()
