"""Commands for which this node queries other members, concurrently and with a timeout.

The result names the members that did not answer in time. These commands run as tasks of the command server.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, cast

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import State
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.values.payload import encode
from clusterkit.errors import CallTimeout, ClusterError, NodeDown, UsageError
from clusterkit.node.admin.replies.actors import PoolRow
from clusterkit.node.admin.replies.ring import RingView, RingViews, ViewPair
from clusterkit.node.admin.ring import member_named
from clusterkit.node.admin.views import describe_node, describe_view
from clusterkit.runtime import now, wait_for_event

_PING = 1.0  # seconds
_GONE = 1.0  # seconds to wait for the news that a member has left, after its link closed
_HEAD = 1_024  # bytes reserved for the rest of a reply that contains views
_MAX_WHY = 256
_MAX_POOLS = 100  # rows of one reply


class Others:
    """The command servers of the other members."""

    def __init__(self, kernel: Kernel, ring: GossipRing) -> None:
        self._kernel = kernel
        self._ring = ring

    async def ask(self, node: NodeId, command: str, args: Iterable[Any] = (), timeout: float = 2.0) -> Any:
        """Call the command server of any node. Raises the command's error, or a `CallError`."""
        there = None if node.name == self._kernel.id.name else node
        return await self._kernel.call(Address(there, COMMAND_SERVER), command, tuple(args), {}, timeout)

    # -- round trips

    async def round_trips(self) -> dict[str, float]:
        """Ping all members that are up, and return the round-trip seconds of those that answer within a second."""
        up = [member.node for member in self._ring.members if not member.is_out and member.name != self._kernel.id.name]
        times = await asyncio.gather(*(self._round_trip(node) for node in up))
        return {node.name: time for node, time in zip(up, times, strict=True) if time is not None}

    async def _round_trip(self, node: NodeId) -> float | None:
        start = now()
        with suppress(ClusterError):
            await self.ask(node, "ping", timeout=_PING)
            return now() - start
        return None

    # -- pools

    async def pools(self) -> list[PoolRow]:
        """Collect the backlogs of all members that are up, the longest first."""
        up = [member.node for member in self._ring.members if not member.is_out] or [self._kernel.id]
        answers = await asyncio.gather(
            *(self.ask(node, "pools", [False], _PING) for node in up), return_exceptions=True
        )
        rows = [row for answer in answers if isinstance(answer, list) for row in answer]
        return sorted(rows, key=lambda row: -row["waiting"])[:_MAX_POOLS]

    # -- views

    async def check(self, timeout: float) -> RingViews:
        """Ask every member for its view, even members that are down. ``silent`` says why some gave no view."""
        me = self._kernel.id.name
        others = [node for node in self._ring.nodes if node.name != me]
        answers = await asyncio.gather(*(self._view(node, timeout) for node in others))
        views = [describe_view(self._kernel, self._ring), *(view for view in answers if isinstance(view, dict))]
        silent = {node.name: why for node, why in zip(others, answers, strict=True) if isinstance(why, str)}
        views.sort(key=lambda view: view["name"])
        return self._fitting({"views": views, "silent": silent})

    async def _view(self, node: NodeId, timeout: float) -> RingView | str:
        """Return the view of a member, or the reason why there is none."""
        try:
            view = await self.ask(node, "view", timeout=timeout)
        except CallTimeout:
            return f"no answer within {timeout:g} s"
        except NodeDown as error:
            return f"down: {error.reason}"[:_MAX_WHY]
        except Exception as error:  # noqa: BLE001 - whatever it raised, it gave no view
            return f"{type(error).__name__}: {error}"[:_MAX_WHY]
        if not isinstance(view, dict) or view.get("name") != node.name or not {"members", "reaches"} <= view.keys():
            return "sent an invalid reply"
        return cast("RingView", view)

    def _fitting(self, checked: RingViews) -> RingViews:
        """Return ``checked``, with its views shortened by `fold` if they do not fit into one message."""
        limit = self._kernel.config.message_limit - _HEAD
        views = checked["views"]
        for whole in (None, 1):
            if len(encode(checked)) <= limit:
                break
            checked["views"] = fold(views, whole=whole)
        return checked

    async def diff(self, name: str) -> ViewPair:
        """Return the views of this node and of another member; raises `UnknownNode`, `CallError`."""
        there = await self.ask(member_named(self._ring, name), "view")
        return {"here": describe_view(self._kernel, self._ring), "there": there}

    # -- forwarding

    async def through(self, name: str, command: str, args: list[Any], timeout: float) -> Any:
        """Forward a command to a member. Raises the command's error, `UnknownNode` or `CallError`."""
        if command == "through":
            raise UsageError("a command can be forwarded only once: send it to the member or through one other node")
        node = member_named(self._ring, name)
        try:
            return await self.ask(node, command, args, timeout)
        except NodeDown as error:
            if command != "leave" or error.executed == "no" or not await self._has_gone(node.name):
                raise
            # The member closed the link because it left, as requested.
            return {**describe_node(node), "version": None, "uptime": None, "at": None, "ring": ""}

    async def _has_gone(self, name: str) -> bool:
        """Check whether this node sees, now or within a second, that a member has left the ring."""
        news, deadline = asyncio.Event(), now() + _GONE
        end = self._ring.own_metadata.follow(lambda _name: news.set())
        try:
            while not (gone := self._is_gone(name)) and now() < deadline:
                news.clear()
                await wait_for_event(news, deadline - now())
        finally:
            end()
        return gone

    def _is_gone(self, name: str) -> bool:
        member = self._ring.member(name)
        return member is None or member.state is State.LEFT


def fold(views: list[RingView], *, whole: int | None = None) -> list[RingView]:
    """Shorten views by removing what can be inferred.

    ``reaches`` keeps only its False entries. If ``members`` repeats an earlier view, it becomes None and ``same`` names
    that view. At most ``whole`` views keep their ``members``; a further view that repeats none of them has
    None for both fields.

    >>> views = [{"name": name, "members": {"a": 1}, "reaches": {"a": name == "a", "b": True}} for name in "ab"]
    >>> fold(views)[1]
    {'name': 'b', 'members': None, 'reaches': {'a': False}, 'same': 'a'}
    """
    distinct: list[RingView] = []
    folded: list[RingView] = []
    for view in views:
        reaches = {name: False for name, reached in view["reaches"].items() if not reached}
        like = next((earlier for earlier in distinct if earlier["members"] == view["members"]), None)
        if like is None and (whole is None or len(distinct) < whole):
            distinct.append(view)
            folded.append({**view, "reaches": reaches})
        else:
            same = like["name"] if like is not None else None
            folded.append({**view, "members": None, "reaches": reaches, "same": same})
    return folded
