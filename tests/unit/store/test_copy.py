from clusterkit.clocks.vector import VectorClock
from clusterkit.store.change_log import MAX_LOG
from clusterkit.store.copy import Copy
from clusterkit.store.entries import NO_REIGN, CopyChange, Reign, StoreEntry, Tip, version_of

FIRST = Reign(1, "a/1", "x")
SECOND = Reign(2, "b/1", "x")


def write(copy: Copy, key: str, value: bytes | None, stamp: int, reign: Reign = FIRST, **rest: object) -> CopyChange:
    """Apply a change of a key."""
    expires = rest.pop("expires", None)
    entry = None if value is None else StoreEntry(value, reign, stamp, expires)  # type: ignore[arg-type]
    change = CopyChange(key, entry, reign, stamp, **rest)  # type: ignore[arg-type]
    copy.apply(change)
    return change


def test_a_copy_follows_only_the_latest_reign_that_it_promised() -> None:
    copy = Copy()
    assert copy.promise(*SECOND.ballot)
    assert not copy.promise(*FIRST.ballot)
    assert not copy.follows(*SECOND.ballot)  # its leader has yet to find it equal
    copy.adopt(SECOND)
    assert copy.follows(*SECOND.ballot)
    assert copy.promise(3, "c/1")
    assert not copy.follows(*SECOND.ballot)
    assert repr(copy) == "<Copy of 0 keys at 0, reign 2 of b/1>"


def test_a_put_does_what_its_change_does() -> None:
    quick, plain = Copy(), Copy()
    quick.adopt(FIRST)
    for stamp, expires in enumerate((5.0, None, 7.0), 1):
        quick.put("ada", b"1", stamp, expires, request := bytes([stamp]))
        write(plain, "ada", b"1", stamp, expires=expires, request=request)
        one, other = (
            (each.entries, each.tip, [*each.log], each.next_expiry, each.version_by(request)) for each in (quick, plain)
        )
        assert one == other


def test_changes_since_a_tip() -> None:
    copy = Copy()
    changes = [write(copy, "ada", b"1", 1), write(copy, "bob", b"2", 2), write(copy, "ada", None, 3)]
    assert copy.since(copy.tip) == []
    assert copy.since(Tip(FIRST, 1)) == changes[1:]
    assert copy.since(Tip(NO_REIGN, 0)) == changes
    assert copy.since(Tip(SECOND, 1)) is None
    assert list(copy.entries) == ["bob"]


def test_the_log_is_bounded_by_number_and_by_size() -> None:
    copy = Copy()
    for stamp in range(1, MAX_LOG + 3):
        write(copy, "ada", b"1", stamp, request=stamp.to_bytes(2, "big"))
    assert len(copy.log) == len(copy.requests) == MAX_LOG
    assert copy.oldest == Tip(FIRST, 2)
    assert copy.since(Tip(FIRST, 1)) is None
    for stamp in range(2_000, 2_010):
        write(copy, "ada", bytes(100 << 10), stamp)
    assert len(copy.log) == 4
    assert len(copy.requests) == MAX_LOG  # a large value is no reason to repeat another write


def test_values_expire_in_the_order_of_their_times() -> None:
    copy = Copy()
    write(copy, "late", b"", 1, expires=9.0)
    write(copy, "early", b"", 2, expires=5.0)
    write(copy, "never", b"", 3)
    assert copy.next_expiry == 5.0
    assert copy.expired(4.0) == []
    assert copy.expired(9.0) == ["early", "late"]
    write(copy, "early", b"", 4)  # from now on without a time
    assert copy.expired(9.0) == ["late"]
    write(copy, "late", None, 5)
    assert copy.next_expiry is None
    assert copy.expired(9.0) == []


def test_a_missing_key_is_deleted_without_effect() -> None:
    copy = Copy()
    write(copy, "ada", None, 1)
    assert copy.tip == Tip(FIRST, 1)


def test_a_change_without_a_key_moves_the_copies() -> None:
    copy = Copy()
    copy.apply(CopyChange("", None, FIRST, 1, sets=(("a/1",),), clock=VectorClock({"y": 4})))
    assert copy.sets == (("a/1",),)
    assert copy.standing.history == VectorClock({"x": 1, "y": 4})


def test_a_copy_becomes_equal_to_another_and_remembers_its_last_writes() -> None:
    source, copy = Copy(), Copy()
    source.promise(*FIRST.ballot)
    source.adopt(FIRST)
    write(source, "ada", b"1", 1)
    last = write(source, "bob", b"2", 2, request=b"r")
    write(copy, "eve", b"3", 1, SECOND)
    assert not copy.standing.knows
    differing = {"ada": source.entries["ada"], "bob": source.entries["bob"], "eve": None}
    copy.replace(differing, source.standing, Tip(FIRST, 1), [last])
    assert copy.entries == source.entries
    assert [*copy.requests] == [b"r"]
    assert copy.version_by(b"r") == version_of(last.entry)
    assert copy.standing == source.standing
    assert copy.rank == copy.standing.rank == (1, "a/1", 2)
    assert copy.standing.knows
    copy.replace({}, source.standing)
    assert copy.requests == {}


def test_a_cleared_copy_still_knows_who_holds_the_partition() -> None:
    copy = Copy()
    copy.adopt(FIRST)
    copy.apply(CopyChange("", None, FIRST, 1, sets=(("b/1",),)))
    write(copy, "ada", b"1", 2, expires=5.0)
    copy.clear()
    assert (copy.sets, copy.tip, len(copy.entries)) == ((("b/1",),), Tip(NO_REIGN, 0), 0)
    assert copy.next_expiry is None


def test_versions_differ_between_leaders() -> None:
    entries = [StoreEntry(b"", reign, stamp) for reign in (FIRST, SECOND) for stamp in (1, 2)]
    assert len({version_of(each) for each in entries}) == 4
    merged = entries[0]._replace(siblings=(entries[1],))
    assert version_of(merged) not in map(version_of, entries)  # who writes over it must have seen both
