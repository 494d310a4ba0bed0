"""Idempotent calls in a ring with the previous release, which calls first, and holds the key after a rollback."""

import asyncio

import pytest

from clusterkit import IdReused, ResultLost
from clusterkit.core.kernel.turns import RUNS_SINCE
from clusterkit.runtime import wall_time
from clusterkit.services.keyed.model.snapshot import ActorSnapshot, Alarm, pack_snapshot
from tests.integration.releases.receipt_app import Account, Payment, member
from tests.integration.support.store_members import run_release, unpack_previous

pytestmark = pytest.mark.slow

RUN = "-c", "from tests.integration.releases.receipt_app import run; run()"


async def check_repeats(accounts):
    assert await accounts.idempotent("new")["ada"].book(Payment(10)) == 10
    assert await accounts.idempotent("old")["ada"].book(Payment(20)) == 30
    with pytest.raises(IdReused):
        await accounts.idempotent("old")["ada"].book(Payment(20, "rent"))

    with RUNS_SINCE.set(wall_time() - 3 * 86_400):  # as in a job that first ran three days ago
        assert await accounts.idempotent("old")["ada"].book(Payment(20)) == 30
        with pytest.raises(ResultLost) as raised:
            await accounts.idempotent("unknown")["ada"].book(Payment(40))
    assert (raised.value.reason, await accounts["ada"].book(Payment(0))) == ("expired", 30)


async def test_each_release_answers_the_repeats_of_the_other(tmp_path):
    release = unpack_previous(tmp_path)
    async with member("first", tmp_path) as node:
        await node.ring.join("bank")
        accounts = node.actors(Account)
        await accounts.idempotent("new")["ada"].book(Payment(10))
        await run_release(release, *RUN, "caller", str(tmp_path), node.id.address)
        await check_repeats(accounts)

    async with member("second", tmp_path) as node:
        await node.ring.join("bank")
        suspect = {"add_interest": Alarm(wall_time(), None, 1, wall_time(), losses=1, is_running=True)}
        await node.store("clusterkit.actors.Account").put("bob", pack_snapshot(ActorSnapshot(1, b"\x80", {}, suspect)))
        await node.store("clusterkit.alarms.Account").put("bob", None)
        accounts = node.actors(Account, hold=False)
        holding = asyncio.create_task(run_release(release, *RUN, "holder", str(tmp_path), node.id.address))
        try:
            await check_repeats(accounts)
            async with asyncio.timeout(60):
                while await accounts["bob"].book(Payment(0)) != 1:
                    await asyncio.sleep(0.05)
        finally:
            (tmp_path / "stop").touch()
            await holding
