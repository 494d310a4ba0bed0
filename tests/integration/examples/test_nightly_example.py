"""examples/nightly.py declares its schedule, and makes a report on request."""

from types import SimpleNamespace

import pytest

from examples import nightly

pytestmark = pytest.mark.quick


async def test_a_report_is_made(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    async with nightly.app.router.lifespan_context(nightly.app) as state:
        response = await nightly.report_now(SimpleNamespace(state=SimpleNamespace(**state)))
        [schedule] = await state["node"].jobs.schedules()
    assert (tmp_path / response.body.decode().split()[1]).read_text() == "all is well\n"
    assert (schedule.job, schedule.timezone) == ("make_report", "Europe/Berlin")
