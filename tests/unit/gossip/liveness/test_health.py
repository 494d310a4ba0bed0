"""Local health, and the lag of the event loop."""

from dataclasses import replace

import pytest

from clusterkit.config import Timers
from clusterkit.core.gossip.liveness.health import Lag, LocalHealth, LoopLag
from clusterkit.core.gossip.liveness.safeguards import LivenessSafeguards


def test_health_score_ranges_from_0_to_8_and_scale_is_score_plus_one() -> None:
    health = LocalHealth()
    health.improve()
    assert (health.score, health.scale) == (0, 1)
    for _ in range(20):
        health.worsen()
    assert (health.score, health.scale) == (8, 9)
    health.improve()
    assert health.score == 7


def test_disabled_local_health_keeps_a_scale_of_one() -> None:
    health = LocalHealth(counts=False)
    health.worsen()
    assert health.scale == 1


ALL_ON = LivenessSafeguards()


def lag(**off: bool) -> LoopLag:
    return LoopLag(Timers(), replace(ALL_ON, **off))


@pytest.mark.parametrize(
    ("late", "meaning"),
    [
        (-1.0, Lag()),
        (0.02, Lag()),
        (0.05, Lag()),
        (0.06, Lag(significant=True)),
        (0.15, Lag(significant=True)),
        (0.16, Lag(voids=True, significant=True)),
        (1.0, Lag(voids=True, significant=True)),
        (1.01, Lag(stalled=True, voids=True, significant=True)),
    ],
)
def test_lag_is_classified_by_how_late_the_deadline_fired(late: float, meaning: Lag) -> None:
    assert lag().measure(late, 1, 5.0) == meaning


def test_scaled_timeout_tolerates_more_lag() -> None:
    assert lag().measure(0.4, 3, 5.0) == Lag(significant=True)


def test_accusations_are_suppressed_for_a_while_after_a_stall() -> None:
    one = lag()
    one.measure(1.5, 1, 5.0)
    assert [one.may_accuse(now) for now in (5.0, 7.4, 7.5)] == [False, False, True]


def test_slight_lag_postpones_judgement_only_once() -> None:
    one = lag()
    one.measure(0.03, 1, 5.0)
    assert (one.may_judge(5.04), one.next_deadline([5.01], 5.0)) == (False, 5.05)
    one.measure(0.03, 1, 5.08)
    assert one.may_judge(5.08), "one that is always a little late would never judge"
    one.measure(0.03, 1, 6.0)
    assert not one.may_judge(6.0)


def test_heavy_lag_postpones_judgement_every_time() -> None:
    one = lag()
    one.measure(0.3, 1, 5.0)
    one.measure(0.3, 1, 5.4)
    assert not one.may_judge(5.4)


def test_frequent_ticks_are_scheduled_only_while_a_deadline_is_pending() -> None:
    one = lag()
    assert one.next_deadline([], 5.0) is None
    assert one.next_deadline([9.0], 5.02) == pytest.approx(5.1)
    assert one.next_deadline([5.03], 5.02) == 5.03
    assert one.next_deadline([9.0], 7.0) == pytest.approx(7.1)


def test_safeguards_can_be_off() -> None:
    assert lag(stall_protection=False).measure(2.0, 1, 5.0) == Lag(voids=True, significant=True)
    assert lag(lag_voids=False).measure(2.0, 1, 5.0) == Lag(stalled=True, significant=True)
    ungraceful = lag(grace=False)
    ungraceful.measure(0.5, 1, 5.0)
    assert ungraceful.may_judge(5.0)
    assert lag(pulse=False).next_deadline([9.0], 5.0) == 9.0
