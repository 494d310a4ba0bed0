"""Follow the addressed node, and post a notice when members join, leave or fail."""

import asyncio
from collections.abc import Callable, Mapping
from typing import Any

from clusterkit.cli.ask.event_lines import Notices
from clusterkit.cli.ask.failure import Failure
from clusterkit.cli.ask.follow import CONNECTED, DISCONNECTED, Event, Wire, follow

_AGAIN = 1.0  # seconds between two attempts to reach a node for the first time


class NoticeWatch:
    """Follows one node and passes notices to ``post``. The first connection is silent if the node is ``known``."""

    def __init__(self, given: Mapping[str, Any], timeout: float, post: Callable[[str], None], known: str = "") -> None:
        self._events = Wire(given, timeout)
        self._requests = Wire(given, timeout)
        self._post = post
        self._notices = Notices()
        self._is_lost = False
        self._known = known
        self._met = False

    @property
    def shown(self) -> str:
        """The node, as the prompt shows it."""
        peer = self._events.peer
        name = peer.name if peer is not None else self._known
        name = f"{name}@{self._events.where}" if name else self._events.where
        return f"{name} (lost)" if self._is_lost else name

    async def run(self) -> None:
        """Follow the node, waiting for it if it is not running yet."""
        said = ""
        try:
            while True:
                try:
                    await follow(self._events, self._on_event)
                except Failure as failure:
                    if failure.message != said:
                        said = failure.message
                        self._post(f"{failure.message}; trying again ({failure.hint})")
                await asyncio.sleep(_AGAIN)
        finally:
            await self._events.aclose()
            await self._requests.aclose()

    def _on_event(self, event: Event) -> None:
        if event["type"] in (CONNECTED, DISCONNECTED):
            self._is_lost = event["type"] == DISCONNECTED
        peer = self._events.peer
        met, self._met = self._met, True
        if not met and self._known and event["type"] == CONNECTED:
            return
        if text := self._notices.of(event, peer.name if peer is not None else ""):
            self._post(text)

    async def ask(self, command: str, *args: Any) -> Any:
        """Query the node for completion; raises `Failure`."""
        if command == "through" and self._events.peer is not None and args[0] == self._events.peer.name:
            command, args = args[1], tuple(args[2])
        return await self._requests.call(command, *args)
