"""examples/nightly.py declares its schedule, and makes a report on request."""

from starlette.testclient import TestClient

from examples import nightly


def test_a_report_is_made(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "local"))
    with TestClient(nightly.app) as client:
        report = tmp_path / client.post("/").text.split()[1]
        [schedule] = client.portal.call(nightly.app.state.node.jobs.schedules)
    assert report.read_text() == "all is well\n"
    assert (schedule.job, schedule.timezone) == ("make_report", "Europe/Berlin")
