"""The windows of a sender to one remote mailbox: how much it may send before it asks again. This module is pure.

=======  ======================================================================
state    after a full window
=======  ======================================================================
UNKNOWN  ask whether the mailbox blocks, and enter ASKED
ASKED    hold the senders
FREE     ask again whether it blocks, because another actor may take the name
BLOCKS   ask for room, and hold the senders while two windows are in flight
=======  ======================================================================

In every state, the answer "it blocks" leads to BLOCKS. The first "it does not" leads to UNKNOWN, and later ones to
FREE. A lost request leads to UNKNOWN, and an overdue answer to FREE.
"""

from enum import Enum
from math import inf

from clusterkit.core.kernel.admission import Load

WINDOW = 128 << 10  # maximum bytes between two requests to a mailbox that blocks
LEAST_WINDOW = 2 << 10  # the window for a slow actor
_FIRST = 16 << 10  # bytes before the first request
_UNSURE = 64 << 10  # bytes that may be sent while waiting for its reply
_AGAIN = 7 * WINDOW  # bytes before a second request if the mailbox does not block; the sender then learns of refusals
_SELDOM = 32 * WINDOW  # bytes between later requests
_MAX_OPEN = 2
_BACKLOG = 0.1  # seconds that a window may wait for room, not counting the round trip
_REPLY_TIMEOUT = 5.0  # seconds that senders wait to hear whether a mailbox blocks


class MailboxKind(Enum):
    """The kind of mailbox, as far as the sender knows it."""

    UNKNOWN = "unknown"
    ASKED = "asked"
    FREE = "free"
    BLOCKS = "blocks"


class Windows:
    """The account of one sending node with one mailbox.

    The sender adds the cost of each message to ``cost``, and calls `filled` when ``cost`` reaches ``window``.
    """

    __slots__ = (
        "_has_said_no", "_open", "_pace", "_trip", "beyond", "confirmed", "cost", "is_held", "state", "unsure_until",
        "window",
    )  # fmt: skip

    def __init__(self) -> None:
        self.state = MailboxKind.UNKNOWN
        self.cost = 0  # bytes since the last request
        self.window = _FIRST  # bytes before the next one
        self.is_held = False  # senders have to wait
        self.unsure_until = inf  # when the answer is overdue
        self.beyond = Load()  # all casts so far that were queued outside of a window or a step
        self.confirmed = Load()  # those of them after which the mailbox has had room
        self._open = 0  # windows in flight
        self._pace = _FIRST  # the window, if its mailbox blocks
        self._trip = inf  # seconds of the fastest round trip
        self._has_said_no = False  # the peer has replied before that the mailbox does not block

    @property
    def room(self) -> int:
        """The bytes that may still be sent to a blocking mailbox before the senders must wait."""
        return (_MAX_OPEN - self._open) * self.window - self.cost

    def filled(self, now: float) -> bool:
        """End a full window, and return whether to ask the mailbox if it blocks or has room."""
        self.cost = 0
        if self.state is MailboxKind.ASKED:
            self.is_held = True
            return False
        if self.state is MailboxKind.UNKNOWN:
            self.state = MailboxKind.ASKED
            self.window = _UNSURE
            self.unsure_until = now + _REPLY_TIMEOUT
        elif self.state is MailboxKind.BLOCKS:
            self._open += 1
            self.is_held = self._open >= _MAX_OPEN
        return True

    def reconnected(self) -> bool:
        """Return whether to send a request for room after the casts that were queued while the link was not open."""
        if not self.is_held or self.beyond == self.confirmed:
            return False
        self._open += 1
        return True

    def got_room(self, beyond: Load) -> None:
        """Close a window because room was granted. ``beyond`` is what ``self.beyond`` was when room was asked for."""
        self._open -= 1
        self.confirmed = beyond

    def answered(self, blocks: bool | None, took: float) -> None:
        """Record whether the mailbox blocks, from an answer that took ``took`` seconds.

        ``blocks`` is None if the request was lost.
        """
        self._keep_pace(took)
        if blocks is None:
            self._enter(MailboxKind.UNKNOWN, _FIRST)
        elif blocks:
            self._enter(MailboxKind.BLOCKS, self._pace)
        elif self._has_said_no:
            self._enter(MailboxKind.FREE, _SELDOM)
        else:
            self._has_said_no = True
            self._enter(MailboxKind.UNKNOWN, _AGAIN)

    def overdue(self) -> None:
        """Assume that the mailbox does not block, until it says otherwise."""
        self._enter(MailboxKind.FREE, _SELDOM)

    def _enter(self, state: MailboxKind, window: int) -> None:
        self.state, self.window, self.unsure_until = state, window, inf
        self.is_held = state is MailboxKind.BLOCKS and self._open >= _MAX_OPEN

    def _keep_pace(self, took: float) -> None:
        """Halve the window if an answer has waited long for room, and double it if the answer came quickly."""
        self._trip = min(self._trip, took)
        waited = took - self._trip
        if waited > _BACKLOG:
            self._pace = max(LEAST_WINDOW, self._pace // 2)
        elif waited < _BACKLOG / 4:
            self._pace = min(WINDOW, self._pace * 2)
