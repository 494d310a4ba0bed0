"""Keeps messages that reach a node before its program has started the actors that they are for.

Other members choose a node as soon as it has joined, while its program is still setting up. So a node is *starting*
while it opens or joins, and for `SET_UP` seconds after that or after it has met its first peer. During that time,
messages from other nodes to an unknown name wait here instead of being refused.

After a restart, casts and infos wait longer. A peer first sends the notice `RESTARTED`, because the new process cannot
know that it had a predecessor, and then the casts that it queued meanwhile. These wait for `GRACE` seconds.

Rules:

- Waiting messages enter the mailbox when their name is registered, so no later message can overtake them.
- They may exceed the limit of a mailbox that would reject them, because they all enter it together.
- A call waits for at most half of its timeout, so that its caller learns that no handler has run.
- Messages to an actor by key, or to an internal actor of the library, never wait here.
- If an actor has stopped while the node was starting, only the casts and infos after a restart wait for its name.
- When the time is up or the node closes, the remaining messages are refused as they would have been on arrival.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

from clusterkit.base.contexts import contextmanager
from clusterkit.base.identity import NAME
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.mailbox import Mailbox
from clusterkit.core.kernel.request import CALL, Request
from clusterkit.core.transport.link import Link
from clusterkit.core.wire.messages import pack_cancel
from clusterkit.core.wire.outgoing import Lane, Notice, outlives_restart
from clusterkit.core.wire.proof import Role
from clusterkit.runtime.timer import ResettableTimer

RESTARTED = "clusterkit.restarted"
"""The notice of a restart is a CANCEL to this name, with the number of queued messages in place of a call's number."""
SET_UP = 1.5  # seconds: one for the program, and a margin for a busy machine
GRACE = 5.0  # seconds
_MAX_SIZE = Mailbox().bytes  # for each peer, unless an outbox holds more


def _is_programs(to: str | int) -> bool:
    """Return whether a program could start an actor with this name.

    >>> _is_programs("log"), _is_programs("Cart['ada']#7"), _is_programs("clusterkit.locks")
    (True, False, False)
    """
    return outlives_restart(to) and NAME.fullmatch(str(to)) is not None


@dataclass(slots=True)
class _Waiting:
    """The messages from one peer."""

    by_name: dict[str | int, dict[Request, asyncio.TimerHandle | None]] = field(default_factory=dict)
    """In order of arrival. Each call has a timer."""
    count: int = 0  # the messages in `by_name`
    size: int = 0  # their packed bytes
    grace: ResettableTimer = field(default_factory=ResettableTimer)  # runs for `GRACE` seconds after the peer's notice
    backlog: int = 0  # how many more of the messages that the notice announced may enter a full mailbox


class Starting:
    """The waiting messages of one node. ``deliver`` puts such a message into its mailbox, or refuses it."""

    def __init__(self, endpoint: KernelEndpoint, deliver: Callable[[Link, str | int, Request], None]) -> None:
        self._endpoint = endpoint
        self._deliver = deliver
        self._peers: dict[Link, _Waiting] = {}
        self._steps = 0  # how many of `Node.open` and `GossipRing.join` are running
        self._timer = ResettableTimer()  # runs for `SET_UP` seconds after a step, or the first contact
        self._stopped: set[str] = set()  # the names whose actors stopped while the node was starting
        self._deferred: list[tuple[str | int, Callable[[], None]]] = []  # the answers that `defer` has postponed
        self._is_closed = False

    # -- for how long

    @property
    def _is_starting(self) -> bool:
        return bool(self._steps) or self._timer.is_set

    @contextmanager
    def during(self) -> Iterator[None]:
        """Count the node as starting during a block, and for `SET_UP` seconds after it."""
        self._steps += 1
        try:
            yield
        finally:
            self._steps -= 1
            self._extend()

    def link_opened(self, link: Link) -> None:
        """Count the node as starting again if this is the first contact with a peer and no other peer is connected.

        That happens after `GossipRing.insert`, for example.
        """
        others = (other for other in self._endpoint.links if other is not link and other.role is Role.NODE)
        if not link.session.received and not any(other.open for other in others):
            self._extend()

    def _extend(self) -> None:
        self._timer.cancel()
        if not self._is_closed:
            self._timer.call_later(SET_UP, self._refuse_overdue)

    @staticmethod
    def announce_restart(link: Link) -> None:
        """Tell a peer that it has restarted. The notice is sent ahead of all queued requests."""
        link.send_always(Notice(pack_cancel(len(link.session), RESTARTED), Lane.REPLY))

    def restarted(self, link: Link, backlog: int) -> None:
        """Start the grace period for a peer's messages, after the peer has sent the notice `RESTARTED`.

        ``backlog`` is how many of the peer's messages may enter a full mailbox (see `use_backlog`).
        """
        waiting = self._peers.setdefault(link, _Waiting())
        if not waiting.grace.is_set and not self._is_closed:
            waiting.backlog = backlog
            waiting.grace.call_later(GRACE, self._end_grace, waiting)

    def _end_grace(self, waiting: _Waiting) -> None:
        waiting.backlog = 0
        self._refuse_overdue()

    def _expects(self, to: str | int) -> bool:
        return self._is_starting and to not in self._stopped

    def _may_wait(self, link: Link, to: str | int, request: Request) -> bool:
        if self._is_closed or self._endpoint.links.leaving or link.role is not Role.NODE or not _is_programs(to):
            return False
        has_grace = link in self._peers and self._peers[link].grace.is_set
        return self._expects(to) or (has_grace and request.kind != CALL)

    # -- in

    def keep(self, link: Link, to: str | int, request: Request) -> bool:
        """Keep a message for a name that is not registered. Return False if it must be refused."""
        if not self._may_wait(link, to, request) or self.is_full(link):
            return False
        timer = None
        if request.deadline is not None:
            delay = (request.deadline - self._endpoint.now()) / 2
            timer = self._endpoint.loop.call_later(delay, self._release, link, to, request)
        waiting = self._peers.setdefault(link, _Waiting())
        waiting.by_name.setdefault(to, {})[request] = timer
        waiting.count += 1
        waiting.size += request.packed_size
        return True

    def is_full(self, link: Link) -> bool:
        """Return whether no more messages from a peer can wait."""
        waiting, config = self._peers.get(link), self._endpoint.config
        if waiting is None:
            return False
        return waiting.count >= config.outbox_messages or waiting.size >= max(config.outbox_size, _MAX_SIZE)

    def defer(self, link: Link, to: str | int, answer: Callable[[], None]) -> bool:
        """Postpone the answer to a request for room while the peer's messages wait for that actor to start.

        A flood then stays at the peer. Returns False, and will not call ``answer``, if the peer must be answered now.
        """
        if not (self._expects(to) and link in self._peers and to in self._peers[link].by_name):
            return False
        self._deferred.append((to, answer))
        return True

    def use_backlog(self, link: Link) -> bool:
        """Return whether a message may enter a full mailbox because the peer queued it during a restart.

        If so, the message is subtracted from the peer's backlog.
        """
        waiting = self._peers.get(link)
        if waiting is None or waiting.backlog <= 0:
            return False
        waiting.backlog -= 1
        return True

    # -- out

    def registered(self, name: str) -> None:
        """Deliver the messages that wait for a name."""
        if not self._peers:
            return
        for link, waiting in list(self._peers.items()):
            for request in list(waiting.by_name.get(name, ())):
                waiting.backlog -= 1
                self._release(link, name, request)
        self._answer(lambda to: to == name)

    def unregistered(self, name: str) -> None:
        """Record that the actor with a name has stopped."""
        if self._is_starting and _is_programs(name):
            self._stopped.add(name)

    def cancel(self, link: Link, to: str | int, numbers: set[int]) -> None:
        """Remove the calls with these numbers, because their callers gave up."""
        if link in self._peers:
            for request in list(self._peers[link].by_name.get(to, ())):
                if request.kind == CALL and request.number in numbers:
                    self._remove(link, to, request)
                    self._endpoint.counters["cancelled"] += 1

    def close(self) -> None:
        """Refuse all waiting messages."""
        self._is_closed = True
        self._timer.cancel()
        for waiting in self._peers.values():
            waiting.grace.cancel()
        self._refuse_overdue()

    def _refuse_overdue(self) -> None:
        for link, waiting in list(self._peers.items()):
            for to, requests in list(waiting.by_name.items()):
                for request in list(requests):
                    if not self._may_wait(link, to, request):
                        self._release(link, to, request)
            if not waiting.grace.is_set and not waiting.count:
                del self._peers[link]
        if not self._is_starting:
            self._stopped.clear()
            self._answer(lambda _: True)

    def _release(self, link: Link, to: str | int, request: Request) -> None:
        self._remove(link, to, request)
        self._deliver(link, to, request)

    def _remove(self, link: Link, to: str | int, request: Request) -> None:
        waiting = self._peers[link]
        timer = waiting.by_name[to].pop(request)
        if timer is not None:
            timer.cancel()
        if not waiting.by_name[to]:
            del waiting.by_name[to]
        waiting.count -= 1
        waiting.size -= request.packed_size

    def _answer(self, is_due: Callable[[str | int], bool]) -> None:
        due = [answer for to, answer in self._deferred if is_due(to)]
        self._deferred = [(to, answer) for to, answer in self._deferred if not is_due(to)]
        for answer in due:
            answer()
