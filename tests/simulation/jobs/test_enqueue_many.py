"""`enqueue_many` stores batch after batch, and its errors say so."""

import pytest

from clusterkit import UnsupportedPayload
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


async def test_an_error_says_whether_earlier_batches_were_stored():
    async with SimCluster(1) as sim:
        jobs = sim["a"].jobs
        with pytest.raises(UnsupportedPayload) as caught:
            await jobs.enqueue_many("count", [(1,), (object(),)])
        assert (caught.value.executed, await jobs.counts()) == ("no", [])
        with pytest.raises(UnsupportedPayload, match="first 400 jobs") as caught:
            await jobs.enqueue_many("count", [*[(1,)] * 401, (object(),)])
        assert (caught.value.executed, (await jobs.counts())[0].waiting) == ("maybe", 400)
