"""A blocking job, in a thread or a process, whose call has expired; and the command that finishes it."""

import asyncio
import subprocess
import sys

import pytest

from clusterkit import Config, GenServer, JobFailed, Node, call, current_job, job


class Account(GenServer):
    balance: int

    @call
    async def deposit(self, amount: int) -> int:
        self.balance += amount
        return self.balance


def pay() -> int:
    return current_job().sync.actors(Account).idempotent(current_job().id, keep=0.001)["ada"].deposit(1)


@job(retries=0)
def in_a_thread(flag: str) -> int:
    open(flag).close()  # noqa: PTH123
    return pay()


@job(retries=0, process=True)
def in_a_process(flag: str) -> int:
    open(flag).close()  # noqa: PTH123
    return pay()


@pytest.mark.slow
@pytest.mark.parametrize("function", [in_a_thread, in_a_process])
async def test_the_job_fails_until_an_operator_lets_it_repeat_its_calls(function, tmp_path):
    database, flag = f"sqlite:///{tmp_path}/bank.db", tmp_path / "fixed"
    async with Node("bank", database=database, config=Config(call_timeout=60)) as node:
        node.actors(Account)
        node.jobs.work(function)
        handle = await node.jobs.enqueue(function, str(flag))
        with pytest.raises(JobFailed, match="FileNotFoundError"):
            await handle.result()

        flag.touch()
        await handle.retry()
        with pytest.raises(JobFailed, match=r"ResultLost.*repeat_calls"):
            await handle.result()

        command = [sys.executable, "-m", "clusterkit", "jobs", "retry", "--repeat-calls", "--database", database]
        for words, code in (["--all"], 2), ([handle.id], 0):
            done = await asyncio.to_thread(subprocess.run, command + words, capture_output=True, timeout=60)
            assert done.returncode == code, done.stderr
        assert await handle.result() == 1
