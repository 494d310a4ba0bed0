"""Queues in records, leases, lines and counts, and their stored forms."""

import pytest

from clusterkit import ConfigError
from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.backlog import Demand, JobBacklog, Terms, lane_of, offer_of
from clusterkit.jobs.model.index_plan import offer_in, row_of
from clusterkit.jobs.model.info import JobGroupCount, count_jobs, describe_job
from clusterkit.jobs.model.queues import UNSTATED, check_queue, check_queues, in_queue, selection_of
from clusterkit.jobs.model.records import FEATURES, JobRecord, WorkerRecord, dump, dump_worker, load, load_worker

MAIL = in_queue(JobRecord("send", needs="+soft"), "mail")
BEFORE, AFTER = [b"", b"", 0, 0.0, 0.0, "", 0, 0.0, 0.0, 3_600.0, 0, 0], ["", 0.0, 0.0, 0.0, 0.0, "", "", ""]


@pytest.mark.stored
def test_the_stored_forms_stay_readable():
    waiting = [1, "send\t+queue=mail +soft", "waiting", *BEFORE, "", *AFTER, b"\xc1{}"]
    done = [1, "send", "done", *BEFORE, '{"done_in":"mail"}', *AFTER, b"\x07"]
    for value, record in ((waiting, MAIL), (done, transitions.succeed(MAIL, b"\x07", 0.0))):
        assert (load(JobRecord, "", value), dump(record)) == (record, value)
        assert describe_job("j", record, 0.0).queue == "mail"
    lease = WorkerRecord({"send": "v1", "other": "v2"}, {}, {"send": frozenset({UNSTATED, "mail"})})
    value = [1, {"send": "v1\t\tmail", "other": "v2"}, {}]
    assert (load_worker("", value), dump_worker(lease)) == (lease, value)


def test_a_job_has_one_queue_also_in_the_index():
    assert (in_queue(MAIL, "bulk").needs, in_queue(MAIL, "")) == ("+queue=bulk +soft", MAIL)
    assert offer_in(row_of("j/", "1", MAIL, 5.0), None).record.queue == "mail"
    assert describe_job("j", JobRecord("send"), 0.0).queue is None


def test_names_are_checked():
    assert check_queues(["mail", "shop.pdf-2", "mail"]) == {"mail", "shop.pdf-2"}
    for name, hint in (("a,b", "one by one"), ("a b", "letters"), (None, "letters")):
        with pytest.raises(ConfigError, match=hint):
            check_queue(name)
    for names in ("mail", [], None):
        with pytest.raises(ConfigError, match="list of names"):
            check_queues(names)


@pytest.mark.parametrize(
    ("queues", "features", "expected"),
    [
        (None, FEATURES, "abc"),
        (None, "+history +values +soft", "a"),
        ({"mail"}, FEATURES, "ab"),
        ({"mailing", "linked"}, FEATURES, "c"),
        ({"default"}, FEATURES, ""),
    ],
)
def test_a_worker_gets_the_jobs_of_its_queues(queues, features, expected):
    selection = queues and selection_of(frozenset(queues), "mail")
    backlog, demand = (
        JobBacklog(),
        Demand("w", {"send": Terms("v1", features=features, selection=selection)}, True, False),
    )
    for job_id, record in {"a": JobRecord("send"), "b": MAIL, "c": in_queue(MAIL, "linked")}.items():
        backlog.put(offer_of(job_id, "1", record), 5.0)
    offers = iter(lambda: backlog.take(demand, 5.0, 0.0, lambda *_: False), None)
    assert "".join(offer.id for offer in offers) == expected


def test_counts_consider_only_the_workers_of_each_queue():
    workers = {
        f"{member}/1": WorkerRecord({"send": version}, {}, {"send": frozenset({queue})})
        for member, version, queue in (("a", "v1", "mail"), ("b", "v2", "idle"))
    }
    tally = [
        JobGroupCount("waiting", "send", lane_of(MAIL._replace(avoid="v1")), 2),
        JobGroupCount("waiting", "send", lane_of(in_queue(MAIL, "bulk")), 3),
        JobGroupCount("failed", "send", lane_of(in_queue(MAIL, "idle")), 4),
        JobGroupCount("waiting", "send", "", 5),
    ]
    [row] = count_jobs(tally, workers, (), 0.0)
    assert (row.workers, row.unfit, row.unserved) == (["a"], 2, ["bulk", "default"])
    assert row.queues == {"bulk": 3, "idle": 0, "mail": 2}
