from math import inf

from clusterkit.jobs.backlog import RESERVATION, Backlog, Demand
from clusterkit.jobs.records import JobRecord


def filled(**jobs):
    backlog = Backlog()
    for job_id, fields in jobs.items():
        backlog.put(job_id, "1", JobRecord(**{"name": "f", **fields}))
    return backlog


def drain(backlog, limit=0, takes_suspect=True, has_other=False):
    demand = Demand("w", {"f": ("v1", limit), "g": ("v1", 0)}, takes_suspect)
    return "".join(offer.id for offer in iter(lambda: backlog.take(demand, 0.0, lambda *_: has_other), None))


def test_priority_then_age_and_never_early():
    backlog = filled(
        a={"enqueued": 1.0}, b={"name": "g", "enqueued": 2.0}, c={"priority": 1, "enqueued": 3.0}, d={"due": 9.0}
    )
    assert (backlog.advance(5.0, 0.0), backlog.oldest("f")) == (4.0, (1.0, "a"))
    assert drain(backlog) == "cab"
    backlog.put("a", "1", JobRecord("f"))  # the same version stays reserved
    assert (backlog.advance(9.0, 0.0), drain(backlog)) == (RESERVATION, "d")
    assert (backlog.advance(9.0, RESERVATION), drain(backlog)) == (inf, "cabd")
    backlog.withdraw(lambda worker: worker == "w")
    assert drain(backlog) == "cabd"


def test_limits_suspects_and_versions():
    assert drain(filled(a={"state": "running"}, b={}, c={}), limit=2) == "b"
    assert drain(filled(a={"losses": 2}, b={}), takes_suspect=False) == "b"
    assert (drain(filled(a={"avoid": "v1"}), has_other=True), drain(filled(a={"avoid": "v1"}))) == ("", "a")


def test_every_state_is_counted_and_removed():
    states = {"a": "running", "b": "running", "c": "done", "d": "proposed"}
    backlog = filled(**{k: {"state": v} for k, v in states.items()}, e={"due": 9.0}, f={}, g={"args": bytes(999)})
    assert (drain(backlog, limit=3), backlog.unfinished["g"].is_whole) == ("f", False)
    assert backlog.counts() == {"f": {"running": 2, "done": 1, "scheduled": 1, "waiting": 2}}
    for job_id in "abcdefgh":
        backlog.remove(job_id)
    assert (backlog.counts(), backlog.running, backlog.proposed, backlog.oldest("f")) == ({}, {}, {}, None)
