"""The promises and accepts of one voter, and the conclusions drawn from several votes."""

from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.voting import Ballot, Floor, Slot, accept, is_chosen, newest, parse_vote, promise

A1, B1, A2 = Ballot(1, 1, "a"), Ballot(1, 1, "b"), Ballot(1, 2, "a")
STATE = Versioned(1, b"state")


def test_a_ballot_is_promised_once() -> None:
    slot = promise(Slot(), A1)
    assert slot == Slot(promised=A1)
    assert promise(slot, A1) is None
    assert promise(slot, B1) == Slot(promised=B1)


def test_nothing_below_the_promise_is_accepted() -> None:
    assert accept(Slot(promised=B1), A1, STATE) is None
    assert accept(Slot(promised=B1), B1, STATE) == Slot(Ballot(1, 2, "b"), B1, STATE)


def test_accept_promises_the_next_ballot_to_the_same_proposer() -> None:
    slot = accept(Slot(), A1, STATE)
    assert slot is not None
    assert accept(slot, A1, STATE) is None
    assert accept(slot, A2, STATE) is not None
    assert promise(slot, Ballot(1, 2, "b")) is not None


def test_a_later_epoch_is_above_all_earlier_ballots() -> None:
    assert promise(Slot(promised=Ballot(1, 99, "z")), Ballot(2, 1, "a")) is not None
    assert promise(Slot(promised=Ballot(2)), Ballot(1, 99, "z")) is None


def test_the_newest_state_is_that_of_the_highest_accepted_ballot() -> None:
    slots = [Slot(A2, A1, Versioned(9, None)), Slot(A2, A2, STATE), Slot(A2)]
    assert newest(slots).seen == STATE
    assert not is_chosen(slots)
    assert is_chosen([slots[1], slots[1]._replace(promised=B1)])


def test_a_floor_stands_in_for_deleted_registers_only() -> None:
    floor = Floor().covering(Slot(A2, A1, Versioned(7, None))).covering(Slot(B1, B1, Versioned(3, None)))
    assert floor == Floor(A2, 7)
    missing = [floor.fill(None, voter) for voter in "xy"]
    assert {(slot.promised, slot.seen) for slot in missing} == {(A2, Versioned(7, None))}
    assert not is_chosen(missing)
    assert floor.fill(Slot(A1, A1, STATE), "x") == Slot(A1, A1, STATE)
    assert Floor().fill(None, "x") == Slot()


def test_a_vote_is_read_from_plain_lists() -> None:
    assert parse_vote([False, list(A2), list(A1), list(STATE)]) == (False, Slot(A2, A1, STATE))
