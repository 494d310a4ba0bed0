"""The rules for a crowded link, whose outbox holds more than the network takes immediately.

The lanes are written in order of priority, and each lane is first in, first out. Three rules keep all of them moving:

1. **No lane starves.** When some bytes have passed a waiting lane, as many bytes of that lane move to the *end* of the
   lane above; for pieces, an eighth as many. For example, after 64 KiB of replies, up to 64 KiB of requests move behind
   the queued replies. They pass nothing there, so a reply still arrives before a later cast or `Down`. Lanes that
   simply took turns would break that order, and could send DISCARD before the envelope of a large message.
2. **Replies do not keep requests out.** An outbox that is full of replies admits requests, and the
   urgent messages of the next rule, to a separate reserve.
3. **Small messages of quorums and leases go first.** Such a call passes replies, and calls whose callers still wait.
   It never passes a *barrier*, such as a cast. The call may be a write or the release of a lock, from which others
   conclude that the cast was sent. Only the renewal of a lease passes everything.

Where order and fairness conflict, order wins: a timeout is visible, and a wrong order is not. Senders are not paused
before the outbox is full either, because programs rely on a cast not suspending. Once casts have filled it,
`OutboxPacer` shrinks it for as long as that flood lasts. `BacklogDetector` detects a link on which messages keep
waiting, for any reason.
"""

from collections import deque
from math import inf

from clusterkit.core.wire.outgoing import Fate, Lane, OutboxLimits, Outgoing

CROWDED = 64 << 10  # bytes in the outbox above which the third rule applies
SMALL = 32 << 10  # bytes of an urgent message at most; snapshots and large values wait like other bulk
_PIECES_DIVISOR = 8  # pieces get an eighth of the bytes that pass them, so that small messages keep their priority
_FEW_DIVISOR = 256  # requests below this fraction of the limits are not the cause of a full outbox
_MAX_PASSED = 4_096  # messages that one urgent call passes, which limits the search for a barrier
_MAX_INSERTED = 256 << 10  # bytes of consecutive calls that one receiver may get from the middle of a lane
PACE = 0.5  # seconds of traffic that a flood may keep queued, and between two measurements
_SLOW_CHECKS = 6  # in a row, before a warning


def must_follow(call: Outgoing, earlier: Outgoing) -> bool:
    """Return whether an urgent call must stay behind an earlier message."""
    return earlier.is_barrier or earlier.receiver == call.receiver


class Crowding:
    """Applies the rules to the lanes of one session."""

    def __init__(self, lanes: tuple[list[Outgoing], ...], bounds: OutboxLimits) -> None:
        self._lanes = lanes
        self._bounds = bounds
        self._credit = [0] * len(lanes)  # the bytes that each lane may still move up
        self._reserve: deque[Outgoing] = deque()  # the unwritten requests that were admitted beyond the limits
        self._reserve_size = 0  # the bytes of `_reserve`
        self._inserted: dict[str | int | None, int] = {}  # the bytes of consecutive calls inserted for each receiver

    def promote(self, written: list[Outgoing]) -> None:
        """Move waiting messages up one lane, so that no lane starves (rule 1 in the module's docstring).

        The number of bytes that move depends on the bytes of the ``written`` messages that have passed the lane.
        """
        self._release_reserve()
        for lane in (Lane.STREAM, Lane.REQUEST, Lane.REPLY):
            queue, count = self._lanes[lane], 0
            if not queue:
                self._credit[lane] = 0
                continue
            higher = range(Lane.URGENT, lane)
            passed = sum(len(message.body) for message in written if message.lane in higher)
            self._credit[lane] += passed // _PIECES_DIVISOR if lane is Lane.STREAM else passed
            while count < len(queue) and len(queue[count].body) <= self._credit[lane]:
                self._credit[lane] -= len(queue[count].body)
                count += 1
            self._lanes[lane - 1].extend(queue[:count])
            del queue[:count]

    def admit(self, message: Outgoing, held: int, size: int) -> bool:
        """Return whether a full outbox, which has ``held`` messages of ``size`` bytes, still accepts ``message``."""
        self._release_reserve()
        bounds, length = self._bounds, len(message.body)
        # Replies may double the outbox, because their requests were already limited. Urgent calls share that room.
        if message.lane <= Lane.REPLY:
            held, size = held - len(self._reserve), size - self._reserve_size
            fits = held < 2 * bounds.messages and size + length <= 2 * bounds.size
            if fits or message.lane == Lane.REPLY:  # an urgent message may also use the reserve
                return fits
        has_room = len(self._reserve) < bounds.messages // 2 and self._reserve_size + length <= bounds.size // 2
        if not (has_room and self._is_full_of_replies()):
            return False
        self._reserve.append(message)
        self._reserve_size += length
        return True

    def _is_full_of_replies(self) -> bool:
        requests = self._lanes[Lane.REQUEST]
        if not self._lanes[Lane.REPLY] or len(requests) > self._bounds.messages // _FEW_DIVISOR:
            return False
        return sum(len(request.body) for request in requests) <= self._bounds.size // _FEW_DIVISOR

    def _release_reserve(self) -> None:
        while self._reserve and self._reserve[0].fate != Fate.QUEUED:
            self._reserve_size -= len(self._reserve.popleft().body)

    def keep_order(self, call: Outgoing) -> None:
        """Move the call at the end of the urgent lane directly behind the last message that it must follow."""
        inserted = self._inserted.pop(call.receiver, 0) + len(call.body)
        if (place := self._earliest_place(call)) is None:
            return
        self._lanes[Lane.URGENT].pop()
        call.lane = Lane.REQUEST
        queue, index = place
        if inserted > _MAX_INSERTED:  # or calls that follow each other could starve the rest of that lane
            queue.append(call)
        else:
            queue.insert(index, call)
            self._inserted[call.receiver] = inserted

    def _earliest_place(self, call: Outgoing) -> tuple[list[Outgoing], int] | None:
        passed = 0
        for queue in (self._lanes[Lane.REQUEST], self._lanes[Lane.REPLY]):
            for index in reversed(range(len(queue))):
                if passed == _MAX_PASSED or (must_follow(call, queue[index]) and queue[index].fate == Fate.QUEUED):
                    return queue, index + 1
                passed += 1
        return None


class OutboxPacer:
    """Sizes an outbox that casts keep full, so that it queues what the link carries in half a second."""

    check_at = -inf  # when `limit` is due again
    _measured = -inf, 0  # the time and ``written`` of the last call of `limit`

    def limit(self, now: float, written: int, queued: int, limit: int, longest: int) -> int:
        """Return the next ``limit`` in bytes. ``written`` bytes have been written so far, and ``queued`` bytes wait.

        It falls by at most half of what is written, so the senders keep moving. The ``longest`` message must always fit
        while another is under way.

        >>> pace = OutboxPacer()
        >>> [pace.limit(step / 2, step * 1_000_000, 15_000_000, 16_000_000, 1 << 20) for step in range(2)]
        [16000000, 15500000]
        """
        (then, before), self._measured = self._measured, (now, written)
        self.check_at = now + PACE
        carried = int(max(0, written - before) * PACE / (now - then))
        return max(2 * longest, limit + max(carried - queued, -carried // 2))


class BacklogDetector:
    """Detects a link on which messages keep waiting for over half a second. A link that is only busy does not count."""

    check_at = -inf  # when `check` is due again
    _cleared_at = 0  # the value of `written` at which the backlog of the last check is gone
    _slow_checks = 0  # consecutive checks at which the backlog of the one before was not gone

    def check(self, now: float, written: int, queued: int) -> bool:
        """Return whether the outbox has not been written fast enough for seconds.

        ``written`` is the number of bytes written so far, and ``queued`` is the number of bytes that wait.
        """
        self._slow_checks = self._slow_checks + 1 if written < self._cleared_at else 0
        self.check_at = now + PACE
        self._cleared_at = written + queued
        return self._slow_checks >= _SLOW_CHECKS
