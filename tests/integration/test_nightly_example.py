"""examples/nightly.py: four web workers make one report, though one of them is stopped in the middle for over its lease."""

import asyncio
import os
import signal
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

from examples import nightly
from tests.integration.web_servers import PATIENCE, own_group, serve

own_group = pytest.fixture(autouse=True)(own_group)


@pytest.mark.timeout(3 * PATIENCE)
async def test_the_report_is_written_once(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = tmp_path / "reports"
    folder.mkdir()
    monkeypatch.setenv("REPORTS", str(folder))
    patient = ("--timeout-worker-healthcheck", "600")  # else uvicorn kills a stopped worker
    app = "tests.integration.nightly_app:app"
    async with (
        serve("uvicorn", "--port", "0", "--workers", "4", *patient, app) as server,
        httpx.AsyncClient(
            base_url=server.url, transport=httpx.AsyncHTTPTransport(retries=8), trust_env=False, timeout=PATIENCE
        ) as client,
        asyncio.TaskGroup() as tasks,
    ):
        first = tasks.create_task(client.post("/"))
        async with asyncio.timeout(PATIENCE):
            while not (folder / "stopped").exists() or not (stopped := (folder / "stopped").read_text()):
                await asyncio.sleep(0.01)
            while not list(folder.glob("report-*.txt")):  # the stopped worker answers nobody: ask until another does
                await asyncio.wait([tasks.create_task(client.post("/"))], timeout=1.0)
        os.kill(int(stopped), signal.SIGCONT)
        assert "was lost" in (await first).text
        assert "found it done" in (await client.post("/")).text
    [report] = folder.glob("report-*.txt")
    assert report.read_text() == "all is well\n"
    assert stopped not in (folder / "written").read_text().split()


@pytest.mark.simulation(limit=10 * 86_400)
async def test_a_report_that_fails_is_logged_and_the_next_night_comes(caplog):
    nights = asyncio.Queue()

    async def once(name, job):
        nights.put_nowait(name)
        raise OSError("the disk is full")

    app = SimpleNamespace(state=SimpleNamespace(node=SimpleNamespace(once=once)))
    async with nightly.scheduler(app):
        await nights.get()
        await nights.get()
    assert "the disk is full" in caplog.text
