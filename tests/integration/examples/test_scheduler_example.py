"""examples/scheduler: 30 workers on three hosts go on while an agent, a worker and a Portal are killed."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from clusterkit.cli.ask.cookie import new_cookie
from clusterkit.runtime import Tasks
from examples.scheduler import run
from tests.integration.support.web_servers import TIMEOUT

MARK = "SCHEDULER_TEST"  # a variable that all processes of this test inherit
LEASE = 16.0  # seconds: a busy machine must not look like a dead host


def processes(mark: str) -> dict[int, dict[str, str]]:
    """The environments of the processes of this test."""
    found = {}
    for process in psutil.process_iter():
        with suppress(psutil.Error):
            environment = process.environ()
            if environment.get(MARK) == mark and process.pid != os.getpid():
                found[process.pid] = environment
    return found


def doubles(mark: str) -> list[str]:
    """The workers that run on two hosts at this moment."""
    places: dict[str, dict[str, int]] = {}
    for pid, environment in processes(mark).items():
        if "CLUSTERKIT_WORKER" in environment:
            places.setdefault(environment["CLUSTERKIT_WORKER"], {})[environment["CLUSTERKIT_AGENT"]] = pid
    return [name for name, hosts in places.items() if len(hosts) > 1 and all(map(still_runs, hosts.values()))]


def still_runs(pid: int) -> bool:
    """Whether a process has not ended since it was found: looking at all takes time."""
    try:
        return psutil.Process(pid).status() != psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return False


async def watch(mark: str, seen: list[str]) -> None:
    while True:
        seen += await asyncio.to_thread(doubles, mark)
        await asyncio.sleep(0.25)


@pytest.mark.slow
@pytest.mark.timeout(6 * TIMEOUT)
async def test_the_desired_number_runs_whatever_is_killed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    mark = str(tmp_path)
    monkeypatch.setenv(MARK, mark)
    monkeypatch.setenv("CLUSTERKIT_COOKIE", await new_cookie())
    monkeypatch.setattr(run, "TIMEOUT", TIMEOUT)
    hosts, watching, seen = run.Hosts(tmp_path, LEASE), Tasks("watch"), list[str]()
    try:
        await hosts.start()
        watching.spawn(watch(mark, seen), "doubles")
        await run.play(hosts)
        assert len(processes(mark)) > run.WORKERS
    finally:
        await watching.aclose()
        await hosts.end()
    assert capsys.readouterr().out.count("30 workers run after") == 4
    assert seen == []
    async with asyncio.timeout(TIMEOUT):
        while processes(mark):  # the guard of the agent that was killed ends with its lease
            await asyncio.sleep(0.1)
