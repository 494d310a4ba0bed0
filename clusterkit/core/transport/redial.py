"""The state machine that decides when to dial a peer, and when the peer is down.

Rules:

- While the peer is *wanted* and has no connection, it is dialled indefinitely, with backoff between attempts.
- The peer is *down* when a dial is refused, when no dial has succeeded for ``timeout`` seconds, or when its connection
  is cut because it did not answer. `CallDown` is returned only once until the next `Opened`.
- A lost connection is redialled immediately if it had lasted a second. Otherwise the next dial waits for the backoff,
  so that connections are not opened and lost in a tight loop.

The caller carries out the effects, and steps the machine with `RedialTick` at ``next_deadline``.
"""

from dataclasses import dataclass
from enum import Enum

from clusterkit.base.backoff import Backoff


@dataclass(frozen=True, slots=True)
class Wanted:
    """The peer is a member, or a message waits for it."""


@dataclass(frozen=True, slots=True)
class Unwanted:
    """The peer left or was removed: stop dialling."""


@dataclass(frozen=True, slots=True)
class DialFailed:
    """A dial failed; ``refused`` if no process listens on the address."""

    refused: bool
    why: str


@dataclass(frozen=True, slots=True)
class Opened:
    """A connection opened, whichever side dialled."""


@dataclass(frozen=True, slots=True)
class Lost:
    """The open connection closed without a final goodbye.

    ``silent`` means that it was cut because the peer did not answer, so the peer is down. ``again`` means that the peer
    asked for a new connection immediately.
    """

    why: str
    silent: bool = False
    again: bool = False


@dataclass(frozen=True, slots=True)
class Parted:
    """The peer said a final goodbye."""

    why: str


@dataclass(frozen=True, slots=True)
class Hurry:
    """The peer may be back: dial now instead of later."""


@dataclass(frozen=True, slots=True)
class RedialTick:
    """A deadline may have passed."""


Event = Wanted | Unwanted | DialFailed | Opened | Lost | Parted | Hurry | RedialTick


@dataclass(frozen=True, slots=True)
class Dial:
    """Dial the peer now, then step with `Opened` or `DialFailed`."""


@dataclass(frozen=True, slots=True)
class CallDown:
    """The peer is down."""

    why: str


Effect = Dial | CallDown


_STABLE_AFTER = 1.0  # seconds after which a lost connection is redialled without delay


class _State(Enum):
    IDLE = "idle"  # there is no connection, and none is wanted
    DIALLING = "dialling"  # `Dial` was returned, and its outcome is not known yet
    WAITING = "waiting"  # a connection is wanted, and the next dial is due at `_dial_at`
    OPEN = "open"  # any state leads here, because the peer may dial too


class RedialMachine:
    """The redial state machine for one peer.

    >>> from random import Random
    >>> reach = RedialMachine(Backoff(0.1, 5.0, Random(1)))
    >>> reach.step(Wanted(), 0.0)
    [Dial()]
    >>> reach.step(DialFailed(refused=True, why="connection refused"), 0.1)
    [CallDown(why='connection refused')]
    >>> reach.down, reach.next_deadline > 0.1
    (True, True)
    """

    def __init__(self, backoff: Backoff, timeout: float = 3.0) -> None:
        self.down = False  # `CallDown` was returned, and no connection has opened since
        self.wanted = False  # the peer is dialled whenever it has no connection
        self.why = ""  # the last failure; empty once a connection opens
        self._backoff = backoff
        self._timeout = timeout
        self._state = _State.IDLE
        self._since: float | None = None  # since when a wanted connection is missing
        self._dial_at: float | None = None  # set exactly in the state WAITING
        self._opened_at = 0.0  # when the last connection opened

    @property
    def open(self) -> bool:
        """Whether a connection is open."""
        return self._state is _State.OPEN

    @property
    def next_deadline(self) -> float | None:
        """The time at which `step` must be called with `RedialTick`; None if no timer is needed."""
        give_up = self._since + self._timeout if self._since is not None and not self.down else None
        return min((at for at in (give_up, self._dial_at) if at is not None), default=None)

    def step(self, event: Event, now: float) -> list[Effect]:
        """Handle an event and return its effects."""
        effects = self._step(event, now)
        if self._since is not None and not self.down and now >= self._since + self._timeout:
            effects += self._call_down(self.why or f"no answer for {self._timeout:g} s")
        if self._dial_at is not None and now >= self._dial_at:
            self._dial_at = None
            self._state = _State.DIALLING
            effects.append(Dial())
        return effects

    def _step(self, event: Event, now: float) -> list[Effect]:
        match event:
            # What the owner wants. An open connection stays open even if it is no longer wanted.
            case Wanted():
                self._want(now)
            case Unwanted() if self._state is _State.OPEN:
                self.wanted = False
            case Unwanted():
                self._rest()
            case Hurry() if self._state is _State.WAITING:
                self._dial_at = now

            # What has happened to the connection. A failed dial is ignored if the state has moved on since it began.
            case Opened():
                self._state = _State.OPEN
                self._since = self._dial_at = None
                self.down, self.why = False, ""
                self._opened_at = now
                self._backoff.reset()
            case Lost():
                return self._lost(event, now)
            case Parted(why=why):
                self._rest()
                return self._call_down(why)
            case DialFailed() if self._state is _State.DIALLING:
                return self._dial_failed(event, now)
        return []

    def _want(self, now: float) -> None:
        self.wanted = True
        if self._state is _State.IDLE:
            self._state = _State.WAITING
            self._since = self._dial_at = now

    def _rest(self) -> None:
        self.wanted = False
        self._state = _State.IDLE
        self._since = self._dial_at = None

    def _lost(self, event: Lost, now: float) -> list[Effect]:
        self.why = event.why
        if not self.wanted:
            self._rest()
            return self._call_down(event.why)
        was_stable = now - self._opened_at >= _STABLE_AFTER
        delay = 0.0 if event.again or was_stable else self._backoff.next()
        self._state = _State.WAITING
        self._since = now
        self._dial_at = now + delay
        return self._call_down(event.why) if event.silent else []

    def _dial_failed(self, event: DialFailed, now: float) -> list[Effect]:
        self.why = event.why
        self._state = _State.WAITING
        self._dial_at = now + self._backoff.next()
        return self._call_down(event.why) if event.refused else []

    def _call_down(self, why: str) -> list[Effect]:
        if self.down:
            return []
        self.down, self.why = True, why
        return [CallDown(why)]
