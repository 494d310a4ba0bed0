"""Looks after a pool's calls that wait in a mailbox, behind the calls of other nodes.

The caller asks the actor's node about a call that stays unanswered. While the call is queued and the actor makes
progress, both nodes begin its timeout again, so it keeps its place. It is taken back if another actor is idle, or if
its own actor is stuck or stopping.

A child of ``start_processes`` may compute on its event loop, and then answers no request. Its caller cannot tell whose
call is running, so it allows a whole timeout for each call that may be ahead (`Mailboxes.calls_ahead`). Nor can
it take a call back, so it avoids such a child beforehand (`Mailboxes.silent_since`).

A call moves only after its actor's node has confirmed that it has removed the call, so it cannot run twice.

The actor's node does not grant places in advance. That would leave a quick actor idle for a round trip between calls,
and a call that waits outside the mailbox gets no turn among senders that do not ask, such as plain calls.

Section 13.2 of docs/contributing/wire.md describes the two requests.
"""

import asyncio
from collections.abc import Collection
from contextlib import suppress
from contextvars import copy_context
from dataclasses import dataclass
from math import inf
from typing import Any, Literal, NamedTuple

from clusterkit.core.actors.running.process import Process
from clusterkit.core.gossip import members
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.calls import Call
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.request import Request
from clusterkit.core.kernel.turns import inherited
from clusterkit.core.values.payload import PayloadError, decode
from clusterkit.core.values.signatures import UNTYPED, Signature
from clusterkit.core.wire.messages import Code
from clusterkit.errors import ClusterError
from clusterkit.hooks import Headers
from clusterkit.runtime import Tasks, now, rng, wait_for_event
from clusterkit.runtime.deadlines import Deadlines
from clusterkit.services.registry.offers import Place
from clusterkit.services.registry.pool_queue import PoolQueue, Target, Ticket

SERVICE = "clusterkit.pool"
MOVED = object()
"""The result of a call that was taken back before it started."""

_PERIOD = 0.5  # seconds between the requests about a call, or a tenth of its timeout if that is less
_MAX_PROBES = 32  # actors that a node asks in each period whether they are idle
_HEARD = 1.0  # seconds for which a message from a child outweighs the ring's suspicion
_DOUBT = 60.0  # seconds after which a child that has not answered is certainly suspect
_PROBE_TIMEOUT = 2.0  # seconds after which such an answer is too old to act on

State = Literal["missing", "taken", "busy", "stuck", "stopping"]
"""An actor is *missing*, or has *taken* the call from its mailbox. In the other three states the call is queued."""


class Finding(NamedTuple):
    """The answer of an actor's node about a call."""

    state: State
    is_removed: bool = False


class Mailboxes:
    """Sends and answers the requests about the mailboxes of pools' actors."""

    def __init__(self, kernel: Kernel, ring: GossipRing) -> None:
        self._ring = ring
        self.kernel, self._random = kernel, rng(f"pool-probes:{kernel.id.name}")
        self.tasks = Tasks(f"pools/{kernel.id.name}")
        self.unanswered = Deadlines[Watch](kernel.loop, Watch.start)  # most calls end before they need a task
        self._doubted: set[Place] = set()  # the actors whose nodes have yet to answer the request of `doubt`
        kernel.inbound.handlers[SERVICE] = self._asked
        kernel.inbound.served_while_leaving.add(SERVICE)

    async def aclose(self) -> None:
        """Stop asking."""
        self.unanswered.clear()
        await self.tasks.aclose()

    # -- children

    def silent_since(self, target: Target) -> float:
        """Return when an actor's node was last heard if it is a child that does not answer, and otherwise infinity.

        A child that works through a backlog may be suspect all the time, although it is heard after each handler.
        """
        link = self.kernel.links.get(target.offer.peer.name)
        if not (link and target.member and target.is_child):
            return inf
        is_suspect = target.member.state is members.State.SUSPECT and now() > link.heard_at + _HEARD
        if is_suspect or target.place in self._doubted:
            return link.heard_at
        return inf

    def doubt(self, queue: PoolQueue, target: Target) -> None:
        """Let a child count as silent until it answers, because it may still compute for a call that was given up."""
        if target.is_child and target.place not in self._doubted:
            self._doubted.add(target.place)
            asking = self.tasks.spawn(self._probe(queue, target, _DOUBT), "probe")
            asking.add_done_callback(lambda _: self._doubted.remove(target.place))

    def calls_ahead(self, queue: PoolQueue, target: Target) -> int:
        """Return how many calls a child may run before a call while it is silent, or 0 if the node is no child.

        Each member may have as many calls there as this node has, except the children that serve the pool.
        """
        if not target.is_child:
            return 0
        workers = {other.offer.peer.name for other in queue.targets()} - {self.kernel.id.name}
        callers = sum(not (other.parent and other.name in workers) for other in self._ring.members)
        return callers * queue.running.get(target.place, 1) - 1

    # -- asking

    async def look(self, call: Call, seconds: float, timeout: float, remove_if: list[State]) -> Finding:
        """Let the node of a call's actor run `_look`, and wait ``seconds`` for that. Raises a `ClusterError`."""
        if call.link is not None:
            args = call.address.to, call.number, seconds, timeout, remove_if
            answer = await self.kernel.call(Address(call.link.peer, SERVICE), "look", args, {}, seconds)
            return Finding(*answer[:2])
        if call.started or call.inbox is None:
            return Finding("taken")
        return self._look(call.inbox, call.request, seconds, timeout, remove_if)

    def probe(self, queue: PoolQueue) -> None:
        """Ask the actors that this node does not use whether they are idle. All queued calls share the answers."""
        if now() < queue.probed_at + _PERIOD:
            return
        queue.probed_at = now()
        unused = queue.staying([target for target in queue.targets() if target.place not in queue.running])
        for target in self._random.sample(unused, min(len(unused), _MAX_PROBES)):
            self.tasks.spawn(self._probe(queue, target), "probe")

    async def _probe(self, queue: PoolQueue, target: Target, timeout: float = _PROBE_TIMEOUT) -> None:
        """Offer an actor to the queued calls if it is idle, until one of them takes it."""
        node, name = target.address.node, target.address.to
        with suppress(ClusterError):
            if node is None:
                is_idle = self._is_idle(name)
            else:
                is_idle = await self.kernel.call(Address(node, SERVICE), "idle", (name,), {}, timeout)
            if is_idle and target.place not in queue.running:
                any(offer(target) for offer in queue.queued)

    # -- answering

    def _asked(self, request: Request, _woken: object) -> None:
        request.result, args = UNTYPED.result, None
        with suppress(PayloadError):
            args = decode(request.args)

        match request.handler, args:
            case "idle", [str(name), *_]:
                self.kernel.reply(request, self._is_idle(name))
            case "look", [
                str(name),
                int(number),
                int() | float() as seconds,
                int() | float() as timeout,
                [*states],
                *_,
            ]:
                self.kernel.reply(request, [*self._find(request, name, number, seconds, timeout, states)])
            case _:
                self.kernel.fail(request, Code.BAD_ARGUMENTS, f"{SERVICE} cannot read this request", maybe=False)

    @property
    def _is_leaving(self) -> bool:
        return self.kernel.links.leaving or self._ring.own_metadata.is_leaving

    def _is_idle(self, name: str | int) -> bool:
        """Return whether an actor would start a call immediately."""
        inbox = self.kernel.find(name)
        if inbox is None or inbox.closing or inbox.held or self._is_leaving:
            return False
        return isinstance(inbox.holder, Process) and inbox.holder.current is None and not len(inbox)

    def _find(
        self, request: Request, name: str, number: int, seconds: float, timeout: float, remove_if: Collection[State]
    ) -> Finding:
        """Find the call with this number that the asking node has sent, and pass it to `_look`."""
        if (inbox := self.kernel.find(name)) is None or request.link is None:
            return Finding("missing")  # a node that is starting keeps the call until it has that actor
        for queued in inbox.numbered(request.link, {number}):
            if queued.session is request.session:  # a restarted node uses the same numbers again
                return self._look(inbox, queued, seconds, timeout, remove_if)
        return Finding("taken")

    def _look(
        self, inbox: Inbox, request: Request, seconds: float, timeout: float, remove_if: Collection[State]
    ) -> Finding:
        """Remove a queued call if its actor's state is in ``remove_if``, or else let it expire in ``seconds``.

        Behind a stuck actor, the call keeps its deadline. ``timeout`` is the call's whole timeout.
        """
        state: State = "busy"
        if inbox.held or self._is_stuck(inbox, timeout):
            state = "stuck"
        elif inbox.closing or self._is_leaving:
            state = "stopping"

        if state in remove_if and inbox.remove(request):
            return Finding(state, is_removed=True)
        if state != "stuck":
            request.deadline = now() + seconds
        return Finding(state)

    def _is_stuck(self, inbox: Inbox, timeout: float) -> bool:
        """Return whether an actor's latest handler has outlasted every timeout that could be meant for it."""
        process = inbox.holder
        if not isinstance(process, Process) or not process.running_handlers:
            return False

        limit = max(timeout, self.kernel.config.call_timeout)
        if (turn := process.current) is not None:
            handler = process.actor.__handlers__.get(turn.handler)
            limit = max(limit, (handler and handler.timeout) or 0.0, (turn.deadline or 0.0) - process.since)
        return now() > process.since + limit


@dataclass(eq=False, slots=True)
class Watcher:
    """Stands for the kernel in the `Ref` of a block of ``acquire``, and gives each call through it a `Watch`."""

    _mailboxes: Mailboxes
    _queue: PoolQueue
    _target: Target

    def __getattr__(self, name: str) -> Any:
        return getattr(self._mailboxes.kernel, name)

    async def call(
        self,
        address: Address,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature = UNTYPED,
        headers: Headers = None,
    ) -> Any:
        """Call as `Kernel.call` does."""
        watch = Watch(self._mailboxes, self._queue, self._target, None, timeout)
        try:
            result = await self._mailboxes.kernel.call(
                address, handler, args, kwargs, timeout, signature, headers, watch.begin
            )
        finally:
            watch.end()
        self._queue.accepted(self._target.place, now())
        return result


class Watch:
    """Asks about one call until it has started, and acts on the answers.

    Pass `begin` to `Kernel.call`, and call `end` afterwards. A call that has been taken back returns `MOVED`.
    A call of a block of ``acquire`` has no ``ticket``, and never moves.
    """

    _slot: dict[Watch, None] | None = None  # in `Mailboxes.unanswered`
    _task: asyncio.Task[None] | None = None

    def __init__(
        self, mailboxes: Mailboxes, queue: PoolQueue, target: Target, ticket: Ticket | None, timeout: float
    ) -> None:
        self._mailboxes = mailboxes
        self._queue = queue
        self._target = target
        self._ticket = ticket
        self._timeout = timeout
        self._period = min(_PERIOD, timeout / 10)

    def begin(self, call: Call) -> None:
        """Let `start` run if the call stays unanswered for one period."""
        self._call = call
        self._context = copy_context()  # cheaper than reading the caller's deadline, which few calls need
        self._slot = self._mailboxes.unanswered.add(self, self._mailboxes.kernel.now() + self._period)

    def start(self) -> None:
        """Begin to ask."""
        self._is_offered = asyncio.Event()
        self._deadline = self._context.run(inherited, inf)[0]  # the caller's, which no wait extends
        self._expires = now() - self._period + self._timeout  # when the call times out, unless a child is silent
        self._task = self._mailboxes.tasks.spawn(self._run(), self._call.handler)

    def end(self) -> None:
        """Stop, because the call has ended."""
        if self._slot is not None:
            self._slot.pop(self, None)
        if self._task is not None:
            self._task.cancel()
            self._queue.queued.pop(self._offer, None)

    async def _run(self) -> None:
        call = self._call
        while not call.is_done:
            self._is_offered.clear()
            with suppress(ClusterError):  # the next request may be answered, and otherwise the call fails too
                is_sent = call in call.slot  # until then, it waits for room or its pieces are being sent
                if is_sent and not await self._ask():
                    break
            await wait_for_event(self._is_offered, self._period)
        self._queue.queued.pop(self._offer, None)

    async def _ask(self) -> bool:
        """Ask about the call once, and return whether to ask again."""
        call, queue, mailboxes, place = self._call, self._queue, self._mailboxes, self._target.place

        # The call may start just before the next request, and must have its whole timeout left then.
        asked_at = now()
        expires = asked_at + self._period + self._timeout
        silence = self._timeout * mailboxes.calls_ahead(queue, self._target)
        if silence:
            self._postpone(self._expires + silence)
        seconds = min(expires + silence, self._deadline) - now()
        state, is_removed = await mailboxes.look(call, seconds, self._timeout, self._reasons_to_leave())
        if call.is_done:
            return False

        if silence:  # the time that the child has taken to answer does not count
            expires += now() - asked_at
            self._expires += now() - asked_at
            self._postpone(self._expires)
        if state == "missing":
            return True

        if state == "stuck" or (state == "stopping" and is_removed):
            queue.refused(place, f"{call.address} is {state}")
        else:
            queue.accepted(place, now())
        if state == "stuck":
            queue.shun(place)
        if is_removed:
            call.end_with(MOVED)
        if is_removed or state == "taken":
            return False

        queue.queued[self._offer] = None
        if state != "stuck":
            self._expires = expires
            self._postpone(expires)
        if self._ticket is not None:
            mailboxes.probe(queue)
        return True

    def _postpone(self, at: float) -> None:
        self._mailboxes.kernel.postpone(self._call, min(at, self._deadline))

    def _reasons_to_leave(self) -> list[State]:
        """Return the states of its actor in which the call should be taken back."""
        queue, ticket = self._queue, self._ticket
        if ticket is None:
            return []
        if ticket.idle is not None:
            return ["busy", "stuck", "stopping"]
        if any(other.place != self._target.place for other in queue.staying(queue.able(ticket))):
            return ["stuck", "stopping"]
        return []  # a stopping actor still answers its queued calls, and a stuck actor may recover

    def _offer(self, idle: Target) -> bool:
        """Return whether the call will try to move to an idle actor."""
        ticket = self._ticket
        if ticket is None or ticket.idle is not None or idle.place in ticket.unable:
            return False
        ticket.idle = idle
        self._is_offered.set()
        return True
