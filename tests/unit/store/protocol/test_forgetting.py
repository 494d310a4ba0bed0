"""Old branches are removed from a clock, and voters that were all restored without their data count as lost."""

from types import SimpleNamespace

from clusterkit import VectorClock
from clusterkit.services.store.protocol.entries import NO_CLOCK, LogPosition, StoreEntry, Term
from clusterkit.services.store.protocol.history import MAX_BRANCHES, trimmed
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.services.store.protocol.tally import VoteTally


def test_an_old_branch_stays_only_if_it_has_a_value_or_was_just_merged():
    stamps = {f"branch{number}": number + 10 for number in range(MAX_BRANCHES + 3)}
    clock, before = VectorClock.from_dict(stamps), VectorClock.from_dict(stamps | {"branch1": 1})
    kept = trimmed(clock, before, [StoreEntry(b"1", Term(1, "a/d1", "branch0"), 10)])
    assert set(stamps) - set(kept) == {"branch2"}


def test_a_partition_whose_voters_all_lack_its_data_continues_without_them():
    voters, term = ("a/d1", "b/d2"), Term(1, "a/d1", "first")
    record = ReplicaStatus(term, LogPosition(term, 5), (voters,), NO_CLOCK).tombstone()
    tally = VoteTally(dict.fromkeys(voters, Replica().status), [record])
    assert tally.lost(SimpleNamespace(is_lost=lambda _: False)) == voters
