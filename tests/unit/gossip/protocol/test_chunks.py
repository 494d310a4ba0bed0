"""Large messages are sent in ordered pieces, a few at a time, with limits on both sender and receiver."""

import pytest

from clusterkit.core.gossip.protocol.chunks import GotPiece, LargeMessages, Piece

SIZE = 32 << 10


def message(pieces: int, filler: int = 7) -> bytes:
    """Return a message that splits into this number of pieces."""
    return bytes([filler]) * (SIZE * pieces - 1)


def carried(sender: LargeMessages, receiver: LargeMessages, first: list[Piece]) -> list[bytes]:
    """Deliver every piece and return the reassembled messages. At most four pieces are in flight."""
    on_the_way, whole = list(first), []
    while on_the_way:
        assert len(on_the_way) <= 4
        piece = on_the_way.pop(0)
        if (message := receiver.receive(piece)) is not None:
            whole.append(message)
        on_the_way += sender.acknowledged(GotPiece(piece.index))
    return whole


def test_small_messages_go_as_they_are() -> None:
    assert LargeMessages.fits(bytes(SIZE))
    assert not LargeMessages.fits(bytes(SIZE + 1))


@pytest.mark.parametrize("count", [2, 3, 4, 5, 9])
def test_large_message_is_reassembled_from_its_pieces(count: int) -> None:
    sender, receiver = LargeMessages(), LargeMessages()
    assert carried(sender, receiver, sender.split(message(count))) == [message(count)]
    assert carried(sender, receiver, sender.split(message(2))) == [message(2)]


def test_four_messages_queue_behind_the_current_message_and_the_rest_are_dropped() -> None:
    sender, receiver = LargeMessages(), LargeMessages()
    first = sender.split(message(6, 0))
    for filler in range(1, 9):
        assert sender.split(message(2, filler)) == []
    assert carried(sender, receiver, first) == [message(6, 0), *(message(2, filler) for filler in range(1, 5))]


def test_oversized_message_is_not_sent() -> None:
    assert LargeMessages().split(message(129)) == []


def test_unexpected_acknowledgement_sends_no_piece() -> None:
    assert LargeMessages().acknowledged(GotPiece(0)) == []


@pytest.mark.parametrize(
    "pieces",
    [
        [Piece(1, 2, b"b")],
        [Piece(0, 2, b"a"), Piece(2, 2, b"c")],
        [Piece(0, 2, b"a"), Piece(1, 3, b"b")],
        [Piece(0, 0, b"a")],
        [Piece(0, 129, b"a")],
        [Piece(0, 1, bytes(SIZE + 1))],
    ],
)
def test_out_of_order_or_oversized_pieces_are_dropped(pieces: list[Piece]) -> None:
    receiver = LargeMessages()
    assert [receiver.receive(piece) for piece in pieces] == [None] * len(pieces)
    assert receiver.receive(Piece(1, 2, b"b")) is None
    assert receiver.receive(Piece(0, 2, b"a")) is None
    assert receiver.receive(Piece(1, 2, b"b")) == b"ab"


def test_new_first_piece_replaces_an_unfinished_message() -> None:
    receiver = LargeMessages()
    receiver.receive(Piece(0, 3, b"x"))
    receiver.receive(Piece(0, 2, b"a"))
    assert receiver.receive(Piece(1, 2, b"b")) == b"ab"
