"""The copies of a write that was asked about, in a partition and in a database."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from clusterkit.services.store.protocol import ticket_entries
from clusterkit.services.store.protocol.entries import NO_CLOCK, StoreEntry, Term
from clusterkit.services.store.protocol.fencing import TICKETS, count_keys
from clusterkit.services.store.protocol.merging import meet
from clusterkit.services.store.protocol.operations import CONFLICT, OK, SILENT, STALE, KeyOperation
from clusterkit.services.store.protocol.tickets import FINISHED, SharedWrite, next_claim, query_about
from clusterkit.services.store.sql.plan import TICKET, Plan, Row, Snapshot
from tests.unit.store.protocol.cluster import PART, Cluster, X

PUT = SharedWrite("put", PART, "s\0key", b"ours", request=b"id")
CLAIM, DELETE = PUT._replace(version=""), PUT._replace(kind="delete", packed=None)
READ = KeyOperation("get", PART, PUT.key)


class Partition:
    def __init__(self):
        self.cluster = Cluster(X).create(X)
        self.replica = self.cluster.replica(X)

    def do(self, operation):
        outcomes = self.cluster.submit(X, operation)
        self.cluster.settle()
        return outcomes()[0]

    def forget(self):
        self.replica._begin_at(self.replica.last, 0.0)

    def tickets(self):
        return {key: entry.packed for key, entry in self.replica.entries.items() if key.startswith(TICKETS)}


class Database:
    def __init__(self):
        self.rows, self.applied = {}, set()
        self.forget = self.applied.clear

    def do(self, operation):
        operation = operation._replace(request=operation.request or b"other %d" % len(self.applied))
        plan = Plan([operation], Snapshot(self.rows, self.applied, 0.0))
        for key, value, request, expires, _ in plan.changes:
            assert request not in self.applied
            self.applied.add(request)
            self.rows[key.decode()] = value and Row(value, request, expires)
        return plan.outcomes[0]

    def tickets(self):
        return {key: row.value for key, row in self.rows.items() if key.startswith(TICKET)}


both = pytest.mark.parametrize("storage", [Partition, Database])


def set_value(store, value):
    store.do(KeyOperation("put" if value else "delete", PART, PUT.key, value))


EVENTS = st.lists(st.sampled_from(["copy", "query", b"theirs", None]), max_size=6)


@both
@given(st.sampled_from([PUT, CLAIM, DELETE]), EVENTS, EVENTS, EVENTS, st.booleans())
def test_no_copy_changes_anything_after_a_repeat_has_returned(storage, write, before, between, after, forgets):
    store, copies = storage(), [write]

    def happen(events):
        """Return whether a copy has changed the key."""
        has_changed = False
        for event in events:
            if event == "query":
                store.do(query_about(write))
            elif event == "copy":
                former = store.do(READ)
                for copy in copies:
                    store.do(copy)
                has_changed |= store.do(READ) != former
            else:
                set_value(store, event)
        return has_changed

    was_applied = happen(before)
    if not (outcome := store.do(query_about(write))).version:
        was_applied |= happen(between)
        while claim := next_claim(write, outcome := store.do(copies[-1])):
            copies.append(claim)
            was_applied |= happen(between[::-1] if len(copies) == 2 else ())
    assert outcome.code == OK or (outcome.packed == b"theirs" and not was_applied)
    if forgets:
        store.forget()
    assert not happen([*after, b"theirs", "copy", None, "copy"])


@both
def test_a_caller_that_still_waits_can_claim_again(storage):
    store = storage()
    set_value(store, b"theirs")
    store.do(query_about(CLAIM))
    assert next_claim(CLAIM, store.do(CLAIM)) is None
    set_value(store, None)
    assert store.do(next_claim(CLAIM, store.do(CLAIM))).code == OK
    assert store.do(READ).packed == b"ours"


@both
@pytest.mark.parametrize("write", [PUT, DELETE])
def test_a_write_with_a_version_gets_no_ticket(storage, write):
    store, write = storage(), write._replace(version="07")
    store.do(query_about(write))
    outcome = store.do(write)
    assert (outcome.code, next_claim(write, outcome), store.tickets()) == (CONFLICT, None, {})


@both
def test_a_stale_write_can_be_repeated_with_a_newer_token(storage):
    store = storage()
    store.do(KeyOperation("fence", PART, "s\0lock", fence=("\0lock", 2)))
    store.do(query_about(PUT))
    assert [store.do(PUT._replace(fence=("\0lock", token))).code for token in (1, 3)] == [STALE, OK]
    assert store.do(READ).packed == b"ours"


@pytest.mark.parametrize(("storage", "key"), [(Partition, "clusterkit.turns\0ticket/6964"), (Database, "\0\0t6964")])
@pytest.mark.stored
def test_the_stored_form_of_a_ticket(storage, key):
    store = storage()
    set_value(store, b"theirs")
    for operation, stored in ((query_about(CLAIM), b"1"), (CLAIM, b"2"), (PUT, b"4611686018427387904")):
        store.do(operation)
        assert store.tickets() == {key: stored}


def test_a_partition_answers_for_a_finished_write_that_it_has_forgotten():
    store, delete = Partition(), DELETE._replace(request=b"delete")
    for operation in (query_about(delete), delete, query_about(PUT), PUT):
        store.do(operation)
    store.forget()
    assert (store.do(query_about(PUT))[2:4], store.do(PUT).code) == (("", 0.0), SILENT)
    assert store.do(query_about(delete)).version
    assert (store.do(delete).code, store.do(READ).packed) == (OK, b"ours")


def test_a_partition_drops_its_oldest_tickets_and_counts_none(monkeypatch):
    monkeypatch.setattr(ticket_entries, "MAX_TICKETS", 60)
    store = Partition()
    for number in reversed(range(61)):
        store.do(query_about(PUT._replace(request=bytes([number]))))
    assert list(store.tickets()) == [f"{TICKETS}{number:02x}" for number in range(11)]
    assert count_keys(store.replica) == 0


def test_of_two_branches_the_higher_ticket_stays():
    higher = {f"{TICKETS}01": StoreEntry(b"%d" % FINISHED, Term(1, "a/1", "a"), 1)}
    later = {f"{TICKETS}01": StoreEntry(b"1", Term(1, "b/1", "b"), 2)}
    assert meet(later, NO_CLOCK, higher, NO_CLOCK) == higher
