"""The queue of a reader of presence is bounded, and always leads the reader to the right list."""

import random

import pytest

from clusterkit import Lagged
from clusterkit.services.topics.presence_queue import PresenceChange, PresenceQueue


def change(number, has_joined=True):
    return PresenceChange(str(number), f"user {number}", "a", None, has_joined)


@pytest.mark.parametrize("seed", range(10))
def test_changes_alternate_are_accounted_for_and_end_in_the_right_list(seed):
    chance, limit, people = random.Random(seed), seed + 1, 12
    queue, present, known = PresenceQueue(limit), set(range(6)), set()
    queue.begin_with(map(change, sorted(present)))
    unaccounted = len(present)
    for step in range(1_000):
        if step < 900 and chance.random() < 0.8:
            present ^= {number := chance.randrange(people)}
            queue.put(change(number, number in present))
            unaccounted += 1
            assert len(queue._changes) <= people + limit
        elif isinstance(item := queue.take(), Lagged):
            unaccounted -= item.missed
        elif item is not None:
            assert item.has_joined == (int(item.id) not in known)
            known ^= {int(item.id)}
            unaccounted -= 1
    assert (known, unaccounted) == (present, 0)


def test_a_burst_in_which_nothing_cancels_out_loses_nothing():
    queue, burst = PresenceQueue(3), [change(number) for number in range(50)]
    for joined in burst:
        queue.put(joined)
    assert list(iter(queue.take, None)) == burst


def test_the_leave_of_a_join_describes_the_same_subscriber():
    assert change(1).left() == change(1, has_joined=False)


def test_gaps_of_an_earlier_queue_are_added_up_and_reported_first():
    queue = PresenceQueue(3)
    queue.put(change(1))
    queue.put_gap(2)
    queue.put_gap(4)
    assert list(iter(queue.take, None)) == [Lagged(6), change(1)]
