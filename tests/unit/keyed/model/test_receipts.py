"""The rules of receipts, and a sample of their stored forms."""

from random import Random

import msgpack
import pytest

from clusterkit.services.keyed.model.receipts import (
    BEGUN,
    MAX_OUTCOME,
    NO_RECEIPTS,
    RAISED,
    RETURNED,
    SKEW,
    TOO_LARGE,
    Envelope,
    Receipt,
    Receipts,
)
from clusterkit.services.keyed.model.snapshot import DELETED, ActorSnapshot, Alarm, pack_snapshot, unpack_snapshot

NAMED, UNNAMED = Envelope(b"t1", 100.0, b"name", b"digest", 900.0), Envelope(b"t2", 50.0)


def named(number):
    return Envelope(b"token %d" % number, 100.0, b"name %d" % number, b"digest")


def test_a_receipt_is_filed_under_the_name_or_else_the_token():
    receipts = NO_RECEIPTS.added(NAMED, BEGUN).added(UNNAMED, RAISED, b"no", 70).added(NAMED, RETURNED, b"yes", 5)
    assert receipts.find(NAMED._replace(token=b"another")) == Receipt(RETURNED, b"yes", b"digest", 1000.0, 71)
    assert receipts.find(NAMED._replace(token=b"t2")) == Receipt(RAISED, b"no", b"", 50.0, 70)
    assert receipts.find(Envelope(b"another", 50.0)) is None
    assert receipts == receipts.measured()
    assert receipts.without([b"t2", b"unknown"]).size == 3
    assert receipts.without([]) is receipts
    assert NO_RECEIPTS.added(NAMED, BEGUN).without([b"name"]) is NO_RECEIPTS


def test_an_outcome_without_room_is_left_out():
    receipts = NO_RECEIPTS
    for number, size in enumerate([MAX_OUTCOME + 1, MAX_OUTCOME, MAX_OUTCOME, 1]):
        receipts = receipts.added(named(number), RETURNED, bytes(size))
    assert [receipt.state for receipt in receipts.by_id.values()] == [TOO_LARGE, RETURNED, RETURNED, TOO_LARGE]


@pytest.mark.parametrize("has_moved", [False, True])
def test_a_receipt_outlives_the_time_in_which_its_call_is_admitted(has_moved):
    receipts = NO_RECEIPTS.added(NAMED, RETURNED).added(UNNAMED, RETURNED)
    receipt = receipts.find(NAMED)
    if has_moved:
        receipts = receipts.after_move(receipts.by_id)
    assert [NAMED.is_late(1_000 + SKEW + more) for more in (0, 1)] == [False, True]
    last = receipts.current(1_000 + 2 * SKEW)
    assert last.find(NAMED) or last.to_look_up(NAMED) == [b"name"]
    assert (last.find(UNNAMED), last.to_look_up(UNNAMED)) == (None, [])
    assert [last.counts(receipt, 1_000 + 2 * SKEW + more) for more in (0, 1)] == [True, False]
    assert receipts.current(1_001 + 2 * SKEW) is NO_RECEIPTS
    assert receipts.current(0) is receipts
    assert [receipts.lifetime(now) for now in (0, 9_000)] == [1_000 + 2 * SKEW, 1]


def test_only_saved_and_finished_receipts_move_and_only_when_they_are_many():
    saved = NO_RECEIPTS.added(NAMED, BEGUN)
    for number in range(31):
        saved = saved.added(named(number), RETURNED)
    assert saved.to_move(saved) == {}
    newer = saved.added(named(31), RETURNED)
    assert newer.to_move(saved) == {}
    assert len(newer.to_move(newer)) == 32
    assert len(saved.added(UNNAMED, RETURNED, bytes(4_096)).to_move(saved)) == 31
    assert saved.after_move({}) is saved
    assert saved.to_look_up(NAMED) == []


def test_receipts_move_only_when_they_are_many_or_large_and_still_as_saved():
    saved = NO_RECEIPTS.added(UNNAMED, RETURNED)
    assert saved.to_move(saved) == {}
    large = saved.added(NAMED, RETURNED, bytes(4_096))
    assert large.to_move(saved) == saved.by_id
    assert large.without([UNNAMED.token]).to_move(saved) == {}
    for number in range(127):
        assert saved.to_move(saved) == {}
        saved = saved.added(Envelope(b"token %d" % number, 50.0), RETURNED)
    assert saved.to_move(saved) == saved.by_id


def test_a_moved_token_is_looked_up_until_it_expires():
    saved = NO_RECEIPTS.added(UNNAMED, RETURNED)
    moved = Receipts.unpack(saved.after_move(saved.by_id).pack())
    assert moved.to_look_up(UNNAMED) == [UNNAMED.token]
    assert moved.to_look_up(UNNAMED._replace(until=50.1)) == []
    assert moved._replace(earliest=0).current(50 + 2 * SKEW).to_look_up(UNNAMED) == [UNNAMED.token]
    assert moved.current(51 + 2 * SKEW) is NO_RECEIPTS


def test_moved_names_expire():
    saved = NO_RECEIPTS.added(NAMED, RETURNED)
    assert Receipts.unpack(saved.after_move(saved.by_id).pack()).current(1_001 + 2 * SKEW) is NO_RECEIPTS


def test_a_begun_receipt_stays_when_another_is_withdrawn():
    assert NO_RECEIPTS.added(NAMED, BEGUN).added(UNNAMED, BEGUN).without([UNNAMED.token]).find(NAMED).state == BEGUN


@pytest.mark.parametrize("seed", range(20))
def test_a_call_is_known_exactly_if_the_state_has_its_change(seed):
    chance, receipts, applied, moved, backups = Random(seed), NO_RECEIPTS, frozenset(), {}, []
    for _ in range(300):
        call, step = named(chance.randrange(60)), chance.random()
        found = [moved[key] for key in receipts.to_look_up(call) if key in moved and receipts.counts(moved[key], 0)]
        assert bool(receipts.find(call) or found) == (call.name in applied)
        if step < 0.05:
            backups.append((receipts.pack(), applied, dict(moved)))
        elif step < 0.1 and backups:
            packed, applied, archived = chance.choice(backups)
            receipts, moved = Receipts.unpack(packed).restored(), moved | archived
        elif step < 0.3:
            moved, receipts = moved | dict(receipts.by_id), receipts.after_move(receipts.by_id)
        elif call.name not in applied:
            receipts, applied = receipts.added(call, RETURNED, b"", chance.getrandbits(56)), applied | {call.name}


def test_fields_of_a_later_release_are_ignored():
    packed = msgpack.packb([{b"t2": [RETURNED, b"x", b"", 50.0, 4, b"", "new"]}, [[3, 4, "new"]], 0, 0, "new"])
    receipts = Receipts.unpack(packed).added(NAMED, RETURNED)
    assert (receipts.find(UNNAMED), receipts.spans) == (Receipt(RETURNED, b"x", b"", 50.0, 4), ((3, 5),))


@pytest.mark.stored
def test_a_snapshot_keeps_its_receipts_apart_from_its_alarms_and_beyond_its_deletion():
    receipts = NO_RECEIPTS.added(NAMED, RETURNED, b"\x0a", 7)
    snapshot = ActorSnapshot(3, b"\x81\xa1n\x01", {"n": 1}, {"ring": Alarm(2e9)}, receipts)
    assert unpack_snapshot(pack_snapshot(snapshot)) == snapshot
    assert unpack_snapshot(pack_snapshot(snapshot.remains())) == (3, b"\x80", {DELETED: 1}, {}, receipts)
    assert snapshot._replace(receipts=NO_RECEIPTS).remains() is None


def test_a_call_expires_before_a_receipt_of_its_job_can():
    first_start, keep = 1_000.0, 900.0
    receipts = NO_RECEIPTS.added(NAMED._replace(until=first_start - SKEW, keep=keep), RETURNED)  # from a slow clock
    repeat = NAMED._replace(until=5_000.0, expires=first_start + keep)
    assert not repeat.is_late(first_start + keep)
    assert repeat.is_late(first_start + keep + 0.1)
    assert receipts.current(first_start + keep + SKEW).find(repeat)  # under a fast clock


@pytest.mark.parametrize(
    ("stored", "sent", "is_same"),
    [
        ((b"", b""), (b"a", b""), True),
        ((b"a", b""), (b"a", b"b"), True),
        ((b"a", b""), (b"c", b"a"), True),
        ((b"c", b"a"), (b"a", b""), True),
        ((b"c", b"a"), (b"d", b"a"), True),
        ((b"a", b""), (b"b", b""), False),
        ((b"a", b"c"), (b"b", b"d"), False),
    ],
)
def test_either_digest_of_a_call_may_match_either_of_its_receipt(stored, sent, is_same):
    receipt = NO_RECEIPTS.added(NAMED._replace(digest=stored[0], brief=stored[1]), RETURNED).find(NAMED)
    assert receipt.is_for(NAMED._replace(digest=sent[0], brief=sent[1])) is is_same


@pytest.mark.stored
def test_a_stored_receipt_has_the_digest_without_defaults():
    packed = b"\x94\x81\xc4\x04name\x96\x01\xc4\x01x\xc4\x04full\xcb@Y\0\0\0\0\0\0\x07\xc4\x05brief\x91\x92\x07\x07\0\0"
    assert Receipts.unpack(packed).find(NAMED) == Receipt(RETURNED, b"x", b"full", 100.0, 7, b"brief")
