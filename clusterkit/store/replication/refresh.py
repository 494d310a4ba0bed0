"""Decides when a member builds a new view of the ring.

A view costs time in proportion to the number of members, and while a large ring forms, each member sees several changes for every
other one. So in a large ring, a series of changes is taken together in growing pauses. The loss of a member or a link never waits.
"""

import asyncio
from collections.abc import Callable
from dataclasses import replace

from clusterkit.actors.host import Host
from clusterkit.gossip.members import Member, State
from clusterkit.kernel.events import LinkDown, LinkUp
from clusterkit.runtime import Tasks

_SMALL = 16  # members, up to which there are no pauses
_FIRST_PAUSE = 0.05  # seconds
_PAUSE_PER_MEMBER = 0.02  # seconds that each further member adds to the longest pause


class ViewRefresh:
    """Calls ``update`` after the ring has changed."""

    def __init__(self, node: Host, tasks: Tasks, update: Callable[[], object]) -> None:
        self._ring = ring = node.ring
        self._loop = node.kernel.loop
        self._tasks = tasks
        self._update = update
        self._pending: asyncio.Handle | None = None
        self._members = {member.name: member for member in ring.members}
        self._pause = 0.0
        self._paused_until = 0.0
        self._unfollow = [
            ring.presence.follow(self._member_changed),
            ring.on(LinkUp, lambda _: self._schedule()),
            ring.on(LinkDown, lambda _: self._schedule(is_urgent=True)),
        ]

    def _member_changed(self, name: str) -> None:
        member, former = self._ring.member(name), self._members.pop(name, None)
        if member is not None:
            self._members[name] = member
        if former is None or member is None or not _is_suspicion(former, member):
            self._schedule(is_urgent=member is None or member.is_out)

    def _schedule(self, *, is_urgent: bool = False) -> None:
        if is_urgent:
            self.cancel()
        if self._pending is not None:
            return
        context = self._tasks.context.copy()
        if is_urgent or self._loop.time() >= self._paused_until:
            self._pending = self._loop.call_soon(self._run, context=context)
        else:
            self._pending = self._loop.call_at(self._paused_until, self._run, context=context)

    def _run(self) -> None:
        now = self._loop.time()
        longest = max(0, len(self._ring) - _SMALL) * _PAUSE_PER_MEMBER
        is_series = now < self._paused_until + longest
        self._pause = min(longest, 1.5 * self._pause + _FIRST_PAUSE) if is_series else 0.0
        self._paused_until = now + self._pause
        self._update()

    def cancel(self) -> None:
        """Drop a pending update, because the view has just been built."""
        if self._pending is not None:
            self._pending.cancel()
            self._pending = None

    def close(self) -> None:
        """Stop following the ring."""
        self.cancel()
        for unfollow in self._unfollow:
            unfollow()


def _is_suspicion(before: Member, after: Member) -> bool:
    """Return whether a member has only become suspect or has refuted that, which changes nothing for the store."""
    return {before.state, after.state} == {State.ALIVE, State.SUSPECT} and replace(before, state=after.state) == after
