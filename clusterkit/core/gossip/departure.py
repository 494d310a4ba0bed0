"""The first steps of a node that leaves its ring or closes: it stops being chosen, and its program hands over.

The node *withdraws* by announcing that it is not ready. It does that only if another member can take its keys. Its
links and actors keep working, and `GossipRing.ready` keeps the program's value.

A leave and a close take the same steps, with the same limits. If a hand-over is cut short, a closing node logs that and
continues. A node that only leaves can do better: it keeps its data, stays a member, and raises `NotHandedOver`.

A node that stops without leaving takes its replicas with it. If all nodes stop together, the slowest would lose its
quorum while it still has work to save. So in a ring with state directories, each closing node announces `SAVING_KEY`
until its own work is saved, even if it has no directory itself. Unless it leaves, it then waits for the others that
announce that key. A waiting node announces nothing, so no two nodes wait for each other.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from inspect import isawaitable
from typing import Any, Protocol

from clusterkit.base.foreign_errors import printable
from clusterkit.core.gossip.driver import MembershipDriver
from clusterkit.core.gossip.members import PARENT_KEY, SETUP_KEY, Member, State
from clusterkit.core.gossip.metadata import OwnMetadata
from clusterkit.core.gossip.protocol.reported import ReportedMembers
from clusterkit.errors import ArgumentError, NotConverged, NotHandedOver, UsageError
from clusterkit.runtime import Tasks, gather_all, now

logger = logging.getLogger("clusterkit.ring")

_NOTICE = 0.5  # seconds for the members to confirm a withdrawal; a member that hangs must not delay the leave
_POLL = 0.02  # seconds
SAVING_KEY = "clusterkit.saving"
"""The metadata key by which a closing member says that it may still need the replicas of the others."""
HandOver = Callable[[], Awaitable[object]]


class LocalActors(Protocol):
    """The actors of a node, which are in a higher layer."""

    async def wait_for_stragglers(self) -> None:
        """Wait for requests whose senders chose this node just before it withdrew."""

    async def finish_queued(self, deadline: float) -> None:
        """Wait for the messages that have been accepted so far."""

    async def finish_backlog(self, deadline: float) -> None:
        """Wait until no message is queued."""

    async def finish_accepted(self, deadline: float) -> list[str]:
        """Wait for the queued messages that `finish_queued` has left, and name the actors that still have some."""

    async def finish_work(self, deadline: float, latest: float) -> None:
        """Wait until all messages have been handled. Those from before `finish_queued` have until ``latest``."""


class Departure:
    """The withdrawal of one node. ``driver`` returns the driver of its ring, or None outside a ring."""

    def __init__(self, name: str, metadata: OwnMetadata, driver: Callable[[], MembershipDriver | None]) -> None:
        self.actors: LocalActors | None = None
        self.reported = ReportedMembers()  # it outlasts a leave or a removal
        self.children: list[Callable[[Callable[[], bool]], Awaitable[object]]] = []
        """Each closes child processes, and waits while its argument is true. A leave does that last, as it is final."""
        self._name = name
        self._metadata = metadata
        self._driver = driver
        self._callbacks: dict[object, HandOver] = {}
        self._tasks = Tasks(f"before_leave/{name}", logged=False)
        self._handing_over = asyncio.Lock()  # a node may close while it is leaving
        self._is_closing = False  # the node is closing, so the withdrawal never ends
        self._is_forced = False  # the running leave does not wait

    def add(self, callback: HandOver) -> Callable[[], None]:
        """Register a callback, and return a function that removes it."""
        if not callable(callback):
            raise ArgumentError(f"before_leave takes an async function without arguments, not {callback!r}")
        key = object()
        self._callbacks[key] = callback

        def remove() -> None:
            self._callbacks.pop(key, None)

        return remove

    def withdraw(self, *, is_closing: bool) -> None:
        """Mark this node as withdrawn, so that lookups with ``alive=True`` no longer choose it.

        The node is marked only if another member is usable.
        """
        self._is_closing |= is_closing
        if any(map(_takes_keys, self._others())):
            self._metadata.set_withdrawn(True)

    def announce_saving(self, is_saving: bool) -> None:
        """Tell the members whether they should keep serving their replicas for this node, even if they close too."""
        with suppress(UsageError):  # the metadata is full
            self._metadata.put(SAVING_KEY, is_saving or None)

    async def finish_saving(self, deadline: float) -> None:
        """Announce that this node has saved its work, and wait until the other closing members have saved theirs."""
        self.announce_saving(False)
        while now() < deadline and any(SAVING_KEY in member.meta for member in self._heirs()):  # noqa: ASYNC110
            await asyncio.sleep(_POLL)

    def _others(self) -> list[Member]:
        driver = self._driver()
        members = driver.membership.members.values() if driver is not None else ()
        return [member for member in members if member.node.incarnation and member.name != self._name]

    def _heirs(self) -> list[Member]:
        """Return the members that could keep this node's data: those that answer, and are no children."""
        return [member for member in self._others() if member.state is State.ALIVE and PARENT_KEY not in member.meta]

    @property
    def may_stay(self) -> bool:
        """Whether this node would rather stay a member than leave data behind: it is not closing, and not cut off."""
        return not (self._is_closing or self._is_forced) and bool(self._heirs())

    async def prepare_leave(self, limit: float, timeout: float, setting: str) -> None:
        """Finish the accepted work, and hand over the data of the program and of the services. Raises `NotHandedOver`.

        Each of these three steps may take ``limit`` seconds, which ``setting`` names. Other waits get ``timeout``.
        If this call fails or is cancelled, the services take their share again.
        """
        assert self.actors is not None
        self._is_forced, after = not limit, f"after {limit:g} s ({setting})"
        await self.inform_members()

        deadline = now() + limit
        await self.actors.finish_queued(deadline)
        await self.finish_backlog(limit)
        late = await self.actors.finish_accepted(deadline)
        self._stay_for([f"{name} still had queued messages {after}" for name in late], needs=_takes_keys)
        self._stay_for(await self.hand_over(limit, setting), needs=_takes_keys)

        if self._others():  # the actors must answer them before the links close
            await self.actors.finish_work(now() + timeout, deadline)
        try:
            await self._metadata.hand_over(now() + timeout, now() + limit)
            self._stay_for([f"{data} had not moved {after}" for data in self._metadata.remaining()])
            await gather_all(close(lambda: not self._is_forced) for close in list(self.children))
        except BaseException:
            if not self._is_closing:
                self._metadata.undo_hand_over()
            raise

    def _stay_for(self, failures: list[str], needs: Callable[[Member], bool] = bool) -> None:
        """Raise for the failures of a step, if a member could take its data. ``needs`` says which members could."""
        if failures and self.may_stay and any(map(needs, self._heirs())):
            raise NotHandedOver(
                f"node {self._name} stays in its ring, because {', and '.join(failures)}:"
                " `await ring.leave(timeout)` tries again with more time, and timeout=0 leaves without the data"
            )

    def resume(self) -> None:
        """End the withdrawal after a completed or cancelled leave, because the node may join again."""
        if not self._is_closing:
            self._metadata.set_withdrawn(False)

    def has_left(self, names: Iterable[str]) -> bool:
        """Return whether this node is now alone, and a member in ``names`` was still up when this node last saw it.

        This node's own name in ``names`` counts too, as long as any other member was up. The reason is that a shared
        state directory keeps this node's name when another worker takes the directory over.
        """
        if (driver := self._driver()) is not None and len(driver.membership.members) > 1:
            return False
        running = self.reported.up
        return bool(running) and any(name in running or name == self._name for name in names)

    async def inform_members(self) -> None:
        """Wait briefly until the members know that this node has withdrawn, and so no longer route keys to it."""
        self.withdraw(is_closing=False)  # another member may have become usable
        if self._metadata.is_withdrawn and (driver := self._driver()) is not None:
            with suppress(NotConverged):
                await driver.converged(_NOTICE)
            if self.actors is not None:
                await self.actors.wait_for_stragglers()

    async def finish_backlog(self, timeout: float) -> None:
        """Let the actors handle the writes that they have accepted, so that the handover includes those writes."""
        if self.actors is not None and self._callbacks and self._driver() is not None:
            await self.actors.finish_backlog(now() + timeout)

    async def hand_over(self, timeout: float, setting: str) -> list[str]:
        """Run the program's callbacks concurrently. Log and describe each one that fails or exceeds ``timeout``."""
        deadline, failures = now() + timeout, list[str]()
        async with self._handing_over:
            if self._driver() is None or not self._callbacks:
                return []
            callbacks = self._callbacks.values()
            running = {self._tasks.spawn(self._run(one, failures), _name_of(one)): one for one in callbacks}
            why = "is interrupted"
            try:
                await asyncio.wait(running, timeout=max(0.0, deadline - now()))
                why = f"did not finish within {timeout:g} s ({setting})"
            finally:
                for name in [_name_of(callback) for task, callback in running.items() if not task.done()]:
                    logger.warning("before_leave callback %s of %s %s, and is cancelled", name, self._name, why)
                    failures.append(f"its before_leave callback {name} {why}")
                await self._tasks.aclose()
        return failures

    async def _run(self, callback: HandOver, failures: list[str]) -> None:
        try:
            result = callback()
            if isawaitable(result):
                await result
        except Exception as error:
            text = "before_leave callback %s of %s failed"
            logger.error(text, _name_of(callback), self._name, exc_info=printable(error))
            failures.append(f"its before_leave callback {_name_of(callback)} raised {type(error).__name__}")


def _takes_keys(member: Member) -> bool:
    """Return whether a member takes keys, now or when its setup has finished."""
    return member.available or (SETUP_KEY in member.meta and not member.is_out)


def _name_of(callback: Any) -> str:
    function = getattr(callback, "func", callback)  # a `functools.partial` has no name of its own
    return str(getattr(function, "__qualname__", type(function).__name__))
