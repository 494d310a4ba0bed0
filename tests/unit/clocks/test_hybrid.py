"""The hybrid clock only moves forward, stays near real time, and ignores clocks that are far ahead."""

import math
from typing import Any

import pytest

from clusterkit.clocks.hybrid import HybridClock, stamp_at, time_of
from clusterkit.errors import ArgumentTypeError, ConfigError

NOW = 1_700_000_000.0


def test_a_stamp_is_milliseconds_and_a_counter() -> None:
    assert stamp_at(NOW) == int(NOW * 1000) << 16
    assert time_of(stamp_at(NOW) + 65_535) == NOW
    assert stamp_at(-5.0) == 0


def test_stamps_grow_though_time_stands_or_goes_back() -> None:
    clock = HybridClock()
    stamps = [clock.tick(now) for now in (NOW, NOW, NOW - 3600, NOW + 1, NOW)]
    assert stamps == sorted(set(stamps))
    assert clock.last == stamps[-1]
    assert stamps[3] == stamp_at(NOW + 1)


def test_a_full_counter_carries_into_the_time() -> None:
    clock = HybridClock()
    stamps = [clock.tick(NOW) for _ in range(65_537)]
    assert stamps[-1] == stamp_at(NOW + 0.001) == stamps[0] + 65_536


def test_tick_is_later_than_any_observed_stamp() -> None:
    clock = HybridClock(max_skew=60.0)
    seen = stamp_at(NOW + 60.0) + 7
    assert clock.observe(seen, NOW) == 0.0
    assert clock.tick(NOW) == seen + 1
    assert clock.observe(5, NOW) == 0.0
    assert clock.tick(NOW) == seen + 2


def test_a_stamp_too_far_ahead_is_reported_and_not_followed() -> None:
    clock = HybridClock(max_skew=60.0)
    before = clock.tick(NOW)
    assert clock.observe(stamp_at(NOW + 60.001), NOW) == pytest.approx(60.001)
    assert clock.last == before
    assert time_of(clock.tick(NOW)) == NOW


def test_tick_after_a_far_stamp_exceeds_it_without_moving_the_clock() -> None:
    clock = HybridClock(max_skew=60.0)
    far, near = stamp_at(NOW + 3600), stamp_at(NOW + 10)
    assert clock.tick(NOW, after=far) == far + 1
    assert time_of(clock.last) == NOW
    assert clock.tick(NOW, after=near) == near + 1 == clock.last
    assert clock.tick(NOW, after=5) == near + 2


def test_zero_max_skew_reports_any_future_stamp() -> None:
    clock = HybridClock(max_skew=0)
    assert clock.observe(stamp_at(NOW), NOW) == 0.0
    assert clock.observe(stamp_at(NOW + 0.001), NOW) == pytest.approx(0.001)


def test_times_may_be_ints() -> None:
    clock = HybridClock()
    assert clock.observe(stamp_at(30), 20) == 0.0
    assert clock.tick(20) == stamp_at(30) + 1


def test_stamp_beyond_64_bits_is_rejected() -> None:
    clock = HybridClock()
    with pytest.raises(ConfigError, match="no 64-bit stamp"):
        clock.tick(NOW, after=2**64 - 1)
    assert clock.last == 0
    clock = HybridClock(max_skew=math.inf)
    clock.observe(2**64 - 1, NOW)
    with pytest.raises(ConfigError, match="no 64-bit stamp"):
        clock.tick(NOW)


@pytest.mark.parametrize("stamp", [-1, 2**64])
def test_observe_rejects_a_stamp_out_of_range(stamp: int) -> None:
    with pytest.raises(ConfigError, match="a stamp must be in range"):
        HybridClock().observe(stamp, NOW)


def test_invalid_stamp_time_or_max_skew_is_rejected() -> None:
    wrong: Any
    for wrong in ("1", None, 1.0, True):
        with pytest.raises(ArgumentTypeError, match="a stamp must be an int"):
            HybridClock().observe(wrong, NOW)
    for wrong in ("1", None, True):
        with pytest.raises(ArgumentTypeError, match="a time must be a number"):
            HybridClock().tick(wrong)
    for wrong in (math.nan, math.inf):
        with pytest.raises(ConfigError, match="finite"):
            HybridClock().tick(wrong)
    with pytest.raises(ConfigError, match="a stamp must be in range"):
        HybridClock().tick(1e30)
    for wrong in (-1, math.nan):
        with pytest.raises(ConfigError, match="max_skew"):
            HybridClock(max_skew=wrong)
