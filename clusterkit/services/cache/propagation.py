"""Sends invalidations to the other nodes of a cache group, and retries until each node has them.

For each node that lacks invalidations, one task sends them, directly or through another node. The task pauses while its
receiver is down. As a result:

- A node that was unreachable gets the invalidations that it missed from every other node, once it can be reached.
- A new node is sent this node's recent invalidations, and is asked for the invalidations that it has made since this
  cache began, because either node may come from another ring with old values. The first two nodes are also asked for
  the recent invalidations of all nodes.
- If the node that made an invalidation is down, the others forward it.
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from itertools import count
from typing import Any

from clusterkit.base.identity import NodeId
from clusterkit.errors import CallError, NoSuchServer
from clusterkit.runtime import Tasks, now
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.cache.invalidations import Invalidation, pack_invalidations, unpack_invalidations
from clusterkit.services.cache.peers import CachePeers
from clusterkit.services.cache.store import CacheStore

Call = Callable[[NodeId, str, tuple[Any, ...], float], Awaitable[Any]]
Instance = tuple[int, int]  # the node's incarnation, and the number of its `CacheGroup`
_TIMEOUT = 2.0  # seconds for one message
_PAUSE = 0.2  # seconds between two attempts
_ENOUGH = 2  # nodes to ask for the recent invalidations of all


class Propagation:
    """Knows which invalidations each other node may lack, and sends them.

    ``call`` calls the actor of the group on another node. ``forget`` is called with each new invalidation of another node.
    """

    def __init__(
        self,
        group: str,
        store: CacheStore,
        peers: CachePeers,
        call: Call,
        forget: Callable[[Invalidation], None],
        *,
        timeout: float,
    ) -> None:
        self.informed = asyncio.Event()
        """Set when this node has the invalidations from before it joined, or ``timeout`` seconds after it asked."""
        self.informed.set()

        self._store = store
        self._log = store.log
        self._call = call
        self._forget = forget
        self._peers = peers
        self._timeout = timeout

        # Learning the invalidations from before this node joined. The timer sets `informed` if that takes too long.
        self._timer = ResettableTimer()
        self._asked = 0  # nodes that were asked for all recent invalidations
        self._answered = 0  # how many of them answered

        # Sending. `_waiting` has the futures of `send` by node, each with the `seq` that the node must reach.
        self._behind: dict[str, int] = {}  # by node: the `seq` after which it may lack invalidations
        self._sending: dict[str, None] = {}  # nodes that have a task which sends to them
        self._waiting: dict[str, list[tuple[int, asyncio.Future[bool]]]] = {}

        # The other nodes, by name.
        self._up: dict[str, Instance] = {}
        self._known: dict[str, Instance] = {}  # every instance that was ever up
        self._unsynced: dict[str, None] = {}  # known nodes that have not asked for this node's invalidations yet
        self._caught_up: dict[str, int] = {}  # nodes that have asked, with their incarnation

        self._turns = count()  # rotates the choice of a node to relay through
        self._tasks = Tasks(f"cache/{group}")

    async def aclose(self) -> None:
        """Stop sending."""
        self._timer.cancel()
        self.informed.set()
        await self._tasks.aclose()
        for name in list(self._waiting):
            self._resolve(name, -1)

    def behind(self, name: str) -> int | None:
        """Return the `seq` after which the node ``name`` may lack invalidations, or None if it lacks none."""
        return self._log.oldest if name in self._unsynced else self._behind.get(name)

    def member_changed(self, name: str) -> None:
        """Handle a node that joined, left, went down or came up again."""
        instance = self._peers.instances.get(name)
        if instance is None:
            self._lose(name)
            for table in (self._behind, self._known, self._unsynced, self._caught_up):
                table.pop(name, None)
        elif self._peers.is_out(name):
            self._lose(name)
            self._put_behind(name, self._log.lately(now()))
        else:
            if self._up.get(name) != instance:
                self._lose(name)
                self._meet(name, instance)
            self._start_sending(name)

    def _lose(self, name: str) -> None:
        """Handle the loss of the node ``name``: resolve the futures that `send` has returned for it with False.

        If the node was up until now, forward its recent invalidations to the other nodes.
        """
        self._resolve(name, -1)
        if self._up.pop(name, None) is not None:
            self._take_over(name)

    def _meet(self, name: str, instance: Instance) -> None:
        self._up[name] = instance
        if self._known.get(name) == instance:
            return
        self._known[name] = instance
        if not self._asked and self.informed.is_set():
            self.informed.clear()
            self._timer.call_later(self._timeout, self.informed.set)
        if self._caught_up.get(name) != instance[0]:
            self._unsynced[name] = None
        self._tasks.spawn(self._exchange(name, instance), f"meet {name}")

    async def relay(self, name: str, invalidations: list[Invalidation]) -> bool:
        """Apply invalidations, and forward them to a node on behalf of their sender. Return whether they arrived."""
        self.apply(invalidations)
        node = self._peers.members.get(name)
        if node is not None:
            with suppress(CallError):
                await self._send_now(node, invalidations)
                return True
        return False

    def caught_up(self, node: NodeId) -> None:
        """Note that a node has fetched all invalidations made here, which may happen before it is seen to join."""
        self._caught_up[node.name] = node.incarnation
        self._unsynced.pop(node.name, None)

    def ring_changed(self) -> None:
        """Reset after this node has changed its ring, so that the next nodes are asked for all recent invalidations."""
        self._timer.cancel()
        self.informed.set()
        self._asked = self._answered = 0

    def apply(self, invalidations: Iterable[Invalidation]) -> None:
        """Apply the invalidations of other nodes. Forward each one if the node that made it is down."""
        for invalidation in invalidations:
            if self._log.apply(invalidation, now()):
                self._forget(invalidation)
                if self._peers.is_out(invalidation.name):
                    self._send_to_all(self._log.seq - 1)

    def _take_over(self, name: str) -> None:
        """Forward the recent invalidations of the lost node ``name``, because they may have reached only some nodes."""
        if (seq := self._log.lately_by(name, now())) is not None:
            self._send_to_all(seq)

    def _send_to_all(self, after: int) -> None:
        for name in self._up:
            self._put_behind(name, after)
            self._start_sending(name)

    def _put_behind(self, name: str, after: int) -> None:
        self._behind[name] = min(after, self._behind.get(name, after))

    def send(self, name: str, after: int) -> asyncio.Future[bool]:
        """Send a node the invalidations after a `seq`.

        The future resolves to True once the node has all current invalidations, and to False if it goes down first.
        """
        arrived: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._put_behind(name, after)
        if self._peers.is_out(name):
            arrived.set_result(False)
        else:
            self._waiting.setdefault(name, []).append((self._log.seq, arrived))
            self._start_sending(name)
        return arrived

    def _start_sending(self, name: str) -> None:
        if name in self._behind and name not in self._sending:
            self._sending[name] = None
            self._tasks.spawn(self._send_missing(name), f"tell {name}")

    async def _send_missing(self, name: str) -> None:
        try:
            while (after := self._behind.get(name)) is not None and not self._peers.is_out(name):
                invalidations, seq = self._log.after(after)
                if invalidations and not await self._deliver(name, invalidations):
                    await asyncio.sleep(_PAUSE)
                elif self._behind.get(name) == after:
                    self._behind[name] = seq
                    self._resolve(name, seq)
                    if seq == self._log.seq:
                        del self._behind[name]
        finally:
            del self._sending[name]

    async def _deliver(self, name: str, invalidations: list[Invalidation]) -> bool:
        node = self._peers.members.get(name)
        try:
            if node is not None:
                await self._send_now(node, invalidations)
        except NoSuchServer:  # it has left the group, and holds nothing of it
            return True
        except CallError:
            return await self._deliver_through_another(name, invalidations)
        return True

    async def _deliver_through_another(self, name: str, invalidations: list[Invalidation]) -> bool:
        others = [node for other in self._up if other != name and (node := self._peers.members.get(other)) is not None]
        if not others:
            return False
        via = others[next(self._turns) % len(others)]
        try:
            return bool(await self._call(via, "relay", (name, pack_invalidations(invalidations)), _TIMEOUT))
        except CallError:
            return False

    async def _exchange(self, name: str, instance: Instance) -> None:
        """Exchange with a new node the invalidations that either side may lack."""
        lately = self._asked < _ENOUGH
        self._asked += lately
        try:
            await self._until_done(name, instance, self._send_own)
            await self._until_done(name, instance, lambda node: self._catch_up(node, lately=lately))
        finally:
            self._answered += lately
            if self._answered >= min(_ENOUGH, len(self._up)):
                self.informed.set()

    async def _until_done(self, name: str, instance: Instance, work: Callable[[NodeId], Awaitable[None]]) -> None:
        """Call ``work`` with the node ``name``, and retry until the call succeeds.

        Give up when the node is no longer up with this ``instance`` of the cache group.
        """
        while self._up.get(name) == instance and (node := self._peers.members.get(name)) is not None:
            try:
                await work(node)
            except NoSuchServer:
                return
            except CallError:
                await asyncio.sleep(_PAUSE)
            else:
                return

    async def _send_own(self, node: NodeId) -> None:
        """Send a node the recent invalidations made here."""
        invalidations, after = self._log.after(self._log.lately(now()), own=True)
        while invalidations:
            await self._send_now(node, invalidations)
            invalidations, after = self._log.after(after, own=True)

    async def _send_now(self, node: NodeId, invalidations: list[Invalidation]) -> None:
        """Send invalidations to a node; raises `CallError`."""
        await self._call(node, "drop", (pack_invalidations(invalidations),), _TIMEOUT)

    async def _catch_up(self, node: NodeId, *, lately: bool) -> None:
        """Fetch the invalidations that ``node`` has made since this cache started.

        With ``lately``, also fetch from ``node`` the recent invalidations that any node has made.
        """
        if lately:
            await self._fetch(lambda after: self._call(node, "lately", (after,), _TIMEOUT))
        await self._fetch(lambda after: self._call(node, "missed", (after, now() - self._store.since), _TIMEOUT))

    async def _fetch(self, ask: Callable[[int], Awaitable[Any]]) -> None:
        after, more = -1, True
        while more:
            after, *flat = await ask(after)
            self.apply(unpack_invalidations(flat))
            more = bool(flat)

    def _resolve(self, name: str, seq: int) -> None:
        """Resolve the futures of `send` for the node ``name``, which now has all invalidations up to ``seq``.

        A ``seq`` of -1 means that the node cannot be reached, and all of its futures get False.
        """
        waiting = self._waiting.pop(name, [])
        for upto, arrived in waiting:
            if 0 <= seq < upto:
                self._waiting.setdefault(name, []).append((upto, arrived))
            elif not arrived.done():
                arrived.set_result(seq >= upto)
