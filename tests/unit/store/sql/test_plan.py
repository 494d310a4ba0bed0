"""What a batch decides, and on which rows its commit depends."""

from math import inf

import pytest

from clusterkit.services.store.protocol.operations import CONFLICT, OK, STALE, KeyOperation
from clusterkit.services.store.sql.plan import (
    ANY_VERSION,
    CHANGE_REGISTER,
    EXPIRE,
    LOWEST,
    READ_REGISTER,
    REGISTER,
    Plan,
    Row,
    RowChange,
    Snapshot,
    keys_to_read,
    register_state,
)

NOW = 100.0
LOCK = REGISTER + "lock"
ROWS = {"live": Row(b"1", b"\x01", None), "soon": Row(b"2", b"\x02", 105.0), "past": Row(b"3", b"\x03", NOW)}


def op(kind, key, packed=None, request=b"r", **more):
    return KeyOperation(kind, 0, key, packed, request=request, **more)


def plan(*operations, rows=ROWS, applied=()):
    return Plan(operations, Snapshot(rows, applied, NOW))


def codes(made):
    return [outcome[0] for outcome in made.outcomes]


def test_only_a_plain_put_needs_no_read():
    assert keys_to_read([op("put", "a")]) == set()
    operations = op("put", "a", ttl=1), op("put", "b", version=""), op("put", "c", fence=("mark", 1)), op("delete", "d")
    assert keys_to_read(operations) == {"a", "b", "mark", "d"}
    assert keys_to_read([op(READ_REGISTER, LOCK)]) == {LOCK, LOWEST}


def test_expired_row_reads_as_missing():
    assert plan(op("get", "live"), op("get", "soon"), op("get", "past"), op("get", "none")).outcomes == [
        (OK, b"1", "01", None, None),
        (OK, b"2", "02", 5.0, None),
        *[(OK, None, "", None, None)] * 2,
    ]
    made = plan(op("put", "past", b"x", version="", ttl=-1))
    assert (made.changes, made.guards, made.valid_until) == ([RowChange(b"past", b"x", b"r")], {b"past": b"\x03"}, inf)


def test_change_is_guarded_by_the_row_versions_that_it_read():
    made = plan(op("put", "soon", b"x", version="02", ttl=-1), op("put", "new", b"y", b"s", ttl=3))
    assert [change.expires for change in made.changes] == [105.0, 103.0]
    assert (made.guards, made.valid_until) == ({b"soon": b"\x02"}, 105.0)
    assert plan(op("delete", "live")).guards == {b"live": ANY_VERSION}
    assert plan(op("delete", "live", version="01")).guards == {b"live": b"\x01"}


def test_operations_without_changes_need_no_guards():
    made = plan(op("put", "live", b"x", version="ff"), op("delete", "none"), op(EXPIRE, "soon"), op(EXPIRE, "none"))
    assert (codes(made), made.changes, made.guards) == ([CONFLICT, OK, OK, OK], [], {})


def test_later_operations_see_the_earlier_ones_of_their_batch():
    made = plan(
        op("delete", "live"), op("put", "live", b"x", b"s", version=""), op("put", "live", b"y", b"t", version="")
    )
    assert made.outcomes[1:] == [(OK, None, b"s".hex(), None, None), (CONFLICT, b"x", b"s".hex(), None, None)]
    assert made.guards == {b"live": ANY_VERSION}


def test_a_repeated_request_has_its_first_outcome():
    made = plan(op("put", "live", b"x", version="ff"), op("delete", "live", request=b"s"), applied=(b"r", b"s"))
    assert ([outcome[:3] for outcome in made.outcomes], made.changes) == ([(OK, None, b"r".hex()), (OK, None, "")], [])
    assert len(plan(op("put", "a", b"x"), op("put", "a", b"x")).changes) == 1


def test_a_fence_rises_and_refuses_lower_tokens():
    rows = {"mark": Row(b"5", b"m", None)}
    made = plan(op("fence", "l", fence=("mark", 7)), op("put", "a", b"x", b"s", fence=("mark", 6)), rows=rows)
    assert made.outcomes[1][:3] == (STALE, None, "7")
    assert ([change[:2] for change in made.changes], made.guards) == ([(b"mark", b"7")], {b"mark": b"m"})
    assert plan(op("put", "a", b"x", fence=("mark", 5)), rows=rows).guards == {b"mark": b"m"}


def test_expiry_produces_a_deletion_marked_as_expired():
    assert plan(op(EXPIRE, "past")).changes == [RowChange(b"past", None, b"r", expired=True)]


def test_the_version_of_a_register_never_goes_back():
    made = plan(
        op(CHANGE_REGISTER, LOCK, b"held", version="0"),
        op(CHANGE_REGISTER, LOCK, b"late", b"s", version="0"),
        op(CHANGE_REGISTER, LOCK, None, b"t", version="1"),
        op(READ_REGISTER, LOCK),
    )
    assert [outcome[:3] for outcome in made.outcomes] == [
        (OK, b"held", "1"),
        (CONFLICT, b"held", "1"),
        (OK, None, "2"),
        (OK, None, "2"),
    ]
    assert made.guards == {LOCK.encode(): None, LOWEST.encode(): None}
    assert [change.expires is None for change in made.changes] == [True, False]
    free = {LOCK: Row(made.changes[-1].value, b"t", NOW)}
    removed = plan(
        op(EXPIRE, LOCK), op(READ_REGISTER, LOCK), op(CHANGE_REGISTER, LOCK, b"x", b"s", version="0"), rows=free
    )
    assert [outcome[:3] for outcome in removed.outcomes[1:]] == [(OK, None, "2"), (CONFLICT, None, "2")]
    repeated = plan(op(CHANGE_REGISTER, LOCK, b"held", version="0"), rows=free, applied=(b"r",))
    assert (repeated.outcomes[0][:3], repeated.changes) == ((OK, b"held", "1"), [])


def test_a_put_that_keeps_the_expiry_time_depends_on_the_exact_row():
    made = plan(op("put", "soon", b"x", ttl=-1))
    assert (made.changes, made.guards) == ([RowChange(b"soon", b"x", b"r", 105.0)], {b"soon": b"\x02"})


def test_a_deletion_writes_no_value_and_reports_no_version():
    made = plan(op("delete", "live", b"ignored"))
    assert (made.changes, made.outcomes) == ([RowChange(b"live", None, b"r")], [(OK, None, "", None, None)])


@pytest.mark.parametrize("key", ["none", "past"])
@pytest.mark.parametrize("kind", ["put", "delete"])
def test_a_write_over_a_version_of_a_missing_key_is_a_conflict(kind, key):
    made = plan(op(kind, key, b"x", version="03"))
    assert (made.outcomes, made.changes) == ([(CONFLICT, None, "", None, None)], [])


def test_a_token_that_equals_the_fence_mark_does_not_write_it_again():
    made = plan(op("put", "a", b"x", fence=("mark", 5)), rows={"mark": Row(b"5", b"m", None)})
    assert made.changes == [RowChange(b"a", b"x", b"r")]


def test_a_register_with_the_expected_version_but_another_value_is_a_conflict():
    rows = {LOCK: Row((1).to_bytes(8) + b"held after a failover", b"v", None)}
    for value, code in ((b"held", CONFLICT), (None, CONFLICT), (b"held after a failover", OK)):
        assert codes(plan(op(CHANGE_REGISTER, LOCK, b"x", version=register_state(1, value)), rows=rows)) == [code]


def test_a_free_register_keeps_its_row_for_an_hour():
    assert plan(op(CHANGE_REGISTER, LOCK, None, version="0")).changes[0].expires == NOW + 3_600
