"""The law of saved state: stopping an actor by key and loading it again changes nothing that its callers can see.

A seed generates a class and a program, which is a sequence of scenes with calls, tasks and alarms. The program runs once
straight through, and once while its actor is stopped, moved or killed at generated times. After each scene the caller reads
everything. The two runs must agree, except in a field that a warning has named. In the straight run, every scene must
take effect.

The guide states which losses are possible, and the program allows for those. It repeats a call that has failed. It is not
interrupted before a task has made its change, and not killed in the time that a save may take.
"""

import pytest

from clusterkit import GenServer
from clusterkit.services.keyed.fields.schema import Schema
from clusterkit.services.keyed.state.changes import ChangeTracker, Unsaved
from clusterkit.services.keyed.state.saving import Saver
from tests.simulation.keyed.keyed_law import compare_runs


def violations(seed, caplog):
    caplog.clear()
    straight, differences = compare_runs(seed, lambda: caplog.text)
    undone = [number for number, seen in enumerate(straight) if f"'scene {number}'" not in seen["journal"]]
    return differences + [f"scene {number} has no effect in the straight run" for number in undone]


@pytest.mark.law
@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, 1, 2, 3, 4, 5, 10, 16])
def test_callers_cannot_tell_that_an_actor_was_stopped_moved_or_killed(seed, caplog):
    assert violations(seed, caplog) == []


@pytest.mark.long
@pytest.mark.repeats("test_callers_cannot_tell_that_an_actor_was_stopped_moved_or_killed")
@pytest.mark.timeout(3600)
def test_the_law_holds_for_hundreds_of_seeds(caplog):
    assert {seed: found for seed in range(500) if (found := violations(seed, caplog))} == {}


def save_half_an_alarm(self, request, *, is_error):
    return None if self.commit() else self.state.when_saved


JOURNAL = "journal is"
FAULTS = {  # each with the value that it changes, and a seed that finds it
    "a running task is not saved": (JOURNAL, 2, Saver, "save_in_background", lambda self: False),
    "a task is not saved when it ends": (JOURNAL, 16, Saver, "task_ended", lambda self, task: None),
    "a task's change waits for the next handler": (JOURNAL, 2, Saver, "before_handler", lambda *_: None),
    "a task saves half a handler": (JOURNAL, 2, Saver, "_in_turn", False),
    "a reply saves half an alarm": (JOURNAL, 1, Saver, "barrier_for", save_half_an_alarm),
    "a writer does not wait for the alarm": (JOURNAL, 10, ChangeTracker, "unsaved", lambda _, **__: Unsaved.TURN),
    "save_state does not save": ("outside is", 0, Saver, "_save_whole", lambda self: None),
    "a loss is not reported": ("fragile is", 4, Schema, "take_warnings", lambda self: []),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_breaks_the_law(fault, plants, caplog):
    rule, first, *patch = FAULTS[fault]
    plants.setattr(*patch)
    plants.find(rule, lambda seed: violations(seed, caplog), range(first, first + 40))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(caplog, plants):
    plants.setattr(GenServer, "set_alarm", lambda *_, **__: None)
    plants.find("has no effect", lambda seed: violations(seed, caplog), [1])
