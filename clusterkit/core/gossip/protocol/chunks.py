"""Splits large ring messages into pieces, because the state of thousands of members does not fit into an outbox.

A message of more than 32 KiB is split. Four pieces are sent first, and each acknowledgement releases the next piece.
Only one large message is in transit to a peer at a time. When four more are waiting, further messages are dropped, and
anti-entropy repairs the loss. Pieces arrive in order. If the link is lost, both sides start again.

A state is merged only when it is complete: a part has no clock of its own, so names missing from it
would count as removed.
"""

from collections import deque
from dataclasses import dataclass

_SIZE = 32 << 10
_AHEAD = 4
_MAX_PIECES = 128  # pieces of one message: 4 MiB, the state of 40,000 names
_WAITING = 4  # messages that may wait for the one being sent


@dataclass(frozen=True, slots=True)
class Piece:
    """A part of a packed message; ``index`` counts from 0."""

    index: int
    count: int
    body: bytes


@dataclass(frozen=True, slots=True)
class GotPiece:
    """Acknowledges a piece."""

    index: int


class LargeMessages:
    """The large messages to and from one peer.

    >>> pieces, whole = LargeMessages(), bytes(150_000)
    >>> first = pieces.split(whole)
    >>> len(first), first[0].count
    (4, 5)
    >>> other = LargeMessages()
    >>> [other.receive(piece) for piece in first]
    [None, None, None, None]
    >>> [other.receive(piece) == whole for piece in pieces.acknowledged(GotPiece(0))]
    [True]
    """

    def __init__(self) -> None:
        self._sending: deque[list[Piece]] = deque()  # the first message is in transit, and the others wait
        self._came: list[bytes] = []  # the pieces of the incoming message so far
        self._count = 0  # how many pieces that message has; 0 if there is none

    @staticmethod
    def fits(packed: bytes) -> bool:
        """Return whether a message is small enough to be sent whole."""
        return len(packed) <= _SIZE

    def split(self, packed: bytes) -> list[Piece]:
        """Split a message, and return the pieces to send now.

        There are none while another message is being sent. There are none either if the message is dropped, because it
        is too large or too many others are waiting.
        """
        bodies = [packed[at : at + _SIZE] for at in range(0, len(packed), _SIZE)]
        if len(bodies) > _MAX_PIECES or len(self._sending) > _WAITING:
            return []
        self._sending.append([Piece(index, len(bodies), body) for index, body in enumerate(bodies)])
        return self._sending[0][:_AHEAD] if len(self._sending) == 1 else []

    def acknowledged(self, got: GotPiece) -> list[Piece]:
        """Return the pieces to send after an acknowledgement."""
        if not self._sending:
            return []
        pieces = self._sending[0]
        if got.index < len(pieces) - 1:
            return pieces[got.index + _AHEAD :][:1]  # the next unsent piece, if there is one

        # That was the last piece, so the next message begins.
        self._sending.popleft()
        return self._sending[0][:_AHEAD] if self._sending else []

    def receive(self, piece: Piece) -> bytes | None:
        """Add ``piece`` to the incoming message. Return the whole message if it is now complete, and otherwise None.

        A piece that arrives out of order is dropped.
        """
        if piece.index == 0:
            self._came, self._count = [], piece.count
        follows = piece.index == len(self._came) and piece.count == self._count
        if not follows or not 1 <= piece.count <= _MAX_PIECES or len(piece.body) > _SIZE:
            self._came, self._count = [], 0
            return None
        self._came.append(piece.body)
        if len(self._came) < self._count:
            return None
        whole = b"".join(self._came)
        self._came, self._count = [], 0
        return whole
