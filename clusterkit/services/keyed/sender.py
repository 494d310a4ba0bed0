"""Sends a message to the actor of a key, wherever it runs.

The sender asks the owner for the name of the key's current activation, or chooses it
(`clusterkit.services.keyed.grants`), and remembers it. From then on a message is an ordinary call. It is resent only if
it has provably not been handled, so no handler runs twice for it.

Each cast is a call that this node makes in the background. The sender therefore keeps a cast until it is handled and
saved. The cast follows its actor to another member, keeps its order relative to calls, and becomes a dead letter on the
sender if it fails. The sender also logs that.
"""

import asyncio
from bisect import insort
from collections import Counter
from collections.abc import Iterable
from functools import partial
from itertools import count, islice
from math import inf
from typing import Any
from weakref import WeakValueDictionary

from clusterkit.base.backoff import Backoff
from clusterkit.base.foreign_errors import text_of
from clusterkit.base.identity import NodeId
from clusterkit.core.actors.close_plan import OpenCasts
from clusterkit.core.actors.running.host import Host
from clusterkit.core.kernel.address import Address, OneWayAddress
from clusterkit.core.kernel.calls import GONE
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.losses import UNCONFIRMED
from clusterkit.core.kernel.turns import OWN_INBOX, TIME_WAS_UP, inherited
from clusterkit.core.values.signatures import Signature
from clusterkit.core.wire.messages import Code
from clusterkit.errors import (
    CallError,
    CallTimeout,
    MailboxFull,
    MessageTooLarge,
    NoSuchServer,
    TooManyActors,
)
from clusterkit.hooks import Headers
from clusterkit.runtime import Tasks, clock, now, until, wait_for_event
from clusterkit.services.keyed.grants import Grants
from clusterkit.services.keyed.holder import Location
from clusterkit.services.keyed.placement.handover import FIRST_PAUSE, LONGEST_PAUSE
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.relayed import Relayed
from clusterkit.services.keyed.running.activation import Activation
from clusterkit.services.keyed.running.copies import copied, size_of
from clusterkit.services.keyed.state.storage import shown_key

_MAX_ROUTES = 200_000
_ROUTE_IDLE = 120.0  # seconds after which an unused route is dropped; by default its actor has stopped by then
_MAX_PER_KEY, _MAX_CASTS = 100, 10_000  # in flight; this bounds the excess of a mailbox, which accepts them all
_LIFETIME = 3_600.0  # seconds in which a cast must be handled
_SEARCH, _SEARCH_SHARE = 2.0, 0.2  # for members to say whether they run a key: seconds, and the part of the time left


class Route:
    """The activation that a key's messages go to, and the messages that are in flight or waiting.

    Each message has a *ticket*, which is its position in the order of sending. When an activation refuses a message,
    the route closes. Later messages wait, and refused messages return to their positions in the queue. Once the old
    activation has answered or refused everything that it received, the first message in the queue finds the new
    activation, and all are sent in ticket order.
    """

    __slots__ = ("_sleepers", "address", "in_flight", "queue", "used_at")

    def __init__(self) -> None:
        self.address: Address | None = None
        self.in_flight = 0
        self.used_at = 0.0
        self.queue: list[int] = []  # tickets, in order
        self._sleepers: dict[int, asyncio.Future[None]] = {}

    @property
    def is_unused(self) -> bool:
        """Whether no message is in flight or waiting."""
        return not (self.in_flight or self.queue)

    def close(self) -> None:
        """Stop sending to the current activation."""
        self.address = None

    def enqueue(self, ticket: int) -> None:
        """Give a message its place in the queue."""
        insort(self.queue, ticket)

    def dequeue(self, ticket: int) -> None:
        """Take a message out of the queue."""
        self.queue.remove(ticket)
        self.advance()

    async def wait(self, ticket: int, deadline: float) -> None:
        """Wait until the message with ``ticket`` is first in the queue and may proceed. Raises `TimeoutError`.

        The message may proceed if the route has an address, or if no message is in flight, so that the sender may
        locate the new activation.
        """
        while self.queue[0] != ticket or (self.address is None and self.in_flight):
            woken = self._sleepers[ticket] = asyncio.get_running_loop().create_future()
            try:
                await until(deadline, woken)
            finally:
                self._sleepers.pop(ticket, None)

    def advance(self) -> None:
        """Wake the messages that may proceed: all of them if the route is open, and otherwise the first."""
        for ticket in sorted(self._sleepers) if self.address is not None else self.queue[:1]:
            if (woken := self._sleepers.pop(ticket, None)) is not None and not woken.done():
                woken.set_result(None)


class KeySender:
    """The routes from this node to the actors of one class."""

    def __init__(self, node: Host, name: str, owners: ActorOwners, grants: Grants) -> None:
        self.name = name
        self.is_closing = False
        self._kernel = node.kernel
        self._ring = node.ring
        self._owners = owners
        self._grants = grants
        self._routes: dict[str, Route] = {}
        self._tickets = count(1)
        self._now = clock()
        self._sweep_at = 0.0
        owners.on_change.append(self._close_routes)

    async def call(  # noqa: PLR0913, PLR0917 - a hot path
        self,
        key: str,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature,
        headers: Headers = None,
        relayed: Relayed | None = None,
        ticket: int = 0,
    ) -> Any:
        """Call the actor of a key and return its answer. A cast has a ``ticket``, its position from `reserve`."""
        route = self._routes.get(key) or self._new_route(key)
        began, address, refused_since = self._now(), route.address, inf
        route.used_at, deadline, left = began, began + timeout, timeout
        is_cast, begun = ticket > 0, None if relayed is None else relayed.attempted

        # A call skips the queue only if the activation is known and nothing waits. It takes a ticket even then, so
        # that it can return to its place if it is refused. Without an `address`, the message waits for its turn.
        if is_cast or address is None or route.queue:
            ticket, address = ticket or self.reserve(key), None
        else:
            ticket = next(self._tickets)

        try:
            while True:
                if address is None:
                    address = await self._take_turn(key, route, ticket, inherited(deadline)[0], refused_since)
                    left = deadline - self._now()

                route.in_flight += 1
                try:
                    if address.node is None:  # the actor may keep the arguments in its state
                        args, kwargs = copied(args, kwargs, signature, self._kernel)
                    elif is_cast:
                        address = OneWayAddress(address.node, address.to, address.pinned)
                    return await self._kernel.call(address, handler, args, kwargs, left, signature, headers, begun)
                except GONE as error:
                    if error.executed != "no" or (relayed is not None and relayed.is_final):
                        raise
                    # The activation is gone and has not handled the message, which therefore goes to the next one.
                    route.close()
                    route.enqueue(ticket)
                    address, refused_since = None, began
                finally:
                    route.in_flight -= 1
                    if route.queue:
                        route.advance()
        except Exception as error:
            self._kernel.telemetry.call_failures.add(self.name, error)
            raise

    def reserve(self, key: str) -> int:
        """Reserve the last position in a key's queue. `call` must then use it."""
        self._kernel.home.check()
        route = self._routes.get(key) or self._new_route(key)
        route.enqueue(ticket := next(self._tickets))
        return ticket

    def has_unsent(self, keys: Iterable[str], member: str) -> bool:
        """Return whether messages to any of these keys wait to be sent to a member."""
        owners = (self._owners.find(key) for key in keys if key in self._routes and self._routes[key].queue)
        return any(owner is not None and owner.name == member for owner in owners)

    def _new_route(self, key: str) -> Route:
        if (time := self._now()) >= self._sweep_at:
            self._sweep_at, oldest_use = time + _ROUTE_IDLE / 2, time - _ROUTE_IDLE
            for idle in [key for key, route in self._routes.items() if route.used_at < oldest_use and route.is_unused]:
                del self._routes[idle]
        if len(self._routes) >= _MAX_ROUTES:
            for oldest in list(islice(self._routes, _MAX_ROUTES // 10)):
                if self._routes[oldest].is_unused:
                    del self._routes[oldest]
        route = self._routes[key] = Route()
        return route

    def _close_routes(self, changed: str) -> None:
        """Forget the activations on a member that is gone. If it comes back, its actors have stale state."""
        if changed in self._owners.holders:
            return
        for route in self._routes.values():
            if route.address is not None and (node := route.address.node) is not None and node.name == changed:
                route.close()

    async def kill(self, key: str, timeout: float | None) -> bool:
        """Kill the actor of a key, and return whether it was running.

        A stuck actor cannot move, so it may be on any member. A new activation on the owner that only waits for the
        stuck actor is not killed.
        """
        deadline = inherited(self._now() + (timeout or self._kernel.config.call_timeout))[0]
        owner = await self.owner(key, deadline)
        others = [member for member in self._ring.alive if member.name != owner.name]
        limit = min(_SEARCH, _SEARCH_SHARE * (deadline - self._now()))
        asking = (self._kernel.call(self._owners.address(other), "has_released", (key,), {}, limit) for other in others)
        answers = await asyncio.gather(*asking, return_exceptions=True)
        former = [other for other, has_released in zip(others, answers, strict=True) if has_released is False]
        for member in (*former, owner):
            if await self._kernel.call(self._owners.address(member), "kill", (key,), {}, deadline - self._now()):
                return True
        return False

    # -- finding the activation

    async def _take_turn(self, key: str, route: Route, ticket: int, deadline: float, since: float) -> Address:
        """Wait until a queued message may be sent, and return its destination.

        ``since`` is when the call began if an activation has refused it, and otherwise infinity. If the actor has
        failed to start after that time, raise that error instead of starting it again.
        """
        try:
            if deadline <= self._now() and since == inf:
                shown = shown_key(self.name, key)
                raise CallTimeout(
                    f"the deadline passed before the call was sent to {shown}: {TIME_WAS_UP}", target=shown
                )

            try:
                await route.wait(ticket, deadline)
            except TimeoutError:
                raise self._not_found(key, "ending") from None

            # The first message in the queue finds the activation for all: with a grant, or else by asking the owner.
            if route.address is None and since == inf:  # after a refusal, only the owner can say what has happened
                route.address = self._grants.start(key)
            if route.address is None:
                route.address = await self.locate(key, deadline, since)
            return route.address
        except CallError as error:
            error.executed = "no"
            raise
        finally:
            route.dequeue(ticket)

    async def locate(self, key: str, deadline: float, since: float) -> Address:
        """Return the address of a key's activation, and start it if necessary. For ``since``, see `_take_turn`."""
        delays, left = Backoff(FIRST_PAUSE, LONGEST_PAUSE), deadline - self._now()
        while True:
            member = await self.owner(key, deadline)
            where, name = await self._ask(member, key, deadline, since)
            if where == "elsewhere" and name and (named := self._ring.get(name)) is not None:
                member = named  # only once: two members that disagree name each other
                where, name = await self._ask(member, key, deadline, since)
            if where == "here":
                return self._owners.address(member, name)
            if self._now() + 2 * (pause := delays.next()) >= deadline:
                raise self._not_found(key, where, left)
            await asyncio.sleep(pause)

    async def owner(self, key: str, deadline: float) -> NodeId:
        """Return the owner of a key, as soon as any member holds the class. Raises `NoSuchServer`."""
        delays = Backoff(FIRST_PAUSE, LONGEST_PAUSE)
        while (owner := self._owners.find(key) or self._owners.stand_in()) is None:
            if self.is_closing or self._now() + (pause := delays.next()) >= deadline:
                await asyncio.sleep(0)  # a caller that retries in a loop must not starve the event loop
                raise self._not_found(key, "elsewhere")
            await asyncio.sleep(pause)
        return owner

    async def _ask(self, member: NodeId, key: str, deadline: float, since: float) -> Location:
        arguments = key, self._now() - since, self._owners.absences(member.name)
        try:
            where, name, *grant = await self._request(member, arguments, deadline)
        except (*GONE, CallTimeout) as error:
            if not error.target.startswith(self._owners.server):
                raise  # the actor's `init` raised it
            return "late" if isinstance(error, CallTimeout) else "elsewhere", ""
        if grant:
            self._grants.add(member, *grant)
        return where, name

    async def _request(self, member: NodeId, arguments: tuple[Any, ...], deadline: float) -> Any:
        holder = self._owners.address(member)
        if holder.node is not None:
            request = [*arguments, self._grants.epoch(member)]
            return await self._kernel.call(holder, "locate_and_grant", (request,), {}, deadline - self._now())
        return await self._kernel.call(holder, "locate", arguments, {}, deadline - self._now())

    def _not_found(self, key: str, where: str, left: float = 0.0) -> CallError:
        shown, owner = shown_key(self.name, key), self._owners.find(key)
        if owner is None:
            why = f"call node.actors({self.name}) on a member of this ring"
            why = "this node is closing" if self.is_closing else self._ring.removal or why
            return NoSuchServer(f"no live member holds actors of {self.name}: {why}", target=shown)
        if where == "full":
            text = f"{owner.name} has no room for {shown}, and all its actors are busy: raise max_actors or max_memory"
            return TooManyActors(text, node=owner, target=shown)
        why = {
            "ending": "an earlier message has not finished",
            "late": f"the {max(left, 0.0):.3g} s that were left for the call ran out before an answer came",
        }.get(where, "that member did not accept the key")
        return CallTimeout(f"{shown} did not start on {owner.name} in time: {why}", node=owner, target=shown)


class CastOutbox:
    """This node's casts to one class that have not been handled yet."""

    def __init__(self, kernel: Kernel, sender: KeySender, tasks: Tasks) -> None:
        self._kernel = kernel
        self._sender = sender
        self._tasks = tasks
        self._open: Counter[str] = Counter()
        self._places: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()  # each open cast has one
        self._casts: dict[asyncio.Task[Any], bool] = {}  # the open ones, and whether a stand-in waits for each
        self._progress = asyncio.Event()
        self._finished = 0
        self._moved_at = 0.0  # when the last cast ended, or the first open one was made
        self._is_closed = False
        kernel.links.unsent_checks.append(partial(sender.has_unsent, self._open))

    async def cast(
        self,
        key: str,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature,
        headers: Headers = None,
        relayed: Relayed | None = None,
    ) -> None:
        """Queue a cast. Raises `MailboxFull` if there is no room for ``timeout`` seconds."""
        sender, target = self._sender, f"{shown_key(self._sender.name, key)}.{handler}"
        try:
            args, kwargs = copied(args, kwargs, signature, self._kernel, self._kernel.max_message)
        except MessageTooLarge:
            is_large = True  # only a key on this node can take it, and the call decides that
        else:
            is_large = size_of(args, kwargs, signature) > self._kernel.config.message_limit // 2

        # Wait until some member holds the class, and there is room for another cast.
        deadline = inherited(now() + timeout)[0]
        await sender.owner(key, deadline)
        places = self._places.get(key) or self._places.setdefault(key, asyncio.Semaphore(_MAX_PER_KEY))
        try:
            while len(self._tasks) >= _MAX_CASTS:
                self._progress.clear()
                await until(deadline, self._progress.wait())
            await (until(deadline, places.acquire()) if places.locked() else places.acquire())
        except TimeoutError:
            text = f"no room for a cast to {target}: earlier casts of this node are not handled yet"
            raise MailboxFull(text, target=target) from None

        if is_large or self._is_closed:  # the sender's next message would overtake the pieces of a large one
            places.release()
            await sender.call(key, handler, args, kwargs, timeout, signature, headers, relayed)
            return

        # The cast's place in the queue is reserved now, so that later messages cannot overtake its task.
        call = sender.call(key, handler, args, kwargs, _LIFETIME, signature, headers, relayed, sender.reserve(key))
        if not self._open:
            self._moved_at = now()
        self._open[key] += 1
        task = self._tasks.spawn(call, target)
        task.add_done_callback(partial(self._ended, key, handler, target, relayed, places))
        if relayed is not None:
            relayed.task = task
        self._casts[task] = (own := OWN_INBOX.get()) is not None and isinstance(own.holder, Activation)

    def _ended(
        self,
        key: str,
        handler: str,
        target: str,
        relayed: Relayed | None,
        places: asyncio.Semaphore,
        task: asyncio.Task[Any],
    ) -> None:
        places.release()
        del self._casts[task]
        self._finished, self._moved_at = self._finished + 1, now()
        self._open[key] -= 1
        if not self._open[key]:
            del self._open[key]
        self._progress.set()
        kernel = self._kernel
        if relayed is not None and relayed.is_withdrawn:
            return  # its client sends it again
        if task.cancelled():
            kernel.dead(kernel.id, target, "the sender closed before the cast was handled", "maybe", "session_ended")
        elif (error := task.exception()) is not None:
            code = Code.MAILBOX_FULL if isinstance(error, MailboxFull) else Code.SERVER_DOWN
            kernel.dead(kernel.id, target, text_of(error), getattr(error, "executed", "maybe"), code)
            fate = code if getattr(error, "executed", "maybe") == "no" else UNCONFIRMED
            kernel.losses.add(kernel.id.name, f"{self._sender.name}.{handler}", fate, text_of(error))

    def describe(self) -> OpenCasts:
        """Return a snapshot of the open casts, for a node that leaves or closes."""
        return OpenCasts(self._finished, len(self._casts), now() - self._moved_at)

    async def drain(self, deadline: float, *, stands_in: bool = False) -> None:
        """Wait until all casts are handled, or until the deadline.

        With ``stands_in``, casts that are made during the wait count only if an actor by key makes them.
        """
        self._casts = dict.fromkeys(self._casts, True)
        while (any(self._casts.values()) if stands_in else self._casts) and now() < deadline:
            self._progress.clear()
            await wait_for_event(self._progress, deadline - now())

    async def aclose(self) -> None:
        """Abandon the casts that have not been handled."""
        self._is_closed = True
        if unhandled := self._open.total():
            reason = "their sender closed first. Raise Config.drain_timeout"
            self._kernel.losses.add(self._kernel.id.name, self._sender.name, UNCONFIRMED, reason, unhandled)
        await self._tasks.aclose()
