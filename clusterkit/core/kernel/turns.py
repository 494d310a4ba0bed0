"""A call inherits two things from the handler that makes it: a deadline, and the chain of waiting callers.

A *turn* is one execution of a handler. Calls made during a turn expire at its caller's deadline, and list the turn in
their chain. An actor whose current turn is in the chain is waiting for this call, directly or indirectly, and
cannot answer it meanwhile. A task that outlives the turn in which it was started inherits nothing.

Both values live in one context variable, so a call reads it once and they cannot disagree. If they were arguments,
calls that a library makes inside a handler would not get them.
"""

import asyncio
from collections.abc import Iterable
from contextvars import ContextVar, Token
from datetime import timedelta
from math import inf
from types import TracebackType
from typing import Self

from clusterkit.base.checks import Duration
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.request import Request
from clusterkit.errors import ConfigError, UsageError

_MAX_CHAIN = 64  # turns listed in a chain; a longer cycle times out


class Bounded:
    """A `deadline` block: the request during which it was entered, and the loop time at which it expires."""

    __slots__ = ("at", "request")

    def __init__(self, at: float, request: Request | None) -> None:
        self.at = at
        self.request = request


AMBIENT: ContextVar[Request | Bounded | None] = ContextVar("clusterkit_ambient", default=None)
"""The request that is being handled in this context, or a deadline block inside it. Every call reads this."""

OWN_INBOX: ContextVar[Inbox | None] = ContextVar("clusterkit_own_inbox", default=None)
"""The inbox of the actor whose handler or task runs in this context."""

RUNS_SINCE: ContextVar[float] = ContextVar("clusterkit_runs_since", default=0.0)
"""In a job that has run before, the earliest Unix time at which it can have reached the running code; otherwise 0."""


def current_turn() -> Request | None:
    """Return the request that is being handled in this context, or None."""
    ambient = AMBIENT.get()
    return ambient.request if type(ambient) is Bounded else ambient  # type: ignore[return-value]


def note_listening() -> None:
    """Note that the caller waits for events without an end. A closing node must not await such a turn."""
    turn = current_turn()
    if turn is not None and turn.holder is not None and turn.holder.is_held_by(turn):
        turn.holder.listens_since = turn.holder.since


TIME_WAS_UP = "the time of the surrounding deadline(), or of the call that this handler is answering, was already up"


def inherited(deadline: float) -> tuple[float, tuple[str, ...] | None]:
    """Return the deadline and the chain of turns that a call made in this context inherits.

    The returned deadline is never later than ``deadline``.
    """
    ambient = AMBIENT.get()
    if isinstance(ambient, Bounded):
        deadline = min(deadline, ambient.at)
        ambient = ambient.request
    if ambient is None or (holder := ambient.holder) is None:
        return deadline, None
    if ambient.deadline is not None and ambient.deadline < deadline:
        deadline = ambient.deadline
    chain = ambient.chain
    if holder.is_held_by(ambient) and (turn := holder.turn) is not None:
        chain = (*chain[1 - _MAX_CHAIN :], turn) if chain else (turn,)
    return deadline, chain


def cycle_text(inbox: Inbox, chain: Iterable[str]) -> str:
    """Describe a cycle of calls."""
    turns = list(chain)
    if inbox.holder is not None and turns[-1:] == [inbox.holder.turn]:
        return f"{inbox.shown} calls itself and would wait forever: use `await self.method()` instead of a call"
    return f"deadlock: {inbox.shown} is waiting for this call: {' -> '.join([*turns, inbox.shown])}"


class deadline:  # noqa: N801 - used like a function
    """Limit all calls made in the block, and the calls that they cause on any node, to ``seconds`` in total.

    ::

        with deadline(2.0):
            await ref.call(...)

    Once the time is up, calls raise `CallTimeout`. The block itself is not cancelled, so other awaits continue. An
    earlier outer deadline stays in force. With 0 seconds, no call starts. ``async with`` works too.

    Raises `ConfigError` for an invalid number, and `UsageError` if the same object is entered twice.
    """

    def __init__(self, seconds: Duration) -> None:
        if isinstance(seconds, timedelta):
            seconds = seconds.total_seconds()
        if isinstance(seconds, bool) or not isinstance(seconds, (int, float)) or not seconds >= 0:
            raise ConfigError(f"deadline({seconds!r}): it must be a number of seconds, not negative")
        self._seconds = seconds
        self._token: Token[Request | Bounded | None] | None = None
        self._bounded: Bounded | None = None

    @property
    def expires_at(self) -> float:
        """The loop time at which the block expires, or infinity outside the block."""
        return inf if self._bounded is None else self._bounded.at

    def __enter__(self) -> Self:
        if self._token is not None:
            raise UsageError("a deadline can be entered once; create a new one")
        at = asyncio.get_running_loop().time() + self._seconds
        outer = AMBIENT.get()
        if isinstance(outer, Bounded):
            at = min(at, outer.at)
        self._bounded = Bounded(at, current_turn())
        self._token = AMBIENT.set(self._bounded)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        assert self._token is not None
        assert self._bounded is not None
        self._bounded.at = inf  # a task that was started inside and outlives the block has no limit
        AMBIENT.reset(self._token)

    async def __aenter__(self) -> Self:
        return self.__enter__()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.__exit__(kind, error, trace)
