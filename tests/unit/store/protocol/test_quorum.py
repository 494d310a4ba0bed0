"""Quorums, and the tally of an election's promises."""

from itertools import combinations, product

from clusterkit.clocks.vector import VectorClock
from clusterkit.services.store.protocol.catalog import first_record
from clusterkit.services.store.protocol.entries import LogPosition, Term
from clusterkit.services.store.protocol.history import History, clock_at
from clusterkit.services.store.protocol.quorum import has_all_survivors, has_quorum, name_of
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.services.store.protocol.tally import VoteTally
from tests.unit.store.protocol.cluster import A, B, Belief, C, D, E

FIVE = (A, B, C, D, E)
SUBSETS = [subset for size in range(6) for subset in combinations(FIVE, size)]
NEW = Replica().status


def status(number, stamp, voters=(A, B, C), branch="first", clock=None):
    term = Term(number, A, branch)
    return ReplicaStatus(term, LogPosition(term, stamp), (voters,), clock or VectorClock())


def test_two_quorums_of_a_set_have_a_member_in_common():
    for voters in SUBSETS:
        quorums = [set(subset) for subset in SUBSETS if has_quorum((voters,), subset)]
        assert all(one & other for one, other in product(quorums, repeat=2))


def test_every_majority_of_five_is_a_quorum():
    assert all(has_quorum((FIVE,), subset) == (len(subset) >= 3) for subset in SUBSETS)


def test_a_joint_configuration_needs_a_majority_of_both_sets():
    for new, answered in product(SUBSETS, repeat=2):
        both = has_quorum((new,), answered) and has_quorum(((A, B, C),), answered)
        assert has_quorum((new, (A, B, C)), answered) == both


def test_without_a_majority_all_replicas_that_are_not_lost_must_answer():
    sets = ((A, B, C),)
    assert has_all_survivors(sets, {A}, {B, C}.__contains__)
    assert has_all_survivors(sets, {A, C}, set().__contains__)
    assert not has_all_survivors(sets, {A}, {B}.__contains__)
    assert not has_all_survivors(sets, set(), {B, C}.__contains__)


def test_a_replica_has_the_name_of_its_member():
    assert name_of("worker/2/5f") == "worker/2"


def test_the_source_of_each_branch_has_the_latest_term_and_then_the_latest_change():
    tally = VoteTally({A: status(2, 5), B: status(2, 7), C: status(1, 9), D: status(3, 1, branch="other"), E: NEW}, [])
    assert list(tally.sources) == [B, D]


def test_a_branch_that_another_has_continued_is_neither_read_nor_a_quorum():
    old = status(1, 5)
    tally = VoteTally({A: old, B: old, D: status(2, 9, (D, E), "next", old.history)}, [])
    assert (list(tally.sources), tally.quorate, tally.missing()) == ([D], [], [E])


def test_a_tombstone_or_a_record_adds_its_configuration_but_no_data():
    later = status(1, 9, (C, D, E)).tombstone()
    for tally in (VoteTally({A: status(1, 5), B: later}, []), VoteTally({A: status(1, 5), B: NEW}, [later])):
        assert (list(tally.sources), tally.sets, tally.quorate) == ([A], ((A, B, C), (C, D, E)), [])


def test_a_partition_is_blocked_without_a_quorum_that_has_its_data():
    view, record = Belief(FIVE, down=(B, C)).view(A), first_record("first", (A, B, C))
    assert VoteTally({A: status(1, 5)}, []).is_blocked(view)
    assert not VoteTally({A: status(1, 5), B: NEW}, []).is_blocked(view)
    assert VoteTally({}, [record]).is_blocked(view)
    assert not VoteTally({}, [record]).is_blocked(Belief(FIVE).view(A))


def test_a_history_compares_terms_before_stamps():
    deposed, elected = (History(clock_at(one.last)) for one in (status(1, 9), status(2, 5)))
    assert elected.includes(deposed, "first")
    assert not deposed.includes(elected, "first")


def test_a_history_without_terms_compares_stamps():
    shorter, longer = History(VectorClock({"first": 5})), History(VectorClock({"first": 9}))
    assert longer.includes(shorter, "first")
    assert not shorter.includes(longer, "first")
