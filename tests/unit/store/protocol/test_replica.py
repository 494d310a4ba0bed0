from clusterkit.clocks.vector import VectorClock
from clusterkit.services.store.protocol.entries import NO_TERM, Change, LogPosition, StoreEntry, Term, version_of
from clusterkit.services.store.protocol.replica import MAX_LOG, Replica

FIRST = Term(1, "a/1", "x")
SECOND = Term(2, "b/1", "x")


def write(replica: Replica, key: str, value: bytes | None, stamp: int, term: Term = FIRST, **rest: object) -> Change:
    """Apply a change of a key."""
    expires = rest.pop("expires", None)
    entry = None if value is None else StoreEntry(value, term, stamp, expires)  # type: ignore[arg-type]
    change = Change(key, entry, term, stamp, **rest)  # type: ignore[arg-type]
    replica.apply(change)
    return change


def test_a_replica_follows_only_the_latest_term_that_it_promised() -> None:
    replica = Replica()
    assert replica.promise(*SECOND.ballot)
    assert not replica.promise(*FIRST.ballot)
    assert not replica.follows(*SECOND.ballot)  # its leader has not yet confirmed that it is up to date
    replica.adopt(SECOND)
    assert replica.follows(*SECOND.ballot)
    assert replica.promise(3, "c/1")
    assert not replica.follows(*SECOND.ballot)
    assert repr(replica) == "<Replica of 0 keys at 0 in term (2, 'b/1')>"


def test_put_is_equivalent_to_applying_a_change() -> None:
    quick, plain = Replica(), Replica()
    quick.adopt(FIRST)
    for stamp, expires in enumerate((5.0, None, 7.0), 1):
        quick.put("ada", b"1", stamp, expires, request := bytes([stamp]))
        write(plain, "ada", b"1", stamp, expires=expires, request=request)
        one, other = (
            (each.entries, each.last, [*each.log], each.expired(9.0), each.version_by(request))
            for each in (quick, plain)
        )
        assert one == other


def test_since_returns_the_changes_after_a_log_position() -> None:
    replica = Replica()
    changes = [write(replica, "ada", b"1", 1), write(replica, "bob", b"2", 2), write(replica, "ada", None, 3)]
    assert replica.since(replica.last) == []
    assert replica.since(LogPosition(FIRST, 1)) == changes[1:]
    assert replica.since(LogPosition(NO_TERM, 0)) == changes
    assert replica.since(LogPosition(SECOND, 1)) is None
    assert list(replica.entries) == ["bob"]


def test_the_log_is_bounded_by_number_and_by_size() -> None:
    replica = Replica()
    for stamp in range(1, MAX_LOG + 3):
        write(replica, "ada", b"1", stamp, request=stamp.to_bytes(2, "big"))
    assert len(replica.log) == len(replica.requests) == MAX_LOG
    assert replica.oldest == LogPosition(FIRST, 2)
    assert replica.since(LogPosition(FIRST, 1)) is None
    for stamp in range(2_000, 2_010):
        write(replica, "ada", bytes(100 << 10), stamp)
    assert len(replica.log) == 4
    assert len(replica.requests) == MAX_LOG  # a large value is no reason to repeat another write


def test_values_expire_in_the_order_of_their_times() -> None:
    replica = Replica()
    write(replica, "late", b"", 1, expires=9.0)
    write(replica, "early", b"", 2, expires=5.0)
    write(replica, "never", b"", 3)
    assert replica.expired(4.0) == []
    assert replica.expired(9.0) == ["early", "late"]
    write(replica, "early", b"", 4)  # from now on without a time
    assert replica.expired(9.0) == ["late"]
    write(replica, "late", None, 5)
    assert replica.expired(99.0) == []
    assert replica.expired(9.0) == []


def test_a_missing_key_is_deleted_without_effect() -> None:
    replica = Replica()
    write(replica, "ada", None, 1)
    assert replica.last == LogPosition(FIRST, 1)


def test_change_without_a_key_updates_configuration_and_clock() -> None:
    replica = Replica()
    replica.apply(Change("", None, FIRST, 1, sets=(("a/1",),), clock=VectorClock({"y": 4})))
    assert replica.sets == (("a/1",),)
    assert [replica.status.history.get(branch) for branch in "xy"] == [1, 4]


def test_replace_copies_another_replica_including_its_recent_requests() -> None:
    source, replica = Replica(), Replica()
    source.promise(*FIRST.ballot)
    source.adopt(FIRST)
    write(source, "ada", b"1", 1)
    last = write(source, "bob", b"2", 2, request=b"r")
    write(replica, "eve", b"3", 1, SECOND)
    assert not replica.status.knows
    differing = {"ada": source.entries["ada"], "bob": source.entries["bob"], "eve": None}
    replica.replace(differing, source.status, LogPosition(FIRST, 1), [last])
    assert replica.entries == source.entries
    assert [*replica.requests] == [b"r"]
    assert replica.version_by(b"r") == version_of(last.entry)
    assert replica.status == source.status
    assert replica.status.rank == (1, "a/1", 2)
    assert replica.status.knows
    replica.replace({}, source.status)
    assert replica.requests == {}


def test_cleared_replica_keeps_its_configuration() -> None:
    replica = Replica()
    replica.adopt(FIRST)
    replica.apply(Change("", None, FIRST, 1, sets=(("b/1",),)))
    write(replica, "ada", b"1", 2, expires=5.0)
    replica.clear()
    assert (replica.sets, replica.last, len(replica.entries)) == ((("b/1",),), LogPosition(NO_TERM, 0), 0)
    assert replica.expired(99.0) == []


def test_versions_differ_between_leaders() -> None:
    entries = [StoreEntry(b"", term, stamp) for term in (FIRST, SECOND) for stamp in (1, 2)]
    assert len({version_of(each) for each in entries}) == 4
    merged = entries[0]._replace(siblings=(entries[1],))
    assert version_of(merged) not in map(version_of, entries)  # overwriting it requires having seen both
