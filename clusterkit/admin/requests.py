"""Commands for which this node asks other members, concurrently and with a timeout.

Members that do not answer in time are named. The commands run as tasks of the command server, so that it
keeps answering, and end with it.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any

from clusterkit.admin.ring import member_named
from clusterkit.admin.views import describe_node, describe_view
from clusterkit.core.identity import NodeId
from clusterkit.errors import CallTimeout, ClusterError, NodeDown, UsageError
from clusterkit.gossip.members import State
from clusterkit.gossip.ring import GossipRing
from clusterkit.kernel.address import Address
from clusterkit.kernel.inbound import COMMAND_SERVER
from clusterkit.kernel.kernel import Kernel
from clusterkit.runtime import now, until
from clusterkit.wire.payload import encode

_PING = 1.0  # seconds
_GONE = 1.0  # seconds to hear that a member has left, after its link was closed
_HEAD = 1_024  # bytes of an answer besides the views
_MOST_WHY = 256


class Others:
    """The command servers of the other members."""

    def __init__(self, kernel: Kernel, ring: GossipRing) -> None:
        self._kernel = kernel
        self._ring = ring

    async def ask(self, node: NodeId, command: str, args: Iterable[Any] = (), timeout: float = 2.0) -> Any:
        """Call the command server of any node; raises what that raises, or a `CallError`."""
        there = None if node.name == self._kernel.id.name else node
        return await self._kernel.call(Address(there, COMMAND_SERVER), command, tuple(args), {}, timeout)

    # -- round trips

    async def round_trips(self) -> dict[str, float]:
        """Ping all members that are up, for one second; return the times of those that answered, in seconds."""
        up = [member.node for member in self._ring.members if not member.is_out and member.name != self._kernel.id.name]
        times = await asyncio.gather(*(self._round_trip(node) for node in up))
        return {node.name: time for node, time in zip(up, times, strict=True) if time is not None}

    async def _round_trip(self, node: NodeId) -> float | None:
        start = now()
        with suppress(ClusterError):
            await self.ask(node, "ping", timeout=_PING)
            return now() - start
        return None

    # -- views

    async def check(self, timeout: float) -> dict[str, Any]:
        """Collect the views of all members, and the reasons of those that gave none. Members that are down are asked too."""
        me = self._kernel.id.name
        others = [node for node in self._ring.nodes if node.name != me]
        answers = await asyncio.gather(*(self._view(node, timeout) for node in others))
        views = [describe_view(self._kernel, self._ring), *(each for each in answers if isinstance(each, dict))]
        silent = {node.name: each for node, each in zip(others, answers, strict=True) if isinstance(each, str)}
        views.sort(key=lambda view: str(view["name"]))
        return self._fitting({"views": views, "silent": silent})

    async def _view(self, node: NodeId, timeout: float) -> dict[str, Any] | str:
        """Return the view of a member, or the reason why there is none."""
        try:
            view = await self.ask(node, "view", timeout=timeout)
        except CallTimeout:
            return f"no answer within {timeout:g} s"
        except NodeDown as error:
            return f"down: {error.reason}"[:_MOST_WHY]
        except Exception as error:  # noqa: BLE001 - whatever it raised, it gave no view
            return f"{type(error).__name__}: {error}"[:_MOST_WHY]
        if not isinstance(view, dict) or view.get("name") != node.name or not {"members", "reaches"} <= view.keys():
            return "answers what cannot be read"
        return view

    def _fitting(self, checked: dict[str, Any]) -> dict[str, Any]:
        """Fold the views of a large ring until they fit into one message: see `fold`."""
        most = self._kernel.config.message_limit - _HEAD
        views = checked["views"]
        for fitting in (lambda: views, lambda: fold(views), lambda: fold(views, whole=1)):
            checked["views"] = fitting()
            if len(encode(checked)) <= most:
                break
        return checked

    async def diff(self, name: str) -> dict[str, Any]:
        """Return the views of this node and of another member; raises `UnknownNode`, `CallError`."""
        there = await self.ask(member_named(self._ring, name), "view")
        return {"here": describe_view(self._kernel, self._ring), "there": there}

    # -- through this node

    async def through(self, name: str, command: str, args: list[Any], timeout: float) -> Any:
        """Forward a command to the command server of a member; raises what that raises, `UnknownNode`, `CallError`."""
        if command == "through":
            raise UsageError("a command goes through one node: ask that node, or the member itself")
        node = member_named(self._ring, name)
        try:
            return await self.ask(node, command, args, timeout)
        except NodeDown as error:
            if command != "leave" or error.executed == "no" or not await self._has_gone(node.name):
                raise
            return (
                describe_node(node) | dict.fromkeys(("version", "uptime", "at")) | {"ring": ""}
            )  # it has left, and closed the link

    async def _has_gone(self, name: str) -> bool:
        """Check whether this node sees, now or within a second, that a member has left the ring."""
        news, deadline = asyncio.Event(), now() + _GONE
        end = self._ring.presence.follow(lambda _name: news.set())
        try:
            while not (gone := self._is_gone(name)) and now() < deadline:
                news.clear()
                with suppress(TimeoutError):
                    await until(deadline, news.wait())
        finally:
            end()
        return gone

    def _is_gone(self, name: str) -> bool:
        member = self._ring.member(name)
        return member is None or member.state is State.LEFT


def fold(views: list[dict[str, Any]], *, whole: int | None = None) -> list[dict[str, Any]]:
    """Shorten views: ``reaches`` keeps only False, and equal ``members`` are None, with the name of the first such view in ``same``.

    At most ``whole`` views keep their ``members``; in further ones ``same`` is None too.

    >>> views = [{"name": name, "members": {"a": 1}, "reaches": {"a": name == "a", "b": True}} for name in "ab"]
    >>> fold(views)[1]
    {'name': 'b', 'members': None, 'reaches': {'a': False}, 'same': 'a'}
    """
    said: list[dict[str, Any]] = []
    folded: list[dict[str, Any]] = []
    for view in views:
        reaches = {name: reached for name, reached in view["reaches"].items() if not reached}
        like = next((each for each in said if each["members"] == view["members"]), None)
        if like is None and (whole is None or len(said) < whole):
            said.append(view)
            folded.append(view | {"reaches": reaches})
        else:
            same = like["name"] if like is not None else None
            folded.append(view | {"members": None, "reaches": reaches, "same": same})
    return folded
