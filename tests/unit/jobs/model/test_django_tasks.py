"""The Django task that a job's record names."""

import pytest

from clusterkit.core.values.payload import encode
from clusterkit.jobs.model.django_tasks import task_in, task_of, title_of
from clusterkit.jobs.model.info import describe_job
from clusterkit.jobs.model.records import JobRecord

QUEUE = "django:default:mail"
CALL = ("shop.tasks.send", "[7]", "{}", 0.0)


def test_a_task_is_named_beside_its_job():
    record = JobRecord(QUEUE, args=encode(CALL), enqueued=1.0)
    info = describe_job("id", record, 2.0)
    assert (info.name, info.task, task_in(QUEUE, CALL)) == (QUEUE, CALL[0], CALL[0])
    assert title_of(record) == "django:default:mail, task shop.tasks.send"
    assert len(task_in(QUEUE, ("x" * 5_000, *CALL[1:]))) == 200


@pytest.mark.parametrize(
    ("name", "args"),
    [("send", encode(CALL)), (QUEUE, encode(["a password"])), (QUEUE, encode(7)), (QUEUE, b""), (QUEUE, b"\xc1")],
)
def test_the_arguments_of_other_jobs_are_not_shown(name, args):
    record = JobRecord(name, args=args, enqueued=1.0)
    assert (task_of(record), title_of(record), describe_job("id", record, 2.0).task) == ("", name, None)
