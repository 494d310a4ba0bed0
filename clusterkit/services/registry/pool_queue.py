"""The counts behind the pools of one node: which calls wait for a resource, and which of its actors are busy.

The counts belong to the node and not to an `ActorPool`. Programs create such a handle for each request, and each handle
would otherwise have a limit of its own.

Rules:

- Free actors go to the waiting calls in the order in which the calls were made, even after a failed attempt. Only a
  call that cannot use any of the free actors is passed over.
- A call waits for as long as an actor is busy, and otherwise for its ``accept_timeout``. An actor does not count as
  busy if it is no longer offered, if it has refused its last call, or if its block of ``acquire`` waits for the pool.
- A call waits instead of going to a silent child, from which it could not be taken back. But a node that has no call
  under way always sends one. A child is not silent just after a handler, so each node gets its turn there.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from operator import attrgetter
from typing import Any

from sortedcontainers import SortedKeyList

from clusterkit.base.introspection.tasks import needed_by
from clusterkit.core.gossip.members import Member
from clusterkit.core.kernel.address import Address
from clusterkit.errors import CallTimeout, ClusterError
from clusterkit.runtime import now
from clusterkit.services.registry.offers import Offer, Place

_REST = 0.25  # seconds for which an actor gets no call after a failure
_POLL = 0.1  # seconds after which waiting calls look for new offers
_SHUN = 5.0  # seconds for which calls wait instead of going to an actor that was stuck
_NESTED_TIMEOUT = 30.0  # seconds: the longest ``accept_timeout`` of a call that a block of ``acquire`` waits for
_NUMBER = attrgetter("number")


@dataclass(frozen=True, slots=True)
class Target:
    """An actor of a pool. Each call needs the other fields, so they are derived from ``offer`` once."""

    offer: Offer
    place: Place
    address: Address
    member: Member | None

    @property
    def is_child(self) -> bool:
        """Whether the actor runs on another node that is a child of ``start_processes``."""
        return self.address.node is not None and self.member is not None and bool(self.member.parent)


@dataclass(eq=False, slots=True)
class Ticket:
    """A call or a block of ``acquire``, through all its attempts."""

    number: int  # its position among the tickets of its queue
    began: float
    per_actor: int
    accept_timeout: float
    task: asyncio.Task[Any] | None  # the task that has made the call or entered the block
    awaited: Collection[Ticket] = ()  # of a block: the tickets that its task waited for at the last poll
    repeats: int = 0  # the attempts that have failed, but may have run
    avoided: Place | None = None  # the actor of its previous attempt
    unable: frozenset[Place] = frozenset()  # the actors that have shown that they cannot take this call
    idle: Target | None = None  # the idle actor for which it leaves a mailbox
    granted: asyncio.Future[Target] = field(init=False)  # while it waits: gets the occupied actor, or an error


class PoolQueue:
    """The calls of one node to the actors of one resource.

    The queue exists only while a call or an ``async with pool.acquire()`` block uses it. So ``shunned``, which says
    until when each actor counts as stuck, belongs to the node.
    """

    def __init__(
        self,
        resource: str,
        targets: Callable[[], list[Target]],
        is_leaving: Callable[[Offer], bool],
        silent_since: Callable[[Target], float],
        pick: Callable[[list[Target]], Target],
        shunned: dict[Place, float],
    ) -> None:
        self._shunned, self._silent_since = shunned, silent_since
        self.resource, self.targets, self._is_leaving, self._pick = resource, targets, is_leaving, pick
        self.users: set[Ticket] = set()  # the calls and blocks that have begun and not ended
        self.tickets = 0  # how many have begun
        self.lines: dict[frozenset[Place], SortedKeyList[Ticket, int]] = {}
        """The waiting calls in order, with a line for each `Ticket.unable`. No line is empty."""
        self._poll: asyncio.TimerHandle | None = None
        self.running: dict[Place, int] = {}  # the calls under way at each actor; it holds no zeros
        self.blocks: dict[Ticket, Place] = {}  # the actor that each block holds
        self._resting: dict[Place, float] = {}  # until when

        # For the calls that wait in mailboxes (`clusterkit.services.registry.pool_waits`):
        self.queued: dict[Callable[[Target], bool], None] = {}  # for each, a function that offers it an idle actor
        self.probed_at = -inf  # when the unused actors were last asked whether they are idle

        # For `accept_timeout` and its error:
        self.accepted_at = -inf  # when an actor was last known to accept a call
        self._busy_at: dict[Place, float] = {}  # when each actor last seemed busy; a refusal disproves that
        self.refusing: dict[Place, str] = {}  # the actors that have refused their last call, and why
        self._shortest = inf  # the shortest `accept_timeout` of the calls that have waited

    @property
    def backlog(self) -> int:
        """The number of calls that wait here, or are known to wait in a mailbox."""
        return sum(map(len, self.lines.values())) + len(self.queued)

    # -- taking an actor

    def able(self, ticket: Ticket) -> list[Target]:
        """Return the actors that may be able to take a call."""
        targets = self.targets()
        if ticket.unable:
            return [target for target in targets if target.place not in ticket.unable]
        return targets

    def staying(self, targets: list[Target]) -> list[Target]:
        """Return the actors whose nodes are not leaving."""
        return [target for target in targets if not self._is_leaving(target.offer)]

    def take(self, ticket: Ticket) -> Target | None:
        """Occupy and return a free actor, or return None.

        An actor on a leaving node is chosen only if all actors are on leaving nodes.
        """
        target, ticket.idle = ticket.idle, None
        if target is None or target.place in self.running:
            # If the remaining actors have gone, the call returns to an unable actor, and raises that actor's error.
            targets = self.able(ticket) or self.targets()
            if self._shunned:  # a stuck actor is always free, so a call would return to it and miss its turn elsewhere
                targets = [other for other in targets if self._shunned.get(other.place, -inf) < now()] or targets
            target = self.choose(targets, ticket.per_actor, ticket.avoided, self._pick)
            if target and len(targets) > 1 and (self._is_leaving(target.offer) or self._silent_since(target) < inf):
                targets = self._answering(self.staying(targets) or targets)
                target = self.choose(targets, ticket.per_actor, ticket.avoided, self._pick)

        if target is not None:
            self.running[target.place] = self.running.get(target.place, 0) + 1
        return target

    def _answering(self, targets: list[Target]) -> list[Target]:
        """Return the actors that are not in silent children, or else those that a call should wait for.

        A child that computes for this node is silent too, but it will be free soon. Another may be blocked for minutes.
        """
        answering = [target for target in targets if self._silent_since(target) == inf]
        in_use = [target for target in targets if target.place in self.running]
        return answering or in_use or [max(targets, key=self._silent_since)]

    def choose(
        self, targets: list[Target], limit: int, avoided: Place | None, pick: Callable[[list[Target]], Target]
    ) -> Target | None:
        """Return one of the least busy actors with fewer than ``limit`` calls, or None.

        The ``avoided`` actor is the last choice. Waiting for another actor would hold up all calls behind this call.
        """
        if self._resting:
            self._resting = {place: end for place, end in self._resting.items() if end > now()}

        best: list[Target] = []
        best_load = inf
        for target in targets:
            place = target.place
            load = self.running.get(place, 0)
            if load >= limit or place in self._resting:
                continue
            if place == avoided:
                load = limit
            if load < best_load:
                best, best_load = [target], load
            elif load == best_load:
                best.append(target)

        if len(best) > 1:
            return pick(best)
        return best[0] if best else None

    def release(self, place: Place) -> None:
        """Count the end of a call at the actor ``place``, and give free actors to the waiting calls."""
        if others := self.running.pop(place) - 1:
            self.running[place] = others
        if self.lines:
            self.serve()

    # -- what the actors do with their calls

    def accepted(self, place: Place, at: float) -> None:
        """Note that the actor ``place`` has answered a call, or is working towards an answer."""
        self.accepted_at = at
        self.refusing.pop(place, None)
        self._busy_at.pop(place, None)

    def refused(self, place: Place, why: str) -> None:
        """Note that the actor ``place`` has refused a call, or is stuck."""
        self.refusing[place] = why
        self._busy_at.pop(place, None)
        self.rest(place)

    def shun(self, place: Place) -> None:
        """Give the stuck actor ``place`` no calls for some seconds, unless all actors are stuck."""
        self._shunned[place] = now() + _SHUN

    def rest(self, place: Place) -> None:
        """Give the actor ``place`` no calls for a short time, because a call to it has failed.

        Otherwise an actor that refuses calls quickly would always be free, and would get every call.
        """
        self._resting[place] = now() + _REST

    # -- waiting

    def add(self, ticket: Ticket) -> None:
        """Let a call wait for a free actor."""
        if ticket.unable not in self.lines:
            self.lines[ticket.unable] = SortedKeyList(key=_NUMBER)
        self.lines[ticket.unable].add(ticket)
        self._shortest = min(self._shortest, ticket.accept_timeout)
        if self.lines[ticket.unable][0] is ticket:
            self.serve()

    def serve(self) -> None:
        """Give free actors to the waiting calls, in their order.

        This happens here and not in the calls' own tasks. Those tasks would wake each other in turn, so that each
        iteration of the loop sent only one call.
        """
        blocked = set()  # the lines for which no actor is free
        while firsts := [line[0] for unable, line in self.lines.items() if unable not in blocked]:
            ticket = min(firsts, key=_NUMBER)
            try:
                if not ticket.granted.done() and (target := self.take(ticket)) is not None:
                    ticket.granted.set_result(target)
            except ClusterError as error:  # the node has closed
                ticket.granted.set_exception(error)

            if ticket.granted.done():
                self._remove(ticket)
            else:
                blocked.add(ticket.unable)
                self._poll = self._poll or ticket.granted.get_loop().call_later(_POLL, self._polled)

    def _polled(self) -> None:
        self._poll = None
        self.serve()
        if self.blocks:
            self._inspect_blocks()

        # Any call may be overdue, and not only the first. The test before the loop spares a working pool that search.
        if self.lines and now() > (quiet_since := self.quiet_since()) + min(self._shortest, _NESTED_TIMEOUT):
            for ticket in chain.from_iterable(self.lines.values()):
                if not ticket.granted.done() and (error := self.overdue(ticket, quiet_since)) is not None:
                    ticket.granted.set_exception(error)

    def abandon(self, ticket: Ticket) -> None:
        """Remove a call that no longer waits, and free the actor that it may just have been given."""
        self._remove(ticket)
        ticket.granted.cancel()
        if not ticket.granted.cancelled() and ticket.granted.exception() is None:
            self.release(ticket.granted.result().place)

    def _remove(self, ticket: Ticket) -> None:
        if (line := self.lines.get(ticket.unable)) is not None:
            line.discard(ticket)
            if not line:
                del self.lines[ticket.unable]

    def close(self) -> None:
        """Stop the timer, once the last user has gone."""
        if self._poll is not None:
            self._poll.cancel()

    # -- `accept_timeout`

    def quiet_since(self) -> float:
        """Return the last time at which an actor accepted a call or was busy."""
        offered = {target.place for target in self.targets()}
        self.refusing = {place: why for place, why in self.refusing.items() if place in offered}

        stalled = Counter(self._held())
        for place, calls in self.running.items():
            if place in offered and place not in self.refusing and calls > stalled[place]:
                self._busy_at[place] = now()
        return max([self.accepted_at, *self._busy_at.values()])

    def _inspect_blocks(self) -> None:
        """Find the blocks that wait for the pool. They may hold the very actor that they need.

        A task that a block has merely started does not count, because the block may well end without it.
        """
        callers = {user.task: user for user in self.users if user not in self.blocks}
        working = set()  # reading a task is slow, and one block that works keeps its actor busy
        for block, place in self.blocks.items():
            if place not in working:
                block.awaited = {callers[task] for task in needed_by(block.task, callers)}
            if not block.awaited:
                working.add(place)

    def _held(self) -> list[Place]:
        """Return the actor of each block that waits for the pool."""
        return [place for block, place in self.blocks.items() if not self.users.isdisjoint(block.awaited)]

    @property
    def lacks_actors(self) -> bool:
        """Whether each offered actor refuses calls, or is held by a block that waits for the pool."""
        return {target.place for target in self.targets()} <= {*self.refusing, *self._held()}

    def overdue(self, ticket: Ticket, quiet_since: float) -> CallTimeout | None:
        """Return the error for a call if no actor has accepted anything for its ``accept_timeout``."""
        timeout = ticket.accept_timeout
        if timeout > _NESTED_TIMEOUT and any(ticket in block.awaited for block in self.blocks):
            timeout = _NESTED_TIMEOUT
        if now() <= max(ticket.began, quiet_since) + timeout:
            return None
        return self.timed_out(f"has accepted a call for {timeout:g} s")

    def timed_out(self, what: str) -> CallTimeout:
        """Return the error for a call that has waited in vain, with the likely cause."""
        text = f"no actor of the pool {self.resource!r} {what}"
        if not self.targets():
            text += ": no reachable member offers that resource. Do the actors' nodes run, and call services.register?"
        elif self._held():
            text += ": a block of acquire() holds an actor and waits for the pool itself. Use only its own ref there"
        elif self.refusing:
            text += f": {next(reversed(self.refusing.values()))}"
        return CallTimeout(text, target=self.resource, executed="no")
