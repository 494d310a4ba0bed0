"""Mailboxes: each actor's bounded queue of requests.

An inbox has two lanes. The *system* lane (stop, suspend, resume) is read first and is unbounded. The *user* lane is in
order of arrival. Calls, casts and info messages count against its limit. *Signals* (`Down`, `Exit`, timers and member
events) are queued in order with them, but do not count and are dropped only when the actor stops.

`clusterkit.core.kernel.admission` has the rules for a mailbox that is full.

Local senders can fill a mailbox merely because its actor has had no turn on the event loop. So a rejecting mailbox
lets them wait in order of arrival for as long as the actor keeps making room, and refuses them once it stalls.
While the oldest sender has waited for more than a second, it also refuses those that would make the line longer. Each
sender adds its own message after the wait, so a cast that is cancelled has not been sent.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Generator, Iterator
from dataclasses import dataclass
from itertools import count, islice
from typing import Any, Literal, get_args
from weakref import WeakSet

from clusterkit.core.kernel.admission import EXCEED, Admission, Load, Policy, Rule, rule_for, takes_anyway
from clusterkit.core.kernel.request import CALL, SIGNAL, InboxHolder, LargeRequest, Request
from clusterkit.core.transport.link import Link
from clusterkit.core.transport.senders import Room, Senders
from clusterkit.errors import ConfigError, ServerDown, UsageError
from clusterkit.runtime.waiter import Waiter

Overflow = Literal["reject", "block", "drop_oldest", "drop_newest"]
_MAX_ASKERS = 4_096  # remote requests waiting for room: up to four per link, with some to spare
_STALL = 4  # iterations of the event loop within which an actor that keeps up takes its next message
_LONG_WAIT = 1.0  # seconds of waiting after which a line behind a slow actor grows no longer
_LOADING_POLL = 0.005  # seconds between two looks at an actor that is loading its state
_CLOSED = 1 << 60  # subtracted from the room of a closing inbox, so that it never has room again
_NONE: deque[Any] = deque(maxlen=0)  # shared by all unused queues, because an empty deque takes 760 bytes
_SWEEP_PERIOD = 0.05  # seconds between searches of a full inbox for abandoned calls


@dataclass(frozen=True, slots=True)
class Mailbox:
    """The limits of an actor's queue, and what happens to messages beyond them.

    The queue holds up to ``limit`` messages and ``bytes`` of packed payload. Local messages are not packed, so they
    count only against ``limit``. Invalid values raise `ConfigError`. ``overflow`` is one of:

    - "reject": the sender gets `MailboxFull`, unless the actor keeps up and has only had no time to run. Casts that
      other nodes have already sent are accepted beyond the limits, up to about one outbox for each node.
    - "block": senders wait for room, until their deadlines.
    - "drop_oldest" or "drop_newest": a message is dropped. A dropped call raises `MailboxFull`, and any other dropped
      message is a dead letter on this node.

    Messages that arrive in pieces (over 1 MiB) have a separate allowance of ``bytes``. While it is used up, their
    senders wait, regardless of ``overflow``.

    With "block", the limit is not exact for remote senders. The mailbox also accepts what each node sent before it
    learned that the mailbox blocks (about 80 KiB or 300 messages) or while it was not connected (one outbox), and
    after that a few flow control windows per node.

    >>> Mailbox(10, overflow="block")
    Mailbox(limit=10, bytes=67108864, overflow='block')
    """

    limit: int = 1_000
    bytes: int = 64 << 20
    overflow: Overflow = "reject"

    def __post_init__(self) -> None:
        for name in ("limit", "bytes"):
            value = getattr(self, name)
            if isinstance(value, bool) or not isinstance(value, int) or value < 1:
                raise ConfigError(f"Mailbox({name}={value!r}): it must be a positive int")
        if self.overflow not in get_args(Overflow):
            raise ConfigError(f"Mailbox(overflow={self.overflow!r}): it must be one of {', '.join(get_args(Overflow))}")


def advice_for(to: str | int) -> str:
    """Return the advice that ends a `MailboxFull` message. It is empty for the library's own actors."""
    if str(to).startswith("clusterkit."):
        return ""
    return '. To let senders wait instead, give the actor\'s class mailbox = Mailbox(overflow="block")'


class Arrival(Waiter):
    """The reusable awaitable on which the reader of an inbox waits for messages."""

    __slots__ = ("_asyncio_future_blocking", "_context", "_loop", "_step", "is_done")

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self.is_done = True  # false only while the reader waits, and nothing has woken it
        self._step = None

    def __await__(self) -> Generator[Any]:
        if not self.is_done:  # the other task would never be resumed, and could not even be cancelled
            raise UsageError("another task is already waiting for these messages; read them from only one task")
        self.is_done = False
        return Waiter.__await__(self)  # `super()` would create two objects for each message


class Inbox:
    """The queue of one actor. ``dropped`` is called with each request that is dropped, and the reason."""

    # The actor's own tasks that have waited for room here, and the errors that they get when the actor stops. If their
    # messages were dropped without an error, nothing would slow these tasks down any more. A stopping actor adds the
    # tasks that send to it after its backlog.
    paced: WeakSet[object] | None = None
    _admission: Admission | None = None  # created when it is first needed
    # The line of a rejecting mailbox. It exists while `_serve_burst` is scheduled, and has each sender's arrival time.
    _burst: Senders[float] | None = None
    _max_line = 0  # the length that the line had when its oldest sender had waited too long, or 0 for no limit
    _stalled_turn: str | None = None  # the last turn during which the line was turned away
    skip_line: Callable[[], None] | None = None  # runs the actor if it waits in `clusterkit.core.kernel.budget`
    expects_successor = False  # it is closing, and a supervisor is about to give its name to a new run

    def __init__(self, serial: int, name: str | None, policy: Mailbox, dropped: Callable[[Request, str], None]) -> None:
        self.serial = serial
        self.name = name
        self.limit = policy.limit
        self.max_bytes = policy.bytes
        self.overflow = policy.overflow

        self.size = 0  # bytes of packed payload in the queue, without large requests
        self.closing = False  # it accepts only system messages, and some of its actor's own; never reset
        self.held = False  # suspended: the user lane waits
        self.holder: InboxHolder | None = None  # the process that reads it
        self.concurrent: frozenset[str] = frozenset()  # the handlers that may run while another awaits
        self.watchers: dict[object, Callable[[str], None]] = {}  # monitors and links, called with the exit reason
        self._dropped = dropped if policy.overflow.startswith("drop") else None  # kept only if needed, to save memory
        self._loop = asyncio.get_running_loop()

        self._system: deque[Request] = _NONE  # the system lane; this and the next are `_NONE` while unused
        self._user: deque[Request] = _NONE  # the user lane, including the calls that `_gone` counts
        self._gone = 0  # calls in the user lane whose callers gave up
        self._room_left = policy.limit  # `limit` minus `messages`, and minus `_CLOSED` when it is closing

        # Senders that wait for room. Only a blocking mailbox has a `_line`, which is for local senders.
        self._line: Senders[Request] | None = Senders() if policy.overflow == "block" else None
        self._askers: deque[Callable[[], None]] = _NONE  # callbacks for remote senders that wait for room
        self.lined_up = 0  # the senders in `put_when_read`, whom later local senders must not overtake
        self._lets_in = self._line is not None  # a sender may be waiting for room; never reset

        self.arrival = Arrival(self._loop)
        """Completes when a request arrives or `wake` is called. Only one reader may wait at a time."""
        self._swept_at = 0.0  # when it was last searched for abandoned calls

    def __len__(self) -> int:
        return len(self._user) - self._gone

    @property
    def messages(self) -> int:
        """The number of queued calls, casts and info messages. Unlike the length, it leaves out signals."""
        return self.limit - self._room_left - (_CLOSED if self.closing else 0)

    def depth(self, now: float) -> int:
        """Return the length without the remote calls that have timed out, whose callers send no notice. O(n)."""
        return len(self) - sum(request.expects_reply and not request.is_awaited(now) for request in self._user)

    @property
    def shown(self) -> str:
        """The actor's name, or its serial number, for logs and errors."""
        return self.name or f"#{self.serial}"

    @property
    def full_text(self) -> str:
        """The error message that says why the inbox accepts nothing."""
        if self.closing:
            return f"{self.shown} is stopping"
        waiting = self.limit - self._room_left
        size = f" ({self.size} bytes)" if self.size else ""
        return f"the mailbox of {self.shown} is full: {waiting} messages wait{size}"

    @property
    def refusal_text(self) -> str:
        """`full_text` with the remedy, for a sender."""
        is_rejecting = self.overflow == "reject" and not self.closing
        return self.full_text + advice_for(self.shown) if is_rejecting else self.full_text

    def pace_current_task(self) -> None:
        """Add the running task to `paced`."""
        self.paced = self.paced or WeakSet()
        self.paced.add(asyncio.current_task())

    def is_paced_refusal(self, error: BaseException) -> bool:
        """Return whether an error, or every error in a group, is the `ServerDown` that a `paced` task was given."""
        if type(error) is ExceptionGroup:
            return all(map(self.is_paced_refusal, error.exceptions))
        return type(error) is ServerDown and self.paced is not None and error in self.paced

    # -- in

    def put(self, request: Request, is_admitted: bool = False) -> bool:
        """Add to the user lane. Returns False if the mailbox is closing, or is full and does not drop messages.

        With ``is_admitted``, the caller has checked the limits.
        """
        if (self._room_left <= 0 or self.size >= self.max_bytes) and not (is_admitted or self._has_room()):
            return self._overflowed(request)
        self._room_left -= 1
        if self._user is _NONE:
            self._user = deque()
        self._user.append(request)
        if request.packed and type(request) is not LargeRequest:
            request.size = size = len(request.args) + len(request.kwargs) if request.kwargs else len(request.args)
            self.size += size
        else:
            request.size = 0
        if not self.arrival.is_done:
            self.arrival.wake()
        return True

    def put_anyway(self, request: Request) -> bool:
        """Add a message even if the mailbox is full. Returns False if it is far beyond its limits, or is closing."""
        return not self.closing and takes_anyway(self.excess) and self.put(request, is_admitted=True)

    def rule_for(self, request: Request) -> Rule:
        """Return the rule for a request that `put` has not taken."""
        if self.closing:
            return Rule.REFUSE
        is_local = request.link is None
        has_returned = not is_local
        if request.kind == CALL:
            has_returned = self.holder is not None and self.holder.is_cast(request)
        return rule_for(self.admission.policy, is_local=is_local, has_returned=has_returned)

    def put_excess(self, request: Request, outbox: Load) -> bool:
        """Add a request that `put` has not taken, if its rule lets it exceed the limits."""
        rule = self.rule_for(request)
        if rule is EXCEED and self.admission.takes_cast(request.peer.name, self.excess, outbox):
            return self.put(request, is_admitted=True)
        return rule is Rule.EXCEED_SHARED and self.put_anyway(request)

    @property
    def may_wait(self) -> bool:
        """Whether a local sender might have to wait for room."""
        return self.overflow == "block" or bool(self.lined_up) or (self.overflow == "reject" and self._is_full)

    @property
    def may_keep_up(self) -> bool:
        """Whether `put_when_read` is worth trying, because the actor is not known to be stuck or too slow."""
        if self.holder is None or self.held or 0 < self._max_line <= self.lined_up:
            return False
        return self._stalled_turn is None or self._stalled_turn != self.holder.turn

    async def put_when_read(self, request: Request, deadline: float) -> bool:
        """Wait in line while the actor works through a burst, and then add a request.

        Return False if the actor stalls or stops, or at the deadline.
        """
        if self._burst is None:
            self._burst, self._max_line = Senders(), 0
            self._loop.call_soon(self._serve_burst, self._burst, 0)
        self.lined_up += 1
        try:
            room = await self._burst.wait(self._loop.time(), deadline)
        finally:
            self.lined_up -= 1
        return room is Room.TAKEN and not self.closing and self.put(request, is_admitted=True)

    def _serve_burst(self, line: Senders[float], stalled: int) -> None:
        """Wake one sender for each free place. The mailbox has been full for the last ``stalled`` iterations.

        The woken senders run before the next call of this method, so no place is given away twice.
        """
        assert self.holder is not None
        if line and not self._is_full:
            # A long line keeps its length, so that a sender in a loop can return to it, but a steady overload is shed.
            is_behind = self._loop.time() > next(iter(line.waiting.values())) + _LONG_WAIT
            self._max_line = (self._max_line or self.lined_up) if is_behind else 0
            places = count(self._room_left, -1)
            line.let_in(lambda _: next(places) > 0)
            self._loop.call_soon(self._serve_burst, line, 0)
        elif line and (self.holder.is_loading or self.holder.is_out_of_budget) and not self.closing:
            self._loop.call_later(_LOADING_POLL, self._serve_burst, line, 0)
        elif line and stalled < _STALL:
            self._loop.call_soon(self._serve_burst, line, stalled + 1)
        else:
            self._burst, self._stalled_turn = None, self.holder.turn if line else None
            line.turn_away()

    async def put_when_room(self, request: Request, deadline: float) -> bool:
        """Wait in line for room, add ``request``, and return True.

        Return False at the deadline or when the mailbox closes.
        """
        assert self._line is not None
        try:
            return await self._line.wait(request, deadline) is Room.TAKEN
        except asyncio.CancelledError:
            if request.kind == CALL and any(queued is request for queued in reversed(self._user)):
                self.remove(request)  # it was admitted just before the cancellation
            raise

    @property
    def has_room(self) -> bool:
        """Whether a sender on another node may send more."""
        asked = len(self._askers) + (len(self._admission.steps) if self._admission else 0)
        return self.closing or asked >= _MAX_ASKERS or not (self._is_full or self._askers)

    def has_room_for_large(self, node: str) -> bool:
        """Return whether another node may begin to send a request in pieces. O(n)."""
        if self._gone:
            self._sweep()
        queued = sum(request.packed_size for request in self._user if type(request) is LargeRequest)
        if self.closing:
            return True
        if queued >= self.max_bytes:
            return False
        return not self._is_full or self.admission.takes_large(node)

    def when_room(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when there is room again or the mailbox closes."""
        self._askers = self._askers or deque()
        self._askers.append(callback)
        self._lets_in = True

    @property
    def has_system(self) -> bool:
        """Whether the system lane has a request."""
        return bool(self._system)

    def put_signal(self, request: Request) -> None:
        """Add a signal, even beyond the limits."""
        if not self.closing:
            self._user = self._user or deque()
            self._user.append(request)
            self.wake()

    def put_system(self, request: Request) -> None:
        """Add to the system lane, which is read first."""
        self._system = self._system or deque()
        self._system.append(request)
        self.wake()

    def wake(self) -> None:
        """Wake the reader."""
        self.arrival.wake()

    # -- overflow

    @property
    def admission(self) -> Admission:
        """The state of the rules for a full mailbox."""
        if self._admission is None:
            self._admission = Admission(Policy.DROPPING if self._dropped else Policy(self.overflow))
        return self._admission

    @property
    def excess(self) -> Load:
        """By how much the queue is beyond its limits, unless it is closing."""
        return Load(-self._room_left, self.size - self.max_bytes)

    @property
    def _is_full(self) -> bool:
        return self._room_left <= 0 or self.size >= self.max_bytes

    def _has_room(self) -> bool:
        """Return whether a new message may enter. A full inbox first removes abandoned calls, now and then."""
        if self.closing or self._line:
            return False
        if self._is_full and (now := self._loop.time()) >= self._swept_at + _SWEEP_PERIOD:
            self._swept_at = now
            for request in list(self._user):
                if request.kind == CALL and not request.is_awaited(now):
                    self.remove(request)
            if self._gone:
                self._sweep()  # to free their bytes
        return not self._is_full

    def _overflowed(self, request: Request) -> bool:
        """Apply a policy that drops messages. Returns False if the inbox has no such policy, or is closing."""
        if self.closing or self._dropped is None:
            return False
        if self.overflow == "drop_newest":
            self._dropped(request, self.full_text)
            return True
        while self._is_full and (at := self._first(lambda queued: queued.kind != SIGNAL)) is not None:
            text = self.full_text
            oldest = self._pull(at)
            if not self._was_gone(oldest):
                self._dropped(oldest, text)
        return self.put(request, is_admitted=True)

    def _first(self, wanted: Callable[[Request], bool]) -> int | None:
        return next((at for at, request in enumerate(self._user) if wanted(request)), None)

    def _pull(self, at: int) -> Request:
        request = self._user[at]
        del self._user[at]
        return request

    def _was_gone(self, request: Request) -> bool:
        """Update the counts for a request that left the user lane. Return True if its caller had given up."""
        self.size -= request.size
        if request.kind == CALL and not request.expects_reply:
            self._gone -= 1
            return True
        self._room_left += 1
        return False

    def remove(self, request: Request) -> bool:
        """Remove an abandoned call and free its place, in O(1).

        Returns False if a handler already has the call, or if it has been answered or removed before.
        """
        if request.holder is not None or not request.expects_reply:
            return False
        request.expects_reply = False  # `take` skips it
        self._gone += 1
        self._room_left += 1
        if self._gone > 16 + len(self._user) // 2:
            self._sweep()
        self._let_in()
        return True

    def numbered(self, link: Link, numbers: set[int]) -> list[Request]:
        """Find the calls with these numbers from one link, in a single O(n) pass."""
        return [
            request
            for request in self._user
            if request.expects_reply and request.link is link and request.number in numbers
        ]

    def calls_to(self, prefix: str, limit: int) -> list[Request]:
        """Return the calls to a handler with this prefix among the next ``limit`` requests."""
        return [one for one in islice(self._user, limit) if one.expects_reply and one.handler.startswith(prefix)]

    def calls_of_handlers(self, now: float) -> Iterator[Request]:
        """Iterate over the queued calls for which a handler of another actor waits."""
        return (
            request for request in self._user if request.chain and request.expects_reply and request.is_awaited(now)
        )

    def _sweep(self) -> None:
        """Delete the calls that were removed."""
        kept: deque[Request] = deque()
        for request in self._user:
            if request.kind == CALL and not request.expects_reply:
                self.size -= request.size
            else:
                kept.append(request)
        self._user = kept
        self._gone = 0

    # -- out

    def take(self) -> Request | None:
        """Remove and return the next request, or None."""
        if self._system:
            return self._system.popleft()
        if self._gone:
            self._pass_over_gone()
        if not self._user:
            self._user = self._system = _NONE
            return None
        if self.held:
            return None
        request = self._user.popleft()
        if request.kind != SIGNAL:
            self._room_left += 1
            self.size -= request.size
            if self._lets_in:
                self._let_in()
        return request

    def next(self) -> Request | None:
        """Return the request that `take` would return."""
        if self._system:
            return self._system[0]
        if self._gone:
            self._pass_over_gone()
        return self._user[0] if self._user and not self.held else None

    def _pass_over_gone(self) -> None:
        """Delete removed calls at the head of the queue."""
        user = self._user
        while user and user[0].kind == CALL and not user[0].expects_reply:
            self.size -= user.popleft().size
            self._gone -= 1
        if self._askers and self.overflow == "reject":
            self._let_in()  # their bytes may have filled the mailbox

    def take_reentrant(self) -> Request | None:
        """Take a call to a concurrent handler that the current turn is waiting for, directly or indirectly.

        The call must jump the queue, because the turn cannot finish without it.
        """
        turn = self.holder.turn if self.holder is not None else None
        at = self._first(
            lambda call: call.expects_reply and call.handler in self.concurrent and turn in (call.chain or ())
        )
        if at is None or self.held:
            return None
        request = self._pull(at)
        self._was_gone(request)
        self._let_in()
        return request

    def _let_in(self) -> None:
        """Offer the room that has become free to the senders that wait for it, on this node and on others."""
        if self._line:
            self._line.let_in(self._admit)
            if self._room_left < 0:  # local senders take turns with the other nodes
                self.admission.add_step(None, self._admit_one)
        if self._admission is not None and self._admission.steps:
            for step in self._admission.next_steps(self.excess, is_empty=not self.messages):
                step()
        if self._askers and not self._is_full:
            self._askers.popleft()()  # only one per free place, because each may send many messages
            while self._askers and (self.overflow == "reject" or not self.messages):  # taking a signal lets nobody in
                self._askers.popleft()()

    def _admit_one(self) -> None:
        """Let the first local sender in, even beyond the limit."""
        assert self._line is not None
        room = self._room_left
        self._line.let_in(lambda request: self._room_left == room and self.put(request, is_admitted=True))

    def _admit(self, request: Request) -> bool:
        return not self._is_full and self.put(request, is_admitted=True)

    def shut(self) -> None:
        """Accept nothing new. Queued requests stay; senders that wait for room are turned away."""
        if self.closing:
            return
        self.closing = True
        self._room_left -= _CLOSED
        if self._line is not None:
            self._line.turn_away()
        if self._admission is not None:
            for step in self._admission.all_steps():
                step()
        while self._askers:
            self._askers.popleft()()

    def close(self) -> list[Request]:
        """Shut and empty the inbox, and return the calls, casts and info messages that were queued."""
        self.shut()
        self._sweep()
        waiting = [request for request in self._user if request.kind != SIGNAL]
        self._system.clear()
        self._user.clear()
        self.size = 0
        return waiting
