"""Logs casts and infos that were not delivered, without flooding the log.

The first loss of a kind is logged immediately. Further ones are counted, and their number is logged at growing
intervals and when the node closes. So the log accounts for every message. The library's own messages are left out,
because their senders repeat them or raise.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass

from clusterkit.base.backoff import Backoff
from clusterkit.base.text import one_line
from clusterkit.core.kernel.request import CALL, Request
from clusterkit.core.wire.messages import Code

logger = logging.getLogger("clusterkit.kernel")

_MAX_KINDS = 256  # a program may generate unlimited names
_FIRST_INTERVAL, _LAST_INTERVAL = 1.0, 60.0  # seconds
_GROWTH = 4
_OWN = "clusterkit."
UNCONFIRMED = "not confirmed, but may have been handled"  # in place of a code, if the handler may have run
_Kind = tuple[str, str, str]  # the node, the actor with its handler, and the code of the dead letter
_OTHERS: _Kind = ("any node", "other actors", "")


def is_internal(target: str) -> bool:
    """Return whether a target is one of the library's own actors, whose lost messages are not logged.

    The sender of such a message repeats it or raises, or else the receiver also polls.
    """
    return target.startswith(_OWN)


@dataclass(slots=True)
class _Tally:
    """The losses of one kind since its last line in the log."""

    timer: asyncio.TimerHandle
    intervals: Backoff
    interval: float  # the one that the timer is measuring
    count: int = 0
    reason: str = ""  # why the latest message was lost


class LossLog:
    """The recent losses that one node knows of, as sender or as receiver."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._is_closed = False
        self._tallies: dict[_Kind, _Tally] = {}

    def add(self, node: str, target: str, code: str, reason: str, count: int = 1) -> None:
        """Log ``count`` lost messages for ``target`` on ``node``, or only count them if such a loss was just logged."""
        if is_internal(target):
            return
        kind = (node, target, code)
        if kind not in self._tallies and len(self._tallies) >= _MAX_KINDS:
            kind, reason = _OTHERS, f"{target} on {node}: {reason}"
            if kind not in self._tallies:
                text = "messages of %d kinds were not delivered: no more kinds are logged for now, but they are counted"
                logger.warning(text, _MAX_KINDS)
                self._begin(kind)
        if (tally := self._tallies.get(kind)) is not None:
            tally.count += count
            tally.reason = reason
            return
        self._begin(kind)
        text = "%s for %s on %s %s %s: %s (DeadLetter and Refused events have the details)"
        amount, verb = ("1 message", "was") if count == 1 else (f"{count} messages", "were")
        fate = UNCONFIRMED if code == UNCONFIRMED else "not delivered"
        logger.warning(text, amount, one_line(target), node, verb, fate, one_line(reason))
        if self._is_closed:  # an actor that was killed last; no timer may outlive the node
            self.close()

    def add_backlog(self, node: str, actor: str, queued: Iterable[Request]) -> None:
        """Log the messages that a stopped actor has left in its mailbox.

        Calls are not logged, because their callers get an error.
        """
        for handler, count in Counter(request.handler for request in queued if request.kind != CALL).items():
            self.add(node, f"{actor}.{handler}", Code.SERVER_DOWN, f"{actor} stopped with a backlog", count)

    def close(self) -> None:
        """Log the remaining counts."""
        self._is_closed = True
        tallies, self._tallies = self._tallies, {}
        for kind, tally in tallies.items():
            tally.timer.cancel()
            _log_count(kind, tally)

    def _begin(self, kind: _Kind) -> None:
        intervals = Backoff(_FIRST_INTERVAL, _LAST_INTERVAL, factor=_GROWTH)
        first = intervals.next()
        self._tallies[kind] = _Tally(self._loop.call_later(first, self._end_interval, kind), intervals, first)

    def _end_interval(self, kind: _Kind) -> None:
        tally = self._tallies[kind]
        if not tally.count and tally.interval == _LAST_INTERVAL:
            del self._tallies[kind]
            return
        _log_count(kind, tally)
        tally.count, tally.interval = 0, tally.intervals.next()
        tally.timer = self._loop.call_later(tally.interval, self._end_interval, kind)


def _log_count(kind: _Kind, tally: _Tally) -> None:
    if tally.count:
        node, target, code = kind
        amount = "1 more message" if tally.count == 1 else f"{tally.count} more messages"
        text = f"%s for %s on %s {UNCONFIRMED}: %s" if code == UNCONFIRMED else "lost %s for %s on %s: %s"
        logger.warning(text, amount, one_line(target), node, one_line(tally.reason))
