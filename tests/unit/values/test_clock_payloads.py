"""The library's clocks travel without an annotation, and can be fields of a message."""

from dataclasses import dataclass

import pytest

from clusterkit import ConfigError, DottedVersionVectorSet, HybridClock, VectorClock, message
from clusterkit.core.values.payload import PayloadError, decode, encode


@message
@dataclass
class Versioned:
    versions: DottedVersionVectorSet[str]


@pytest.mark.parametrize(
    "clock",
    [VectorClock.from_dict({"a": 2}), HybridClock.from_dict({"last": 7, "max_skew": 1.0}), DottedVersionVectorSet()],
)
def test_a_clock_arrives_as_it_was_sent(clock):
    received = decode(encode(clock))
    assert (type(received), received.to_dict()) == (type(clock), clock.to_dict())


def test_a_message_may_have_a_generic_clock():
    assert decode(encode(Versioned(DottedVersionVectorSet()))).versions.to_dict() == DottedVersionVectorSet().to_dict()


def test_invalid_data_is_refused():
    with pytest.raises(ConfigError):
        HybridClock.from_dict({"last": 7})
    clock = HybridClock()
    clock._last = -1
    with pytest.raises(PayloadError):
        decode(encode(clock))
