"""First dials of new members are paced."""

from random import Random

from clusterkit.core.gossip.protocol.introductions import Introductions


def with_members(count, seed=1):
    introductions = Introductions(Random(seed))
    return introductions, [f"m{number}" for number in range(count) if introductions.add(f"m{number}", 0.0)]


def dial_all(count, duration, seed=1):
    """Return the members that were dialled together, round by round, if each dial takes that long."""
    introductions, dialling = with_members(count, seed)
    rounds, now = [], 0.0
    while dialling:
        rounds.append(dialling)
        now += duration
        for name in dialling:
            introductions.finish(name, now)
        dialling = introductions.start_next(now)
    assert sorted(name for names in rounds for name in names) == sorted(f"m{number}" for number in range(count))
    assert introductions.next_deadline is None
    return rounds


def test_quick_dials_raise_the_limit_and_slow_ones_lower_it():
    assert [len(names) for names in dial_all(100, 0.01)] == [4, 8, 16, 32, 32, 8]
    assert [len(names) for names in dial_all(12, 0.5)] == [4, 4, 4]
    assert [len(names) for names in dial_all(10, 2.0)] == [4, 2, 2, 2]


def test_nodes_dial_in_different_orders():
    assert dial_all(50, 0.01, seed=1) != dial_all(50, 0.01, seed=2)


def test_a_member_that_connected_by_itself_is_not_dialled():
    introductions, _ = with_members(5)
    introductions.finish("m4", 0.1)
    introductions.finish("m0", 0.1)
    assert not introductions.is_waiting("m4")
    assert introductions.start_next(0.1) == []


def test_a_dial_that_never_finishes_becomes_overdue():
    introductions, dialling = with_members(5)
    deadline = introductions.next_deadline
    assert (introductions.overdue(deadline - 0.1), introductions.overdue(deadline)) == ([], dialling)
