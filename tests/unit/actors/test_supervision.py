"""The supervision state machine: the rows of the table, and the cases that the table cannot express."""

from typing import Any

import pytest

from clusterkit.core.actors.supervision.events import (
    Answer,
    Begun,
    ChildEnded,
    ChildSpec,
    ChildStarted,
    DeleteRequested,
    EndSupervisor,
    FinishInit,
    Policy,
    Release,
    ReportRestart,
    RestartRequested,
    RetryDue,
    ShutdownRequested,
    StartChild,
    StartRequested,
    StopChild,
    StopRequested,
    TryAgain,
)
from clusterkit.core.actors.supervision.machine import ChildState, Supervision
from clusterkit.errors import ConfigError
from tests.unit.actors.supervision_runner import rehearse
from tests.unit.actors.supervision_table import ROWS, Row


@pytest.mark.parametrize("row", ROWS, ids=[row.title for row in ROWS])
def test_state_machine_matches_the_table(row: Row) -> None:
    assert rehearse(row) == row.seen


def test_table_has_no_duplicate_titles() -> None:
    assert len({row.title for row in ROWS}) == len(ROWS) >= 25


def running(*keys: str, restart: Any = "permanent", **policy: Any) -> Supervision:
    """A supervision whose children run, as runs 1, 2, ..."""
    supervision = Supervision(Policy(**policy), [ChildSpec(key, restart) for key in keys])
    supervision.step(Begun(), 0.0)
    for run, key in enumerate(keys, 1):
        supervision.step(ChildStarted(key, run), 0.0)
    return supervision


# -- invalid configurations


@pytest.mark.parametrize(
    ("policy", "text"),
    [
        ({"strategy": "one_for_many"}, "strategy is 'one_for_many'"),
        ({"auto_shutdown": "always"}, "auto_shutdown is 'always'"),
        ({"intensity": -1}, "intensity is -1"),
        ({"intensity": 1.5}, "intensity is 1.5"),
        ({"intensity": True}, "intensity is True"),
        ({"period": 0}, "period is 0"),
        ({"period": -2.0}, "period is -2.0"),
        ({"period": float("inf")}, "period is inf"),
        ({"period": "5"}, "period is '5'"),
    ],
)
def test_invalid_policy_is_rejected_with_the_option_name(policy: dict[str, Any], text: str) -> None:
    with pytest.raises(ConfigError, match=text):
        Policy(**policy)


def test_invalid_child_specs_are_rejected_with_the_child_name() -> None:
    seldom: Any = "seldom"
    with pytest.raises(ConfigError, match="restart of child 'a' is 'seldom'"):
        ChildSpec("a", seldom)
    with pytest.raises(ConfigError, match="child 'a' is permanent"):
        ChildSpec("a", "permanent", significant=True)
    with pytest.raises(ConfigError, match="child 'a' is significant.*auto_shutdown"):
        Supervision(Policy(), [ChildSpec("a", "transient", significant=True)])
    with pytest.raises(ConfigError, match="two children have the name 'a'"):
        Supervision(Policy(), [ChildSpec("a"), ChildSpec("a")])


# -- names: when an ended run is released


def test_ended_run_is_released_after_its_successor_is_started() -> None:
    supervision = running("a")
    assert supervision.step(ChildEnded("a", 1, "boom"), 1.0) == [
        ReportRestart("a", "boom", 1),
        StartChild("a", 2),
        Release("a", 1),
    ]


def test_one_for_all_releases_each_ended_run_as_its_successor_starts() -> None:
    supervision = running("a", "b", strategy="one_for_all")
    assert supervision.step(ChildEnded("a", 1, "boom"), 1.0) == [ReportRestart("a", "boom", 1), StopChild("b", 2)]
    assert supervision.step(ChildEnded("b", 2, "shutdown"), 1.0) == [StartChild("a", 3), Release("a", 1)]
    assert supervision.step(ChildStarted("a", 3), 1.0) == [StartChild("b", 4), Release("b", 2)]


def test_child_that_is_not_restarted_is_released_immediately() -> None:
    supervision = running("a", restart="transient")
    assert supervision.step(ChildEnded("a", 1, "normal"), 1.0) == [Release("a", 1)]
    assert supervision.spec("a") == ChildSpec("a", "transient")
    assert supervision.states == {"a": ChildState.STOPPED}


def test_failed_start_is_released_when_the_next_attempt_begins() -> None:
    supervision = running("a", intensity=3)
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    assert supervision.step(ChildEnded("a", 2, "OSError: no"), 1.0) == [TryAgain("a", 2)]
    assert supervision.step(RetryDue("a", 2), 1.0) == [
        ReportRestart("a", "OSError: no", 2),
        StartChild("a", 3),
        Release("a", 2),
    ]


def test_children_stopped_for_a_restart_are_released_when_it_is_abandoned() -> None:
    supervision = running("a", "b", "c", strategy="one_for_all", intensity=3)
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    supervision.step(ChildEnded("c", 3, "shutdown"), 1.0)
    supervision.step(ChildEnded("b", 2, "shutdown"), 1.0)
    assert supervision.step(ChildEnded("a", 4, "OSError: no"), 1.0) == [TryAgain("a", 4)]
    assert supervision.step(StopRequested(1, "a"), 1.0) == [
        Release("b", 2),
        Release("c", 3),
        Release("a", 4),
        Answer(1, "ok"),
    ]
    assert supervision.step(RetryDue("a", 4), 1.0) == []
    assert supervision.step(RestartRequested(2, "c"), 1.0) == [StartChild("c", 5)]


def test_deleting_a_child_that_awaits_a_group_restart_releases_its_run() -> None:
    supervision = running("a", "b", strategy="one_for_all", intensity=3)
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    supervision.step(ChildEnded("b", 2, "shutdown"), 1.0)
    supervision.step(ChildEnded("a", 3, "OSError: no"), 1.0)
    assert supervision.step(DeleteRequested(1, "b"), 1.0) == [Release("b", 2), Answer(1, "ok")]
    assert supervision.spec("b") is None
    assert supervision.step(RetryDue("a", 3), 1.0)[1:] == [StartChild("a", 4), Release("a", 3)]


# -- events in any order


def test_events_of_an_earlier_run_or_unknown_child_are_ignored() -> None:
    supervision = running("a", "b", intensity=3)
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    supervision.step(ChildStarted("a", 3), 1.0)
    for stale in (ChildEnded("a", 1, "boom"), ChildStarted("a", 1), RetryDue("a", 1), RetryDue("a", 3)):
        assert supervision.step(stale, 1.0) == []
    assert supervision.step(ChildEnded("z", 1, "boom"), 1.0) == []
    assert supervision.step(ChildStarted("z", 9), 1.0) == []
    assert supervision.states == {"a": ChildState.RUNNING, "b": ChildState.RUNNING}


def test_duplicate_child_ended_event_is_ignored() -> None:
    supervision = running("a", "b")
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    assert supervision.step(ChildEnded("b", 2, "boom"), 1.0) == []
    assert supervision.step(ChildEnded("b", 2, "boom"), 1.0) == []
    assert supervision.states == {"a": ChildState.STARTING, "b": ChildState.ENDED}


def test_a_request_waits_for_the_restart_under_way() -> None:
    supervision = running("a", "b")
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    assert supervision.step(StopRequested(7, "a"), 1.0) == []
    assert supervision.step(ChildStarted("a", 3), 1.0) == [StopChild("a", 3)]
    assert supervision.step(ChildEnded("a", 3, "shutdown"), 1.0) == [Release("a", 3), Answer(7, "ok")]


def test_child_that_ends_while_its_stop_request_is_queued_is_not_restarted() -> None:
    supervision = running("a", "b")
    supervision.step(StopRequested(1, "b"), 1.0)
    supervision.step(StopRequested(2, "a"), 1.0)
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    assert supervision.step(ChildEnded("b", 2, "shutdown"), 1.0) == [
        Release("b", 2),
        Answer(1, "ok"),
        Release("a", 1),
        Answer(2, "ok"),
    ]


def test_requests_for_a_child_awaiting_a_retry_are_refused() -> None:
    supervision = running("a", intensity=3)
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    supervision.step(ChildEnded("a", 2, "OSError: no"), 1.0)
    assert supervision.step(RestartRequested(1, "a"), 1.0) == [Answer(1, "restarting")]
    assert supervision.step(DeleteRequested(2, "a"), 1.0) == [Answer(2, "restarting")]
    assert supervision.step(StartRequested(3, ChildSpec("a")), 1.0) == [Answer(3, "already_present")]
    assert supervision.states == {"a": ChildState.RESTARTING}


def test_restarts_at_the_very_end_of_the_period_still_count() -> None:
    for late, is_over in ((5.0, True), (5.01, False)):
        supervision = running("a", intensity=1, period=5.0)
        supervision.step(ChildEnded("a", 1, "boom"), 1.0)
        supervision.step(ChildStarted("a", 2), 1.0)
        effects = supervision.step(ChildEnded("a", 2, "boom"), 1.0 + late)
        assert (effects[-1] == EndSupervisor("intensity")) is is_over


# -- shutdown during another operation


def test_a_child_that_is_being_started_is_stopped_with_the_supervisor() -> None:
    supervision = running("a", "b")
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    assert supervision.step(ShutdownRequested(), 1.0) == [StopChild("b", 2)]
    assert supervision.step(ChildStarted("a", 3), 1.0) == []
    assert supervision.step(ChildEnded("b", 2, "shutdown"), 1.0) == [Release("b", 2), StopChild("a", 3)]
    assert supervision.step(ChildEnded("a", 3, "shutdown"), 1.0) == [Release("a", 3), EndSupervisor("requested")]


def test_a_start_that_succeeds_while_it_is_being_stopped_changes_nothing() -> None:
    supervision = running("a")
    supervision.step(ChildEnded("a", 1, "boom"), 1.0)
    assert supervision.step(ShutdownRequested(), 1.0) == [StopChild("a", 2)]
    assert supervision.step(ChildStarted("a", 2), 1.0) == []
    assert supervision.step(ChildEnded("a", 2, "shutdown"), 1.0) == [Release("a", 2), EndSupervisor("requested")]


def test_a_child_that_is_being_stopped_is_not_stopped_twice() -> None:
    supervision = running("a", "b")
    assert supervision.step(StopRequested(1, "b"), 1.0) == [StopChild("b", 2)]
    assert supervision.step(ShutdownRequested(), 1.0) == [Answer(1, "closing")]
    assert supervision.step(ChildEnded("b", 2, "shutdown"), 1.0) == [Release("b", 2), StopChild("a", 1)]


def test_requests_during_shutdown_are_answered_with_closing() -> None:
    supervision = running("a", "b")
    supervision.step(StartRequested(1, ChildSpec("c")), 1.0)
    supervision.step(StopRequested(2, "a"), 1.0)
    supervision.step(ChildEnded("b", 2, "boom"), 1.0)
    assert supervision.step(ShutdownRequested(), 1.0) == [
        Answer(1, "closing"),
        Answer(2, "closing"),
        StopChild("c", 3),
    ]
    assert supervision.step(DeleteRequested(3, "a"), 1.0) == [Answer(3, "closing")]
    assert supervision.step(RetryDue("a", 1), 1.0) == []
    assert supervision.step(ShutdownRequested(), 1.0) == []
    assert supervision.step(ChildEnded("c", 3, "killed"), 1.0) == [Release("c", 3), Release("b", 2), StopChild("a", 1)]
    assert supervision.step(ChildEnded("a", 1, "shutdown"), 1.0) == [Release("a", 1), EndSupervisor("requested")]
    assert supervision.step(StopRequested(4, "a"), 1.0) == [Answer(4, "closing")]
    assert supervision.step(ShutdownRequested(), 1.0) == []


def test_pending_request_is_answered_with_closing_when_the_initial_start_fails() -> None:
    supervision = Supervision(Policy(), [ChildSpec("a")])
    supervision.step(Begun(), 0.0)
    assert supervision.step(StartRequested(1, ChildSpec("b")), 0.0) == []
    assert supervision.step(ChildEnded("a", 1, "OSError: no"), 0.0) == [
        Answer(1, "closing"),
        Release("a", 1),
        FinishInit("a"),
    ]
