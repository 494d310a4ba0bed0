"""A worker of 0.11.0 whose package is upgraded on disk exchanges pickles with children of this release."""

import pickle
from importlib import import_module

import pytest

from clusterkit.processes.logs import Logged, Loggers
from clusterkit.processes.packed_errors import PackedError
from clusterkit.processes.surroundings import Surroundings


def pickled(module, name):
    """Return the pickle of a class, in the protocol that consists of plain lines."""
    return f"cclusterkit.jobs.forked.{module}\n{name}\np0\n.".encode()


@pytest.mark.parametrize(
    ("kind", "module"), [(Logged, "logs"), (PackedError, "packed_errors"), (Surroundings, "surroundings")]
)
def test_a_child_sends_and_reads_classes_under_the_names_that_the_worker_knows(kind, module):
    assert pickle.dumps(kind, protocol=0) == pickled(module, kind.__name__)
    assert pickle.loads(pickled(module, kind.__name__)) is kind


def test_a_child_reads_the_workers_log_settings():
    assert pickle.loads(pickled("logs", "Loggers")) is Loggers


def test_the_entry_points_that_the_worker_starts_exist():
    spawning = import_module("clusterkit.jobs.forked.spawning")
    assert callable(spawning.run_nursery)
    assert callable(spawning.run_child)
