"""However frames are cut and joined on their way, the same frames arrive."""

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.errors import ProtocolError
from clusterkit.portal.frames import HEADER, Frames, frame

sent = st.lists(st.tuples(st.integers(0, 2**32 - 1), st.binary(max_size=40)), max_size=8)


def pieces(data: bytes, cuts: list[int]) -> list[bytes]:
    """Cut bytes at these places."""
    places = sorted({0, len(data), *(cut % (len(data) + 1) for cut in cuts)})
    return [data[begin:end] for begin, end in pairwise(places)]


@given(sent, st.lists(st.integers(0, 400)), st.integers(0, 4))
def test_any_pieces_give_the_same_frames(frames: list[tuple[int, bytes]], cuts: list[int], at_once: int) -> None:
    reader = Frames()
    arrived: list[tuple[int, bytes] | None] = []
    for piece in pieces(b"".join(frame(*each) for each in frames), cuts):
        reader.feed(piece)
        arrived += [reader.take() for _ in range(at_once)]  # the rest waits
    arrived += iter(reader.take, None)
    assert [each for each in arrived if each is not None] == frames
    assert len(reader) == 0


@given(st.binary(max_size=100), st.lists(st.integers(0, 100)))
def test_any_bytes_are_frames_or_an_error(data: bytes, cuts: list[int]) -> None:
    reader, taken = Frames(maximum=20), 0
    for piece in pieces(data, cuts):
        reader.feed(piece)
        try:
            while (found := reader.take()) is not None:
                assert len(found[1]) <= 20
                taken += HEADER.size + len(found[1])
        except ProtocolError:
            return
    assert taken + len(reader) == len(data)
