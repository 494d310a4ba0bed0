"""The record of a lock: who holds it, who waits, and what is refused."""

import random
from dataclasses import replace

import pytest

from clusterkit.errors import ConfigError, LockQueueFull, StateError
from clusterkit.services.locks.record import MAX_ENTRIES, SHARED, LockRecord, LockRequest
from clusterkit.services.locks.registers import LOCKS, prefix_of, ring_in


def record(*sessions: str, size: int = 1) -> LockRecord:
    """Return a record with one request per session, in order, all made at time 1."""
    found = LockRecord()
    for token, session in enumerate(sessions, 1):
        found = found.join(LockRequest(token, session, 1, 1.0), size)
    return found


def nodes(entries: tuple[LockRequest, ...]) -> list[str]:
    return [entry.node for entry in entries]


def test_earliest_requests_hold_the_lock_and_the_rest_wait() -> None:
    assert (nodes(record("a/1", "b/1", "c/1").holders), nodes(record("a/1", "b/1", "c/1").queue)) == (["a"], ["b", "c"])
    both = record("a/1", "b/1", "c/1", size=2)
    assert (nodes(both.holders), nodes(both.queue)) == (["a", "b"], ["c"])


def test_leave_passes_the_lock_to_the_next_request_and_sets_its_time() -> None:
    after = record("a/1", "b/1", "c/1").leave("a/1", 1, 5.0)
    assert after.entries == (LockRequest(2, "b/1", 1, 5.0), LockRequest(3, "c/1", 1, 1.0))


def test_remaining_holder_keeps_its_acquisition_time() -> None:
    after = record("a/1", "b/1", "c/1", size=2).leave("a/1", 1, 5.0)
    assert [entry.since for entry in after.entries] == [1.0, 5.0]


def test_leaving_twice_changes_nothing() -> None:
    once = record("a/1", "b/1").leave("a/1", 1, 5.0)
    assert once.leave("a/1", 1, 6.0) == once


def test_all_requests_of_ended_sessions_are_dropped() -> None:
    assert nodes(record("a/1", "b/1", "a/1", "c/1").drop({"a/1", "c/1"}, 5.0).entries) == ["b"]


def test_a_request_is_found_by_session_and_number() -> None:
    found = record("a/1", "b/1")
    assert [found.place("b/1", 1), found.place("b/1", 2), found.place("b/2", 1)] == [1, None, None]


def test_record_survives_packing_and_unpacking() -> None:
    for each in (record("a/1", "b/1"), record("a/1", size=3), LockRecord(done=7.0)):
        assert LockRecord.unpack(each.pack()) == each


def test_free_lock_packs_to_none() -> None:
    assert record("a/1").leave("a/1", 1, 2.0).pack() is None
    assert LockRecord.unpack(None) == LockRecord()


@pytest.mark.parametrize("value", [b"\x94\x02\x01\x90\xc0", b"\x01", b"", b"\xc1"])
def test_other_formats_are_refused(value: bytes) -> None:
    with pytest.raises(StateError, match="upgrade clusterkit"):
        LockRecord.unpack(value)


@pytest.mark.stored
def test_stored_format_1_is_read_and_written_unchanged() -> None:
    stored = b"\x94\x01\x01\x91\x94\x07\xa4a/5f\x02\xcb?\xf0\x00\x00\x00\x00\x00\x00\xc0"
    assert LockRecord.unpack(stored) == LockRecord(1, (LockRequest(7, "a/5f", 2, 1.0),))
    assert LockRecord.unpack(stored).pack() == stored


def test_size_can_change_only_while_the_lock_is_unused() -> None:
    with pytest.raises(ConfigError, match="in use with 2 holders at a time, not 3"):
        record("a/1", size=2).join(LockRequest(9, "b/1", 1, 0.0), 3)
    assert record("a/1", size=2).leave("a/1", 1, 0.0).join(LockRequest(9, "b/1", 1, 0.0), 3).size == 3


def test_the_queue_has_a_limit() -> None:
    full = LockRecord(1, tuple(LockRequest(number, "a/1", number, 0.0) for number in range(MAX_ENTRIES)))
    with pytest.raises(LockQueueFull, match="1,000 requests"):
        full.join(LockRequest(9, "b/1", 1, 0.0), 1)


def test_a_job_that_is_done_is_remembered() -> None:
    done = record("a/1", "b/1").finish(8.0)
    assert (done.entries, done.done) == ((), 8.0)


def test_describe_lists_holders_and_queue() -> None:
    assert record("a/1", "b/1").describe("invoice") == {
        "name": "invoice",
        "size": 1,
        "holders": [{"node": "a", "since": 1.0, "token": 1}],
        "queue": [{"node": "b", "since": 1.0, "token": 2}],
        "done": None,
    }


@pytest.mark.stored
def test_an_offset_raises_tokens_and_outlives_all_requests() -> None:
    raised = LockRecord().with_tokens_above(100, version=3)
    assert raised.next_token(3) == 101
    assert raised.with_tokens_above(50, version=4) == raised
    assert LockRecord().with_tokens_above(3, version=3).pack() is None
    used = raised.join(LockRequest(101, "a/1", 1, 0.0), 1).leave("a/1", 1, 2.0)
    assert used.pack() == b"\x95\x02\x01\x90\xc0a"  # format 2
    assert LockRecord.unpack(b"\x95\x02\x01\x90\xc0a") == raised


def test_a_description_marks_only_the_requests_of_an_election() -> None:
    found = record("a", "b")
    found = replace(found, entries=(found.entries[0]._replace(number=-1), found.entries[1]))
    described = found.describe("leader")
    assert described["holders"][0]["elected"] is True
    assert "elected" not in described["queue"][0]


@pytest.mark.stored
def test_a_stored_record_with_readers_has_format_1_and_size_1() -> None:
    stored = bytes.fromhex(
        "94 01 01 93"
        "94 07 a4612f3566 cf4000000000000002 cb3ff0000000000000"
        "94 08 a4622f3037 cf4000000000000001 cb3ff0000000000000"
        "94 09 a4632f3131 01 cb3ff0000000000000 c0"
    )
    found = LockRecord.unpack(stored)
    assert (nodes(found.holders), nodes(found.queue)) == (["a", "b"], ["c"])
    assert found.entries[0] == LockRequest(7, "a/5f", SHARED + 2, 1.0)
    assert found.pack() == stored


@pytest.mark.parametrize("seed", range(5))
def test_a_request_holds_the_lock_unless_an_earlier_one_conflicts_with_it(seed: int) -> None:
    chance, found, readers, held = random.Random(seed), LockRecord(), {}, set()
    for token in range(1, 300):
        if readers and chance.random() < 0.5:
            del readers[(leaver := chance.choice(found.entries)).token]
            found = found.leave(leaver.session, leaver.number, token)
        else:
            shared = readers[token] = chance.random() < 0.7
            is_admitted = found.admits(1, shared=shared)
            found = found.join(LockRequest(token, "a/1", token + SHARED * shared, token), 1)
            assert is_admitted == (not found.queue)
        expected = [one for one in readers if all(readers[one] and readers[other] for other in readers if other < one)]
        assert [entry.token for entry in found.holders] == expected
        assert found.holders + found.queue == found.entries
        assert all(entry.since == token for entry in found.holders if entry.token not in held)
        held = set(expected)


def test_the_description_marks_only_readers_as_shared() -> None:
    lock = LockRecord().join(LockRequest(1, "a/1", SHARED + 1, 1.0), 1).join(LockRequest(2, "b/1", 1, 2.0), 1)
    described = lock.describe("report")
    assert described["holders"] == [{"node": "a", "since": 1.0, "token": 1, "shared": True}]
    assert described["queue"] == [{"node": "b", "since": 2.0, "token": 2}]


def test_a_record_takes_up_a_remembered_token_and_keeps_the_time_at_which_its_job_was_done() -> None:
    remembered = LockRecord().remembering(5.0, 40, 3)
    assert (remembered.done, remembered.next_token(3)) == (5.0, 41)
    assert remembered.remembering(9.0, 10, 3) == remembered


def test_a_lock_is_held_or_done_or_free() -> None:
    records = record("a/1"), replace(record("a/1"), done=5.0), LockRecord(done=0.0), LockRecord()
    assert [each.state for each in records] == ["held", "held", "done", "free"]


def test_the_key_of_a_lock_names_its_ring() -> None:
    key = f"{prefix_of('shop')}reports/daily"
    assert (key, ring_in(key)) == (f"{LOCKS}shop/reports/daily", "shop")
