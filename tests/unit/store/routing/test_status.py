"""Whether a store's partitions have their replicas."""

from clusterkit.services.store.protocol.placement import Peer, View
from clusterkit.services.store.routing.status import Report, StoreStatus, health_of, status_of
from tests.unit.store.protocol.cluster import PART, A, B, C, D, E

THREE = (A, B, C)


def status(order=THREE, *, sets=(THREE,), followers=(B, C), terms=None, copies=3, zones="12345"):
    """A leads one partition with five keys in term 4. ``terms`` has the term of each member that reports."""
    reports = [
        Report(member, [PART, number, A], [[PART, 5, sets, followers]] if member == A else [])
        for member, number in (terms or dict.fromkeys(order, 4)).items()
    ]
    peers = [Peer(member, member, member, zone) for member, zone in zip(order, zones, strict=False)]
    return status_of(health_of(reports), View(A, peers, lambda _: order, lambda _: 0), {PART: copies})


def test_with_all_replicas_up_to_date_a_member_may_stop():
    assert status() == StoreStatus(5, 1, 0, 0, 0, can_stop=True)


def test_no_member_may_stop_while_one_of_three_replicas_is_behind():
    missing = StoreStatus(5, 1, 1, 0, 0, can_stop=False)
    assert status(followers=[B]) == missing
    assert status(terms={A: 4, B: 4}) == missing  # its leader has not noticed yet
    assert status(terms={A: 4, B: 4, C: 3}) == missing


def test_member_may_stop_while_one_of_five_replicas_is_behind():
    five = (*THREE, D, E)
    assert status(five, sets=[five], followers=[B, C, D], copies=5) == StoreStatus(5, 1, 1, 0, 0, can_stop=True)
    assert not status(five, sets=[five], copies=5).can_stop


def test_a_ring_with_fewer_members_than_copies_is_not_under_replicated():
    assert status((A,), sets=[(A,)], followers=[]) == StoreStatus(5, 1, 0, 0, 0, can_stop=False)


def test_moving_replicas_are_counted_and_a_joint_configuration_blocks_a_stop():
    order = (A, B, D, C)
    assert status(order) == StoreStatus(5, 1, 0, 1, 0, can_stop=True)
    assert status(order, sets=[order[:3], THREE]) == StoreStatus(5, 1, 0, 1, 0, can_stop=False)


def test_a_partition_without_a_leader_is_unavailable():
    assert status(terms={B: 4, C: 4}) == StoreStatus(0, 1, 0, 0, 1, can_stop=False)


def test_the_loss_of_a_machine_is_survived_only_if_no_machine_has_a_majority():
    assert status().survives_machine_loss
    assert not status(zones="112").survives_machine_loss
