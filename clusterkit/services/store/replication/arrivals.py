"""Waits for the members that start together with this one, so that there is one store, replicated from its first write.

A ring of 128 members opens 8,128 connections, which may take many times the timeout of an operation. Whatever a member
decides before its own connections are open is likely to be done again: it would campaign against candidates that it
cannot see, and choose replicas among the few members that it reaches. None of this is needed for safety, so every wait
here has a limit.

So in a ring of more than 16 members, a member campaigns for the catalog or for a new partition only when it is
connected to all members, or they have stopped arriving. All then agree on who creates the store, and the first replica
sets are the final ones. Until then a request for a leader waits where it is, and a member without replicas builds no
views. Operations with the default timeout get extra time, because a seed has its connections long before the others.

Overload must not cause more work, so elections wait for outstanding requests and take longer turns, concurrent requests
for one new partition share one registration, and the catalog's followers get a message only every 20 ms times the
number of members beyond 16. All of this changes only when something is sent, and never what is sent.
"""

import asyncio
from math import inf

from clusterkit.core.actors.running.host import Host
from clusterkit.runtime import Tasks, now
from clusterkit.services.store.protocol.placement import scale_of
from clusterkit.services.store.replication.member import StoreMember

QUIET = 1.0  # seconds without an arrival, after which the others are no longer expected
_LONGEST = 10.0  # seconds to wait while more keep arriving
_SLOW_DIAL = 4.0  # seconds that one connection may take while a large ring starts
_POLL = 0.01  # seconds


class Arrivals:
    """One member's wait for the others. It begins when it is first needed, and happens once."""

    def __init__(self, node: Host, member: StoreMember, tasks: Tasks) -> None:
        self._name = node.kernel.id.name
        self._ring = node.ring
        self._links = node.kernel.links
        self._member = member
        self._tasks = tasks
        self._task: asyncio.Task[None] | None = None
        self._created_at = now()
        self._busy_until = -inf

    @property
    def scale(self) -> float:
        """The factor by which the durations of this module, and the timeouts of the catalog, grow with the ring."""
        return scale_of(len(self._ring))

    @property
    def lag(self) -> float:
        """The seconds by which other members of a large ring may end their wait later than this one; 0 in a small ring."""
        return _LONGEST * self.scale if self.scale > 1 else 0.0

    @property
    def extra_time(self) -> float:
        """The seconds to add to a default timeout, because other members of a large ring may still be connecting."""
        return max(0.0, self._busy_until - now())

    async def wait(self, timeout: float | None) -> bool:
        """Wait until the other members have started their stores too, or have stopped arriving, and return True.

        Return False if ``timeout`` seconds pass first.
        """
        self._task = self._task or self._tasks.spawn(self._watch(), "arrivals")
        if not self._task.done():
            await asyncio.wait([self._task], timeout=timeout)
        return self._task.done()

    async def _watch(self) -> None:
        member, is_starting = self._member, self._is_starting()
        best, waited, last_arrival = 0, 0.0, 0.0
        while self._expects_members():
            member.is_connecting = is_starting and self.scale > 1
            if (arrived := len(self._ring) + sum(link.open for link in self._links)) > best:
                best, last_arrival = arrived, waited
            quiet = QUIET * self.scale + (_SLOW_DIAL if member.is_connecting else 0.0)
            if waited >= min(last_arrival + quiet, _LONGEST * self.scale):
                break
            before = now()
            await asyncio.sleep(min(_POLL * self.scale**3, QUIET))  # checks cost more, and links open more slowly
            waited += min(now() - before, QUIET)  # if this process was stalled, it could not have seen arrivals
        # A seed has all its connections long before the others, so it need not have waited.
        if is_starting and (waited or member.catalog is None):
            self._busy_until = now() + self.lag
        member.is_connecting = False
        member.update_view()

    def _is_starting(self) -> bool:
        """Return whether this member is still starting, as opposed to having long been part of a working store.

        After the start, a missing link counts as a failure.
        """
        catalog = self._member.catalog
        return catalog is None or not catalog.is_recent or now() < self._created_at + 2 * self.lag

    def _expects_members(self) -> bool:
        """Return whether some members may be unknown, have no link yet, or have published no store entry yet."""
        member, ring = self._member, self._ring
        if ring.is_discovering or ring.awaits_seeds or (ring.has_just_joined and not member.presence.hints()):
            return True

        # A child that computes accepts no connection, and the store needs none (rule 1 for children).
        skipped = {self._name, *(other.name for other in ring.members if other.parent)}
        links = (self._links.get(other.name) for other in ring.members if not (other.is_out or other.name in skipped))
        is_linking = any(link is None or not (link.open or link.out_of_reach) for link in links)
        return is_linking or bool(member.presence.unpublished())
