"""Batches as bytes: other releases read them as the arguments of a call."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.core.values.payload import decode, encode
from clusterkit.services.topics.batch import pack_batch, pack_message, unpack_batch
from clusterkit.services.topics.outbox import OutgoingMessage, TopicBatch

NUMBERS = st.integers(0, 2**63)
CHANGES = st.lists(st.tuples(st.text(max_size=5), NUMBERS, st.none() | st.text(max_size=5), st.booleans()))
LOST = st.dictionaries(st.text(max_size=5), NUMBERS)
MESSAGES = st.lists(st.tuples(st.text(max_size=5), NUMBERS, NUMBERS, st.binary(max_size=9)), max_size=40)


@given(CHANGES, LOST, MESSAGES, st.booleans())
def test_a_batch_is_one_flat_array(
    changes: list[tuple[str, int, str | None, bool]],
    lost: dict[str, int],
    messages: list[tuple[str, int, int, bytes]],
    complete: bool,
) -> None:
    packed = [OutgoingMessage(each[0], pack_message(*each)) for each in messages]
    data = pack_batch(7, TopicBatch(9, changes, 0, complete, lost, packed))
    flat = [part for group in (changes, lost.items(), messages) for each in group for part in each]
    assert decode(data) == [7, 9, complete, len(changes), len(lost), *flat]
    fields = [part for each in messages for part in each]
    assert unpack_batch(data) == (7, 9, complete, changes, list(lost.items()), fields)


@pytest.mark.parametrize(
    "parts", [[], [1, 2], [1, 2, True, -1, 0], [1, 2, True, 1, 0, "x"], [1, 2, True, 0, 0, "x"], "x"]
)
def test_an_invalid_batch_is_an_error(parts: object) -> None:
    with pytest.raises(ValueError, match="batch of topic messages"):
        unpack_batch(encode(parts))


def test_the_wait_of_a_late_message_travels_as_a_change_and_leaves_its_fields_alone() -> None:
    messages = [OutgoingMessage("t", pack_message("t", number, 9, b"")) for number in (1, 2)]
    messages[1].wait = "", -2, 600.0, False
    batch = TopicBatch(1, [("t", 1, None, True)], 1, True, {}, messages)
    *_, changes, _, fields = unpack_batch(pack_batch(7, batch))
    assert changes == [("t", 1, None, True), ("", -2, 600.0, False)]
    assert fields == ["t", 1, 9, b"", "t", 2, 9, b""]
