"""Poll the nodes of the demo for their members.

All results that the demo prints come from these answers of other processes. A node that does
not answer has no view.
"""

import asyncio
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

from clusterkit.admin.client import Client
from clusterkit.cli.demo.app import GREETER
from clusterkit.cli.demo.process import Broken, NodeProcess
from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, now

_ANSWER = 2.0  # seconds for a node to list its members
_PACE = 0.005  # seconds between two requests to a node, times the number of nodes


@dataclass(frozen=True, slots=True)
class Listed:
    """A member, as another node lists it."""

    port: int
    incarnation: int
    state: str

    @property
    def alive(self) -> bool:
        """Whether the other node believes it alive."""
        return self.state == "alive"

    @property
    def run(self) -> str:
        """The last six hex digits of the incarnation.

        >>> Listed(7022, 0x0C_A7_BA_AD_3F_9A_2C, "alive").run
        '3f9a2c'
        """
        return f"{self.incarnation & 0xFFFFFF:06x}"


View = Mapping[str, Listed]


@dataclass(frozen=True, slots=True)
class CallResult:
    """The result of a call from one node to another: a value, or the name of an error."""

    caller: str
    to: str
    seconds: float
    value: Any = None
    error: str = ""
    executed: str = ""


class DemoWatch:
    """The latest answer of each node, and a connection to it."""

    def __init__(self, cookie: str, count: int) -> None:
        self.views: dict[str, View] = {}
        self.changed_at: dict[str, float] = {}  # when the view of a node last changed
        self.changed: Callable[[], None] = lambda: None
        self._cookie = cookie
        self._pace = _PACE * count
        self._clients: dict[str, Client] = {}
        self._tasks = Tasks("watch")
        self._news = asyncio.Event()

    def follow(self, process: NodeProcess) -> None:
        """Poll a node from now on, also after a restart."""
        self._tasks.spawn(self._follow(process), process.name)

    async def aclose(self) -> None:
        """Stop polling."""
        await self._tasks.aclose()

    async def _follow(self, process: NodeProcess) -> None:
        while True:
            try:
                async with Client(process.host, process.port, cookie=self._cookie, expect=process.name) as client:
                    self._clients[process.name] = client
                    await self._listen(process.name, client)
            except (OSError, ClusterError):
                await asyncio.sleep(self._pace)
            finally:
                self._clients.pop(process.name, None)
                self._set_view(process.name, None)

    async def _listen(self, name: str, client: Client) -> None:
        while True:
            listed = await client.call("members", timeout=_ANSWER)
            self._set_view(
                name, {each["name"]: Listed(each["port"], each["incarnation"], each["state"]) for each in listed}
            )
            await asyncio.sleep(self._pace)

    def _set_view(self, name: str, view: View | None) -> None:
        if self.views.get(name) == view:
            return
        if view is None:
            self.views.pop(name, None)
        else:
            self.views[name] = view
        self.changed_at[name] = now()
        self._news.set()
        self.changed()

    async def until(self, missing: Callable[[], str], deadline: float) -> None:
        """Wait until ``missing`` returns nothing; raises `Broken` with its text at ``deadline``."""
        while why := missing():
            self._news.clear()
            try:
                async with asyncio.timeout_at(deadline):
                    await self._news.wait()
            except TimeoutError:
                raise Broken(why) from None

    async def call(self, caller: str, to: str, event: str, data: Any = None, timeout: float = 5.0) -> CallResult:
        """Let one node call the greeter of another, and return the result."""
        client = self._clients.get(caller)
        if client is None:
            raise Broken(f"{caller} does not answer")
        start = now()
        try:
            said = await client.call("ask", to, GREETER, event, data, timeout, timeout=timeout + 1.0)
        except ClusterError as error:
            raise Broken(f"{caller}, asked to call {to}, does not answer: {type(error).__name__}: {error}") from error
        seconds = said.get("seconds", now() - start)
        return CallResult(caller, to, seconds, said.get("value"), said.get("error", ""), said.get("executed", ""))
