"""Backoff with full jitter: each delay is drawn between zero and a cap that doubles up to the maximum."""

from random import Random

import pytest

from clusterkit.base.backoff import Backoff, delay_after


class Highest(Random):
    """Draws the upper end of every interval."""

    def uniform(self, a: float, b: float) -> float:
        assert a == 0.0
        return b


def test_cap_doubles_from_the_first_delay_to_the_maximum() -> None:
    backoff = Backoff(0.1, 1.0, Highest())
    assert [backoff.next() for _ in range(6)] == pytest.approx([0.1, 0.2, 0.4, 0.8, 1.0, 1.0])


def test_a_reset_begins_with_the_first_cap_again() -> None:
    backoff = Backoff(0.1, 1.0, Highest())
    backoff.next()
    backoff.next()
    backoff.reset()
    assert backoff.next() == 0.1


def test_delays_fill_the_whole_interval() -> None:
    backoff = Backoff(5.0, 5.0, Random(1))
    delays = [backoff.next() for _ in range(1_000)]
    assert min(delays) < 0.1
    assert max(delays) > 4.9


def test_equal_seeds_give_equal_delays() -> None:
    one, other = (Backoff(0.1, 5.0, Random(7)) for _ in range(2))
    assert [one.next() for _ in range(20)] == [other.next() for _ in range(20)]


def test_delay_never_exceeds_the_maximum_even_if_the_first_delay_does() -> None:
    assert Backoff(10.0, 5.0, Highest()).next() <= 5.0


def test_the_factor_sets_the_growth() -> None:
    backoff = Backoff(1.0, 60.0, factor=4)
    assert [backoff.next() for _ in range(5)] == [1.0, 4.0, 16.0, 60.0, 60.0]


def test_a_stored_count_gives_the_same_delays_and_never_overflows() -> None:
    backoff = Backoff(0.5, 100.0)
    assert [delay_after(failures, 0.5, 100.0) for failures in range(12)] == [backoff.next() for _ in range(12)]
    assert delay_after(10**6, 0.5, 100.0) == 100.0
