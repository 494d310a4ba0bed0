"""The supervision state machine restarts a child that has a backoff after a delay."""

from random import Random

from clusterkit.core.actors.supervision.events import (
    BackOff,
    Begun,
    ChildEnded,
    ChildSpec,
    ChildStarted,
    Policy,
    Release,
    RetryDue,
    StartChild,
    StopChild,
)
from clusterkit.core.actors.supervision.machine import Supervision

PATIENT = ChildSpec("a", backoff=(1.0, 4.0))


def delays(lifetimes, rng=None):
    """Return the delay after each run of a child whose runs last for these seconds."""
    supervision, now, found = Supervision(Policy(intensity=1), [PATIENT], rng), 0.0, []
    supervision.step(Begun(), now)
    for run, lifetime in enumerate(lifetimes, 1):
        supervision.step(ChildStarted("a", run), now)
        now += lifetime
        back_off, _ = supervision.step(ChildEnded("a", run, "boom"), now)
        found.append(back_off.delay)
        now += back_off.delay
        assert supervision.step(RetryDue("a", run), now) == [StartChild("a", run + 1)]
    return found


def test_delays_double_up_to_the_longest_and_do_not_count_as_restarts():
    assert delays([0.0] * 4) == [1.0, 2.0, 4.0, 4.0]


def test_a_run_as_long_as_the_longest_delay_brings_back_the_first_delay():
    assert delays([0.0, 3.5, 4.0, 0.0]) == [1.0, 2.0, 1.0, 2.0]


def test_jitter_shortens_a_delay_by_at_most_half_and_never_below_the_first():
    first, second, third = delays([0.0] * 3, Random(1))
    assert first == 1.0
    assert 1.0 <= second < 2.0 <= third < 4.0


def test_children_that_restart_together_wait_together():
    supervision = Supervision(Policy(strategy="one_for_all"), [PATIENT, ChildSpec("b")])
    for event in (Begun(), ChildStarted("a", 1), ChildStarted("b", 2)):
        supervision.step(event, 0.0)
    assert supervision.restart_at("a") is None
    assert supervision.step(ChildEnded("a", 1, "boom"), 2.0) == [StopChild("b", 2)]
    assert supervision.step(ChildEnded("b", 2, "shutdown"), 2.0) == [
        BackOff("a", 1, "boom", 1.0),
        Release("a", 1, is_delayed=True),
        Release("b", 2, is_delayed=True),
    ]
    assert (supervision.restart_at("a"), supervision.restart_at("b")) == (3.0, 3.0)
    assert supervision.step(RetryDue("a", 1), 3.0) == [StartChild("a", 3)]
    assert supervision.step(ChildStarted("a", 3), 3.0) == [StartChild("b", 4)]
    assert supervision.restart_at("b") is None
