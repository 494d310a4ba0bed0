"""A member may run hundreds of job functions."""

from unittest.mock import patch

import pytest

from clusterkit import job
from clusterkit.jobs.member import Declarations
from clusterkit.testing import SimCluster


@pytest.mark.simulation(seed=1)
async def test_a_new_schedule_checks_their_pool_once_and_not_once_for_each():
    jobs = [job(name=f"report-{number}")(lambda: None) for number in range(20)]
    async with SimCluster(1) as sim:
        sim["a"].jobs.work(*jobs)
        with patch.object(Declarations, "with_slots", autospec=True, side_effect=Declarations.with_slots) as check:
            await sim["a"].jobs.cron(jobs[0], every=600, work=False)
        assert check.call_count == 1
        assert (await sim["a"].jobs.schedule("report-0")).job == "report-0"
