"""Keep a connection to each node of the demo, and poll it for its list of members."""

import asyncio
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

from clusterkit.admin.client import Client
from clusterkit.cli.demo.process import NodeProcess
from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks

_TIMEOUT = 60.0  # seconds for a reply; a dead node is noticed sooner, because its port refuses connections
_INTERVAL_PER_NODE = 0.01  # seconds; with more nodes, each is polled less often


@dataclass(frozen=True, slots=True)
class Listed:
    """A member, as another node lists it."""

    port: int
    incarnation: int
    state: str

    @property
    def alive(self) -> bool:
        """Whether the other node considers it alive."""
        return self.state == "alive"


View = Mapping[str, Listed]


def differing(views: Mapping[str, View], names: Sequence[str]) -> str:
    """Describe a node that does not list exactly these members as alive, or return "" if they all agree."""
    for name in names:
        view = views.get(name)
        if view is None:
            return f"{name} does not answer"
        if list(view) != sorted(names):
            return f"{name} lists {', '.join(view)} instead of {', '.join(sorted(names))}"
        if down := [member for member, listed in view.items() if not listed.alive]:
            return f"{name} lists {', '.join(down)} as down"
    if len({tuple(views[name].items()) for name in names}) > 1:
        return "the nodes list different addresses or incarnations"
    return ""


class DemoWatch:
    """The connection to each node, and its latest view. A node that does not respond has neither."""

    def __init__(self, cookie: str, count: int) -> None:
        self.clients: dict[str, Client] = {}
        self.views: dict[str, View] = {}
        self.changed: Callable[[], None] = lambda: None
        """Called after a view changes."""

        self._cookie = cookie
        self._interval = _INTERVAL_PER_NODE * count
        self._tasks = Tasks("watch")
        self._pollers: dict[str, asyncio.Task[None]] = {}

    def follow(self, node: NodeProcess) -> None:
        """Start polling a node that is listening."""
        self._pollers[node.name] = self._tasks.spawn(self._follow(node), node.name)

    async def forget(self, node: NodeProcess) -> None:
        """Stop polling a node, so that nothing it reported outlives its process."""
        if (poller := self._pollers.pop(node.name, None)) is not None:
            poller.cancel()
            await asyncio.wait({poller})

    async def aclose(self) -> None:
        """Stop polling all nodes."""
        await self._tasks.aclose()

    async def _follow(self, node: NodeProcess) -> None:
        while True:
            try:
                async with Client(node.host, node.port, cookie=self._cookie, expect=node.name) as client:
                    self.clients[node.name] = client
                    await self._poll(node.name, client)
            except (OSError, ClusterError):
                pass  # the checks notice that the view is missing
            finally:
                self.clients.pop(node.name, None)
                if self.views.pop(node.name, None) is not None:
                    self.changed()
            await asyncio.sleep(self._interval)

    async def _poll(self, name: str, client: Client) -> None:
        while True:
            members = await client.call("members", timeout=_TIMEOUT)
            view = {row["name"]: Listed(row["port"], row["incarnation"], row["state"]) for row in members}
            if self.views.get(name) != view:
                self.views[name] = view
                self.changed()
            await asyncio.sleep(self._interval)
