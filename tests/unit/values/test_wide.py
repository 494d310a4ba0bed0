"""Payloads that hold a container of more than `MAX_WIDTH` elements."""

import msgpack
import pytest

from clusterkit.core.values import payload_checks, wide
from clusterkit.core.values.codecs.base import Tagged
from clusterkit.core.values.payload import PayloadError, decode, encode, encode_wide
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.wide import MAX_WIDTH, Wide
from clusterkit.core.wire.pieces import Assembly, LargeMessage
from clusterkit.errors import UnsupportedPayload

ROW = [0] * (MAX_WIDTH + 1)


@pytest.mark.parametrize("value", [7, [1, "two"], {"rows": [[1]]}])
def test_a_narrow_value_is_an_ordinary_payload(value):
    packed = encode_wide(value, "args")
    assert (type(packed), packed) == (bytes, encode(value))


def test_a_wide_value_is_decoded_only_as_a_wide_payload():
    packed = encode_wide([ROW], "args")
    assert decode(packed) == [ROW]
    assert "65536" in str(packed.refusal)
    with pytest.raises(PayloadError):
        decode(bytes(packed))


def test_a_wide_value_arrives_in_pieces_however_short_it_is():
    sent = LargeMessage((3, "log", encode([ROW], limit=1 << 20)))
    assembly = Assembly(sent.sizes(), is_wide=True)
    assert all(assembly.add(b"".join(piece)) for piece in sent.pieces(9_999))
    assert decode(assembly.fill(sent.fields)[-1]) == [ROW]
    assert isinstance(sent.refusal, UnsupportedPayload)


def test_sender_and_receiver_have_the_same_limit_for_all_elements_together(monkeypatch):
    value, elements = [Tagged("Table", {"row": ROW})], 2 + len(ROW)
    for module in (payload_checks, wide):
        monkeypatch.setattr(module, "MAX_ITEMS", elements)
    packed = encode_wide(value, "reply")
    assert decode(packed, "reply", UNTYPED.result) == [{"row": ROW}]
    for module in (payload_checks, wide):
        monkeypatch.setattr(module, "MAX_ITEMS", elements - 1)
    with pytest.raises(UnsupportedPayload, match="more than 65,538 elements in all"):
        encode_wide(value, "reply")
    with pytest.raises(PayloadError, match="more than 65,538 elements in all"):
        decode(packed, "reply", UNTYPED.result)


def test_a_payload_that_is_cut_off_is_refused():
    with pytest.raises(PayloadError, match="OutOfData"):
        decode(Wide(msgpack.packb(ROW)[:-1]))


def test_a_short_payload_beside_a_wide_one_is_read_too():
    assert decode(Wide(encode({"note": "short"}))) == {"note": "short"}
