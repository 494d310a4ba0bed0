"""What a member without Django reports about the outboxes that another worker drains."""

import pytest

from clusterkit.jobs.model.outbox import OUTBOX
from clusterkit.jobs.transactions import drainer
from clusterkit.node.admin.status.health import outbox_problems
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


async def test_a_worker_that_does_not_answer_is_no_empty_outbox(monkeypatch):
    monkeypatch.setattr(drainer.django, "aliases", list)
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        await jobs._table.store.put(OUTBOX + "django:default", [1])
        monkeypatch.setattr(jobs._drainer, "_django_worker", lambda: drainer.Address(None, drainer.SERVER))
        [problem] = outbox_problems(await jobs._drainer.reports(), 30)
    assert (problem["node"], problem["what"]) == ("outbox django:default", "committed jobs may be waiting")
    assert "NoSuchServer" in problem["why"]
