"""The shares, reserves and limits of a crowded link. The property tests check order and progress in general."""

from collections import Counter

import pytest

from clusterkit.core.wire.crowding import BacklogDetector, OutboxPacer, must_follow
from clusterkit.core.wire.messages import Op, pack
from clusterkit.core.wire.outgoing import Cast, Lane, Notice, Outgoing, Signal
from tests.unit.wire.crowded_outbox import CrowdedOutbox, Message


def fill(outbox, kind, size):
    return len(list(iter(lambda: outbox.put(kind, size), None)))


@pytest.mark.parametrize(
    ("busy", "waiting", "share"), [("reply", "call", 1 / 2), ("vote", "reply", 1 / 2), ("call", "piece", 1 / 9)]
)
def test_the_share_of_a_waiting_lane(busy, waiting, share):
    outbox, written = CrowdedOutbox(), Counter()
    for kind in (busy, waiting) * 20:
        outbox.put(kind, 20_000)
    for _ in range(500):
        for message in outbox.write():
            written[outbox.put(message.kind, 20_000).kind] += 1
    assert written[waiting] / written.total() == pytest.approx(share, abs=0.02)


def test_requests_have_a_reserve_that_takes_no_room_from_replies():
    outbox = CrowdedOutbox(size=1_000_000)
    for _ in range(10):
        assert all(outbox.put("reply", 100_000) for _ in range(15))
        assert fill(outbox, "call", 200_000) == 1
        assert fill(outbox, "reply", 100_000) == 5
        assert not outbox.put("vote")
        outbox.write_all()


def test_replies_beyond_the_limits_do_not_keep_an_urgent_call_out_or_waiting():
    outbox = CrowdedOutbox(size=1_000_000)
    assert fill(outbox, "reply", 100_000) == 20
    assert fill(outbox, "vote", 10_000) == 50
    assert outbox.write()[0].kind == "vote"


@pytest.mark.parametrize("limits", [{"size": 100_000}, {"messages": 100}])
def test_an_outbox_that_is_full_of_requests_has_no_reserve(limits):
    outbox = CrowdedOutbox(**limits)
    outbox.put("reply", 1_000)
    assert fill(outbox, "cast", 1_000) == 99
    assert outbox.session.backlog() == 100_000


def test_an_urgent_call_goes_directly_behind_the_last_message_that_it_must_follow():
    outbox = CrowdedOutbox()
    for kind in ("reply", "call", "cast", "call", "large write", "call", "write", "vote", "vote reply"):
        outbox.put(kind)
    order = ["vote reply", "reply", "call", "cast", "vote", "call", "large write", "write", "call"]
    assert [message.kind for message in outbox.write_all()] == order


def test_urgent_calls_behind_a_cast_do_not_keep_later_messages_waiting():
    outbox = CrowdedOutbox()
    _, call, *_ = [outbox.put(kind, 30_000) for kind in ("cast", "call", *["write"] * 50)]
    assert outbox.write_all().index(call) == 9


def test_the_search_for_a_barrier_is_limited():
    outbox = CrowdedOutbox()
    *_, vote = [outbox.put(kind) for kind in (*["call"] * 5_000, "vote")]
    assert outbox.write_all().index(vote) == 5_000 - 4_096


def test_an_urgent_call_is_an_ordinary_request_in_the_next_session():
    outbox = CrowdedOutbox()
    vote = outbox.put("vote")
    assert outbox.session.end() == ([], [vote])
    assert vote.lane == Lane.REQUEST


def test_only_the_messages_of_programs_are_barriers():
    def cast_to(name):
        cast = Cast()
        cast.body = pack((int(Op.CAST), name, "add", b""))
        return cast

    barriers = [cast_to("log"), cast_to(7), Signal(b"", Lane.REQUEST), Outgoing(b"", Lane.REQUEST)]
    others = [cast_to("clusterkit.locks"), Notice(b"", Lane.REQUEST), Outgoing(b"", Lane.REPLY)]
    assert [message for message in barriers + others if must_follow(Message("vote", 0, 4), message)] == barriers


@pytest.mark.parametrize(("rate", "expected"), [(100_000, 2 << 20), (8_000_000, 5_000_000), (40_000_000, 16 << 20)])
def test_a_flooded_outbox_settles_at_half_a_second_beside_the_bytes_under_way(rate, expected):
    pace, limit = OutboxPacer(), 16 << 20
    for step in range(1_000):
        limit = min(16 << 20, pace.limit(step / 2, step * rate // 2, limit - 1_000_000, limit, 1 << 20))
    assert limit == expected


@pytest.mark.parametrize(("queued", "first"), [([1_001], [3]), ([1_000], []), ([2_000] * 5 + [0], [])])
def test_a_backlog_counts_only_if_it_outlasts_every_check(queued, first):
    backlog = BacklogDetector()
    checks = [(step / 2, step * 1_000, queued[step % len(queued)]) for step in range(200)]
    assert [check[0] for check in checks if backlog.check(*check)][:1] == first
