"""`clusterkit workers restart`: spreading, and workers that wait."""

import asyncio
from collections import Counter

import pytest

from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.ask.transfer import TransferClient
from clusterkit.cli.commands.workers import restart_one
from clusterkit.portal.scheduler import Agent, Task
from tests.conftest import eventually
from tests.integration.cli.test_cli_commands import piped
from tests.integration.portal.scheduler_hosts import LEASE, scheduler
from tests.integration.portal.test_workers_command import Scripted


@pytest.mark.slow
async def test_twelve_workers_of_one_host_spread_over_three_with_one_down_at_a_time(tmp_path):
    tasks = {"nap": Task(("sleep", "600"))}
    async with (
        scheduler(tmp_path, [], tasks) as (url, keys, transfer),
        Agent("one", tasks, keys, tmp_path / "one", lease=LEASE) as one,
    ):

        def running():
            return Counter(row["host"] for row in transfer.workers() if row["state"] == "running")

        def restart(*words):
            words = "-t", "60", "workers", "--url", url, "restart", "--settle", "0", *words
            return asyncio.create_task(asyncio.to_thread(piped, *words, within=180))

        await eventually(transfer.hosts, 60)
        await transfer.create("nap", 12)
        await eventually(lambda: running() == {"one": 12}, 60)
        async with (
            Agent("two", tasks, keys, tmp_path / "two", lease=LEASE) as two,
            Agent("three", tasks, keys, tmp_path / "three", lease=LEASE) as three,
        ):
            await eventually(lambda: len(transfer.hosts()) == 3, 60)
            assert ((await restart("nap-1")).code, running()) == (0, {"one": 12})
            spreading, totals = restart("--task", "nap", "--spread"), set()
            while not spreading.done():
                totals |= {one.count + two.count + three.count, running().total()}
                await transfer.wait_for_change(transfer.changes, 0.05)
            assert (spreading.result().code, running()) == (0, {"one": 4, "two": 4, "three": 4})
            assert totals == {11, 12}
        with pytest.raises(Failure, match="spread"):
            await asyncio.to_thread(TransferClient(url, None, 60, None).send, "restart", {"worker": "", "spread": "no"})


def test_a_restart_waits_for_a_first_start():
    assert restart_one(Scripted({"state": "waiting"}, {"state": "running", "pid": 2}), "w", 60, 0)["pid"] == 2


def test_a_restart_gives_up_on_a_worker_that_keeps_exiting_as_before():
    client = Scripted({"state": "waiting", "restarts": 1})
    client.send = lambda *_: {"former": {"state": "waiting", "restarts": 5}}
    with pytest.raises(Failure) as raised:
        restart_one(client, "w", 1, 0)
    assert raised.value.exit_code == ExitCode.REFUSED
