"""The named requests and replies of a cache travel as plain lists."""

import pytest

from clusterkit.core.values.payload import decode, encode
from clusterkit.services.cache.replies import ABSENT, FAILED, HIT, LOADING, KeyRequest, Reply, read_reply


def test_a_request_is_sent_as_its_fields():
    assert encode(tuple(KeyRequest("a", 3, [1], 7))) == encode(["a", 3, [1], 7])


@pytest.mark.parametrize(
    ("reply", "sent"),
    [
        (Reply(HIT, kind=1, body=b"x", left=2.5, is_hot=True), [0, 1, b"x", 2.5, True]),
        (Reply(LOADING, kind=7), [2, 7, b"", None, False]),
        (Reply(FAILED, body="why"), [3, 0, "why", None, False]),
        (Reply(ABSENT), [4, 0, b"", None, False]),
    ],
)
def test_a_reply_always_has_five_fields(reply, sent):
    assert encode(reply.fields()) == encode(sent)
    assert read_reply(decode(encode(sent))) == reply


@pytest.mark.parametrize("sent", [None, 7, [4], [4, 0, b"", None, False, 0], [9, 0, b"", None, False], [0] * 5])
def test_an_invalid_reply_is_refused(sent):
    with pytest.raises(ValueError, match="of a cache"):
        read_reply(sent).outcome(float)
