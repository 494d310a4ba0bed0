"""Our own objects open whole from the pickles that 0.2.0 and 0.3.0 have left in Django's cache. Never regenerate them."""

import json
import pickle
from base64 import b64decode
from dataclasses import asdict, is_dataclass
from pathlib import Path

import pytest

from clusterkit import FailJob, HashRing, JobInfo, ProcessDied, VectorClock
from clusterkit.contrib.django.values import unpack
from clusterkit.jobs import JobCounts, JobProgress

pytestmark = pytest.mark.stored

SAMPLES = json.loads((Path(__file__).with_name("samples") / "pickles.json").read_text())


def cached(release):
    return {name: unpack(b64decode(packed)) for name, packed in SAMPLES[release].items()}


@pytest.mark.parametrize("release", SAMPLES)
def test_each_object_has_its_class_and_all_its_fields(release):
    for name, value in cached(release).items():
        assert type(value).__name__ == name
        if is_dataclass(value):
            assert type(value)(**{field: getattr(value, field) for field in asdict(value)}) == value


@pytest.mark.parametrize("release", SAMPLES)
def test_stored_fields_have_their_values_and_later_ones_their_defaults(release):
    values, worker = cached(release), f"mk{release[2]}-1"
    info, schedule, status = values["JobInfo"], values["ScheduleInfo"], values["StoreStatus"]
    assert isinstance(info, JobInfo)
    assert (info.name, info.state, info.args, info.worker, info.unique_key) == ("report", "running", [7], worker, None)
    assert info.progress == values["JobProgress"] == JobProgress(1.0, 2.0, "half")
    assert values["JobCounts"] == JobCounts("nightly", 0, 0, 0, 0, 0, 0, [worker], None, 0.0)
    assert (schedule.expression, schedule.members, schedule.saved) == ("0 3 * * *", [worker], False)
    assert (status.unavailable, status.refused) == (0, ())
    assert (values["Member"].node, values["NodeId"].name, values["Item"].value) == (values["NodeId"], worker, 1)
    assert values["VectorClock"] == VectorClock().increment("a")
    assert values["HashRing"].find("key") == HashRing(["a"]).find("key")


def test_steps_and_failures_open():
    values = cached("0.3.0")
    assert (values["StepInfo"].name, values["StepInfo"].result, values["StepInfo"].error) == ("first", 1, None)
    assert (type(values["FailJob"]), values["FailJob"].args) == (FailJob, ("declined",))
    assert (type(values["ProcessDied"]), values["ProcessDied"].args) == (ProcessDied, ("killed",))


def test_a_missing_class_of_the_program_is_reported_as_by_pickle():
    with pytest.raises(ModuleNotFoundError, match="shop_that_moved"):
        unpack(pickle.dumps(Path, 0).replace(Path.__module__.encode(), b"shop_that_moved"))
