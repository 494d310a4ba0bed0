"""`ActorPool`: sends each call to a free actor among those that offer a resource.

Calls wait here and not in a mailbox. So their timeouts begin when they are sent, an actor that appears later gets its
share, and the loss of an actor affects only the calls in its mailbox and its handlers.

Nodes do not know of each other's calls, so a mailbox may still hold a call of each node. `pool_waits` looks after those
calls, and `pool_queue` has the calls that wait on this node.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from types import EllipsisType
from typing import TYPE_CHECKING, Any, Concatenate, NamedTuple, ParamSpec, TypeVar, cast, overload

from clusterkit.base.checks import Duration, check_retry
from clusterkit.base.contexts import asynccontextmanager
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import check_timeout
from clusterkit.core.actors.ref import TEMPORARY, Ref
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.address import Address, as_chosen
from clusterkit.core.kernel.exceptions import after_start
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import inherited
from clusterkit.errors import CallCycle, CallTimeout, NodeDown, NoSuchMethod, ServerDown, UsageError
from clusterkit.hooks import SENDING
from clusterkit.runtime import now, rng
from clusterkit.services.registry.offers import Offer, Place
from clusterkit.services.registry.pool_queue import PoolQueue, Target, Ticket
from clusterkit.services.registry.pool_waits import MOVED, Mailboxes, Watch, Watcher

P = ParamSpec("P")
R = TypeVar("R")

_REFUSED = (*TEMPORARY, CallTimeout)  # with ``executed == "no"``, another actor may accept the call
_LOST = (CallTimeout, NodeDown, ServerDown)  # after these, ``repeat`` sends a call again that may have run
_SHORTAGE = 60.0  # seconds after a failed call for which its pool counts as lacking actors


def _is_refusal(error: BaseException) -> bool:
    return isinstance(error, _REFUSED) and error.executed == "no" and not _is_time_up()


def _is_unable(error: BaseException) -> bool:
    """Return whether an actor will never take this call, although another actor may.

    A missing method raises a plain `TypeError` if the call has several arguments, and so does a missing parameter.
    """
    is_mismatch = isinstance(error, (NoSuchMethod, CallCycle)) or type(error) is TypeError
    return is_mismatch and getattr(error, "executed", None) == "no"


def _is_time_up() -> bool:
    """Return whether the caller's deadline has passed, which is not the fault of an actor."""
    return now() >= inherited(inf)[0]


class Shortage(NamedTuple):
    """The latest call of a pool that has failed for lack of actors."""

    at: float
    text: str


class Pools:
    """The state that the pools of one node share. ``offers`` returns the services of a resource."""

    def __init__(
        self,
        kernel: Kernel,
        ring: GossipRing,
        offers: Callable[[str], list[Offer]],
        is_leaving: Callable[[Offer], bool],
    ) -> None:
        self.kernel, self._ring, self._offers, self._is_leaving = kernel, ring, offers, is_leaving
        self._pick = rng(f"pools:{kernel.id.name}").choice
        self.mailboxes = Mailboxes(kernel, ring)
        self.queues: dict[str, PoolQueue] = {}  # of the resources that are in use
        self._targets: dict[str, list[Target]] = {}  # by resource, until any service changes
        self._shunned: dict[Place, float] = {}  # see `PoolQueue`; it lasts until any service changes
        self._shortages: dict[str, Shortage] = {}  # by resource, until an actor is added or accepts a call

    def targets(self, resource: str) -> list[Target]:
        """Return the actors that offer a resource."""
        if (found := self._targets.get(resource)) is None:
            found = [self._target_of(offer) for offer in self._offers(resource)]
            if found:
                self._targets[resource] = found
        return found

    def _target_of(self, offer: Offer) -> Target:
        peer = None if offer.peer.name == self.kernel.id.name else offer.peer
        return Target(offer, offer.place, as_chosen(Address(peer, offer.module)), self._ring.member(offer.peer.name))

    def forget_targets(self) -> None:
        """Clear the cache of `targets`, because the services or the members may have changed."""
        self._targets.clear()
        self._shunned.clear()

    def enter(self, resource: str, options: PoolOptions) -> tuple[PoolQueue, Ticket]:
        """Begin a call or a block. Return the queue of its resource, which is kept until `leave`, and its ticket."""
        self.kernel.home.check_sender()
        if (queue := self.queues.get(resource)) is None:
            targets = partial(self.targets, resource)
            queue = PoolQueue(
                resource, targets, self._is_leaving, self.mailboxes.silent_since, self._pick, self._shunned
            )
            self.queues[resource] = queue

        queue.tickets += 1
        task = asyncio.current_task()
        ticket = Ticket(queue.tickets, self.kernel.now(), options.per_actor, options.accept_timeout, task)
        queue.users.add(ticket)
        return queue, ticket

    def leave(self, resource: str, ticket: Ticket) -> None:
        """End a use of a resource's queue that `enter` began. The queue is removed when its last user leaves."""
        queue = self.queues[resource]
        queue.users.remove(ticket)
        if not queue.users:
            self.queues.pop(resource).close()
        if resource in self._shortages and queue.accepted_at > self._shortages[resource].at:
            self.end_shortage(resource)

    # -- for operators

    def note_shortage(self, resource: str, text: str) -> None:
        """Remember that a call has failed for lack of actors, and forget the failures that are no longer recent."""
        self._shortages = self.shortages() | {resource: Shortage(now(), text)}

    def end_shortage(self, resource: str) -> None:
        """Forget the failures of a resource, because its next call may well succeed."""
        self._shortages.pop(resource, None)

    def shortages(self) -> dict[str, Shortage]:
        """Return the resources whose calls fail for lack of actors."""
        return {resource: last for resource, last in self._shortages.items() if now() < last.at + _SHORTAGE}

    def backlogs(self) -> dict[str, int]:
        """Return how many calls wait, for each resource that is in use."""
        return {resource: queue.backlog for resource, queue in self.queues.items()}


@dataclass(frozen=True, slots=True)
class PoolOptions:
    """The arguments of `Services.pool` and `ActorPool.with_`. Durations are in seconds."""

    per_actor: int
    accept_timeout: float
    timeout: float | None = None
    repeat: int = 0


class ActorPool[A: GenServer]:
    """The actors that offer a resource, as `Services.pool` returns them. It is only a handle, and needs no closing.

    It has the `call`, `proxy` and `with_` of a `Ref`. But it has no address, so it cannot be sent or monitored.

    Nodes do not know of each other's calls, so a mailbox may hold ``per_actor`` calls of each node. The caller asks
    about such a call twice a second. It keeps the call from timing out, and moves it if it finds an idle actor. So the
    timeout of such a call is exact only to a tenth. A `Mailbox` with a small limit refuses calls instead of queueing
    them, and ``accept_timeout`` applies, so leave room for the calls of all nodes.

    An actor is stuck if it is suspended, or if its handler has outlasted `Config.call_timeout`, its own timeout and the
    waiting call's timeout. Its callers then avoid it for five seconds, and try it with one call. If there is no other
    actor, that call stays, and its timeout runs. Apart from a silent child, an actor counts as free for its node once
    its call has timed out or was cancelled, even if the handler still runs.

    A child of ``start_processes`` that blocks its event loop cannot give a call back. So calls avoid it, and wait for
    another actor, while it is suspect. They also avoid it after a call to it has timed out or was cancelled, until it
    answers again. The calls that reached it earlier stay there. Each waits up to its timeout once for each member that
    may be calling, and can still time out behind calls with longer timeouts. A busy child is heard after each handler,
    so every node gets its turns. If all children are silent, a node that has no call under way sends one to the child
    that it heard last.
    """

    _clusterkit_unsendable = "send the name of its resource, and use node.services.pool at the receiver"

    def __init__(self, pools: Pools, cls: type[A], resource: str, options: PoolOptions) -> None:
        self._pools, self._cls, self._resource, self._options = pools, cls, resource, options

    def __repr__(self) -> str:
        return f"<ActorPool[{self._cls.__name__}] of {self._resource!r}>"

    def with_(self, *, timeout: Duration | EllipsisType = ..., repeat: int | EllipsisType = ...) -> "ActorPool[A]":
        """Return the same pool with other options. Raises `ConfigError` for an invalid value.

        ``timeout`` applies to each attempt, once its actor is free. A call that may have run is sent up to ``repeat``
        more times after `CallTimeout`, `NodeDown` or `ServerDown`. Use that only for handlers that are safe to repeat.
        """
        options = self._options
        if not isinstance(timeout, EllipsisType):
            options = replace(options, timeout=check_timeout(timeout))
        if not isinstance(repeat, EllipsisType):
            options = replace(options, repeat=check_retry(repeat, "repeat"))
        return ActorPool(self._pools, self._cls, self._resource, options)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            raise AttributeError(f"a pool has no {name!r}: use its call or proxy, or acquire() for casts and streams")

    @property
    def waiting(self) -> int:
        """The number of this node's calls and blocks that wait for an actor. Use it to refuse work, or to add actors.

        A call that waits in an actor's mailbox is counted after about half a second.
        """
        queue = self._pools.queues.get(self._resource)
        return 0 if queue is None else queue.backlog

    @property
    def proxy(self) -> A:
        """An object with the `clusterkit.call` methods of the actors: ``await pool.proxy.square(5)``."""
        return cast("A", _PoolProxy(self, self._cls))

    @overload
    async def call(
        self, method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]], /, *args: P.args, **kwargs: P.kwargs
    ) -> R: ...
    @overload
    async def call(self, event: str, data: Any = ..., /) -> Any: ...
    async def call(self, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Wait for a free actor, and call it as `Ref.call` does.

        A call that has certainly not run is sent to another actor. So a call that does not fit an actor's methods
        raises only when it has tried every actor.

        Raises `CallTimeout` with ``executed="no"`` if no actor accepts calls for ``accept_timeout`` seconds, or if a
        `deadline` ends the wait.
        """
        pools, kernel = self._pools, self._pools.kernel
        try:
            known = self._cls.__calls__.get(method)
        except TypeError:  # ``method`` cannot be hashed; `Ref._target` raises a clearer error
            known = None
        name, timeout, signature = known or Ref(kernel, self._cls, Address(None, ""))._target(method, "call")  # noqa: SLF001
        timeout = self._options.timeout or timeout or kernel.config.call_timeout

        queue, ticket = pools.enter(self._resource, self._options)
        try:
            while True:
                target = None if queue.lines else queue.take(ticket)
                if target is None:
                    target = await self._wait_for_actor(queue, ticket)

                watch = Watch(pools.mailboxes, queue, target, ticket, timeout)
                try:
                    if SENDING:  # a `Ref` for each call is a large part of a pool's cost, and only hooks need one
                        send, ref = partial(kernel.call, begun=watch.begin), Ref(kernel, self._cls, target.address)
                        result = await ref._send("call", send, name, args, kwargs, timeout, signature)  # noqa: SLF001
                    else:
                        result = await kernel.call(
                            target.address, name, args, kwargs, timeout, signature, None, watch.begin
                        )
                    if result is not MOVED:
                        queue.accepted(target.place, kernel.now())
                        return result
                except BaseException as error:
                    self._note_failure(queue, target, error)
                    if not self._may_send_again(queue, ticket, target.place, error):
                        raise
                finally:
                    watch.end()
                    queue.release(target.place)

                self._prepare_next_attempt(queue, ticket, target.place)
        except BaseException as error:
            self._report(queue, error)
            if ticket.repeats and getattr(error, "executed", None) == "no":
                raise after_start(error) from error.__cause__  # an earlier attempt may have run
            raise
        finally:
            pools.leave(self._resource, ticket)

    @asynccontextmanager
    async def acquire(self) -> AsyncIterator[Ref[A]]:
        """Use one actor for a block, which counts as one call: ``async with pool.acquire() as ref``.

        This is for a stream, a cast, or several calls to the same actor. Nothing is sent again, or to another actor.
        Other nodes may use the actor meanwhile, and a call's timeout does not run while it waits behind theirs.

        A call of the pool inside the block may wait for the very actor that the block holds. If the node has no other
        actor for 30 seconds, or for a shorter ``accept_timeout``, its waiting calls raise `CallTimeout`, which names
        that mistake. That also holds if the block waits for such a call through ``asyncio.gather``, a ``TaskGroup`` or
        ``asyncio.to_thread``. A task that the block has only started waits like any other caller. So a block that waits
        for it through an event, a queue or another library's task group can wait forever.
        """
        queue, ticket = self._pools.enter(self._resource, self._options)
        try:
            target = await self._wait_for_actor(queue, ticket)
            queue.blocks[ticket] = target.place
            try:
                watcher: Any = Watcher(self._pools.mailboxes, queue, target)
                yield Ref(watcher, self._cls, target.address, self._options.timeout)
            except BaseException as error:
                self._note_failure(queue, target, error)
                raise
            else:
                queue.accepted(target.place, now())
            finally:
                del queue.blocks[ticket]
                queue.release(target.place)
        except BaseException as error:
            self._report(queue, error)
            raise
        finally:
            self._pools.leave(self._resource, ticket)

    def _report(self, queue: PoolQueue, error: BaseException) -> None:
        """Tell operators if a call has timed out or was given up while no actor accepted anything."""
        with suppress(UsageError):  # the node has closed
            if isinstance(error, (CallTimeout, asyncio.CancelledError)) and queue.lacks_actors:
                self._pools.note_shortage(self._resource, str(queue.timed_out("accepts calls")))

    async def _wait_for_actor(self, queue: PoolQueue, ticket: Ticket) -> Target:
        """Wait in the queue for a free actor, occupy it and return it. Raises `CallTimeout`."""
        granted: asyncio.Future[Target] = self._pools.kernel.loop.create_future()
        ticket.granted = granted
        try:
            queue.add(ticket)

            # A task inherits the deadline of the handler that started it, but only until that handler returns. The
            # deadline may thus stop applying during the wait, so it is read again each time.
            while not granted.done() and (deadline := inherited(inf)[0]) < inf:
                if now() >= deadline:
                    raise queue.timed_out("was free before the deadline")
                await asyncio.wait([granted], timeout=deadline - now())
            return await granted
        except BaseException as error:
            queue.abandon(ticket)
            if isinstance(error, CallTimeout):
                self._pools.kernel.telemetry.call_failures.add(self._resource, error)
            raise

    # -- after an attempt without a result

    def _note_failure(self, queue: PoolQueue, target: Target, error: BaseException) -> None:
        """Record what the error of a call or a block says about its actor."""
        is_answer = not isinstance(error, (*_LOST, asyncio.CancelledError))
        if _is_refusal(error):
            queue.refused(target.place, str(error))
        elif is_answer or target.place not in queue.refusing:
            queue.accepted(target.place, now())

        if isinstance(error, (CallTimeout, asyncio.CancelledError)):
            self._pools.mailboxes.doubt(queue, target)

    def _may_send_again(self, queue: PoolQueue, ticket: Ticket, place: Place, error: BaseException) -> bool:
        """Return whether a call that has failed at the actor ``place`` gets another attempt."""
        if _is_time_up():
            return False

        if _is_unable(error):
            ticket.unable |= {place}
            return bool(queue.able(ticket))

        if isinstance(error, _LOST) and error.executed != "no" and ticket.repeats < self._options.repeat:
            ticket.repeats += 1
            queue.rest(place)
            return True
        return _is_refusal(error)

    def _prepare_next_attempt(self, queue: PoolQueue, ticket: Ticket, place: Place) -> None:
        """Steer a call away from the actor ``place``. Raises `CallTimeout` if no actor accepts anything."""
        ticket.avoided = place
        if ticket.idle is not None:
            return

        # The actors that are unable may keep the pool busy, and then the call would never be overdue.
        if ticket.unable and now() > ticket.began + ticket.accept_timeout:
            ticket.unable |= {place}
        elif (error := queue.overdue(ticket, queue.quiet_since())) is not None:
            self._pools.kernel.telemetry.call_failures.add(self._resource, error)
            raise error


class _PoolProxy:
    """The methods of `ActorPool.proxy`."""

    _clusterkit_unsendable = ActorPool._clusterkit_unsendable  # noqa: SLF001 - of this module

    def __init__(self, pool: ActorPool[Any], cls: type[GenServer]) -> None:
        self._pool, self._cls = pool, cls

    def __getattr__(self, name: str) -> Any:
        handler = None if name.startswith("_") else self._cls.__handlers__.get(name)
        if handler is None or handler.kind != "call":
            raise AttributeError(f"{name!r} is no @call of the pool's class. For casts and streams, use pool.acquire()")
        return partial(self._pool.call, name)
