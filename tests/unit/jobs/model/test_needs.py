"""A job that needs a feature goes only to workers that have it, whichever release has written its record or its row."""

from collections import Counter

import pytest

from clusterkit.jobs.model import transitions
from clusterkit.jobs.model.backlog import Demand, JobBacklog, Terms, lane_of, offer_of
from clusterkit.jobs.model.index_plan import Summary, offer_in, row_of
from clusterkit.jobs.model.records import FEATURES, HISTORY, VALUES, JobRecord, dump, load

NEEDY = transitions.require(JobRecord("f", generation="g", avoid="v0"), HISTORY)


@pytest.mark.parametrize("state", ["waiting", "running", "failed", "cancelled"])
def test_the_needs_follow_the_stored_name_until_the_job_is_done(state):
    record = transitions.require(NEEDY._replace(state=state), VALUES)
    assert dump(record)[:2] == [2, f"f\t{HISTORY} {VALUES}"]
    assert load(JobRecord, "", dump(record)) == record
    assert dump(transitions.succeed(record, b"", 1.0))[:2] == [1, "f"]


def test_needs_survive_a_retry_and_can_be_withdrawn():
    assert transitions.retry(NEEDY._replace(state="failed"), 1.0).needs == HISTORY
    assert transitions.require(NEEDY, HISTORY, is_needed=False).needs == ""


@pytest.mark.parametrize(
    ("features", "expected"), [("", "a"), (VALUES, "a"), (FEATURES, "ab"), (f"+x {HISTORY}", "abc")]
)
def test_a_worker_gets_the_jobs_whose_needs_it_meets(features, expected):
    backlog, demand = JobBacklog(), Demand("w", {"f": Terms("v1", features=features)})
    for job_id, record in {"c": transitions.require(NEEDY, "+x"), "b": NEEDY, "a": JobRecord("f")}.items():
        backlog.put(offer_of(job_id, "1", record), 5.0)
    offers = iter(lambda: backlog.take(demand, 5.0, 0.0, lambda *_: False), None)
    assert "".join(offer.id for offer in offers) == expected


def test_a_row_of_the_index_has_the_stored_name_with_its_needs():
    row = row_of("j/", "1", NEEDY, 5.0)
    assert row == row_of("j/", "1", NEEDY._replace(name=dump(NEEDY)[1], needs=""), 5.0)
    outline = offer_in(row, None).record
    assert (outline.name, lane_of(outline)) == ("f", lane_of(NEEDY))
    assert Summary(Counter([row.group])).groups == {("waiting", "f", lane_of(NEEDY)): 1}
