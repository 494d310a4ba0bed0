"""The reports of a node about its readiness, its certificate and its jobs: metrics, log and status."""

import asyncio
from datetime import UTC, datetime, timedelta

import pytest
import trustme

from clusterkit import TLS, Config, Node, job
from clusterkit.metrics import NodeCollector
from clusterkit.node.admin.status.health import job_problems
from tests.conftest import COOKIE, eventually
from tests.integration.cli.test_status import look
from tests.integration.support.web_servers import isolate_group

QUIET = {"cookie": COOKIE, "config": Config(watchdog=None)}


def gauge(node, name):
    [family] = [family for family in NodeCollector(node).collect() if family.name == f"clusterkit_{name}"]
    return [sample.value for sample in family.samples]


def issue(folder, name, days):
    authority = trustme.CA()
    own = authority.issue_cert(name, not_after=datetime.now(UTC) + timedelta(days=days))
    files = {"own.pem": own.cert_chain_pems[0], "own.key": own.private_key_pem, "authority.pem": authority.cert_pem}
    for file, content in files.items():
        (folder / file).touch(0o600)
        content.write_to_path(folder / file)
    return TLS.from_files(*(folder / file for file in files))


async def test_readiness_is_reported_only_for_a_node_that_wants_a_ring(start_node):
    node = await start_node("a", ring=None)
    assert gauge(node, "node_ready") == []
    assert gauge(node, "certificate_valid_seconds") == []
    await node.ring.join("shop")
    assert gauge(node, "node_ready") == [1]
    waiting = await start_node("b", config=Config(expected_machines=3))
    assert gauge(waiting, "node_ready") == [0]


async def test_an_expired_certificate_is_reported_until_it_is_renewed(tmp_path, caplog):
    async with Node("a@127.0.0.1:0", tls=issue(tmp_path, "a", -1), **QUIET) as node:
        assert "certificate has expired" in caplog.text
        assert gauge(node, "certificate_valid_seconds") == [0]
        issue(tmp_path, "a", 30)
        await eventually(lambda: round(gauge(node, "certificate_valid_seconds")[0] / 86_400) == 30)


@pytest.mark.parametrize("checks_hosts", [False, True])
async def test_a_valid_certificate_is_quiet_and_is_not_read_for_each_scrape(checks_hosts, tmp_path, caplog):
    tls = issue(tmp_path, "web1", 30)
    tls.client.check_hostname = checks_hosts
    async with Node("shop-web1-1@127.0.0.1:0", tls=tls, **QUIET) as node:
        for _ in range(20):
            days = [round(left / 86_400) for left in gauge(node, "certificate_valid_seconds")]
            assert days == [30] or (checks_hosts and not days)  # some Pythons then refuse a handshake without a host
    assert tls.server.session_stats()["accept"] < 10
    assert "certificate" not in caplog.text


@job
async def overrun() -> None:
    await asyncio.Event().wait()


async def test_a_held_up_schedule_is_listed_and_fails_a_strict_status(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.setattr("clusterkit.jobs.dispatch.schedules._HELD_UP", 0.0)
    monkeypatch.setattr("clusterkit.jobs.dispatch.schedules._HELD_UP_CHECK", 0.0)
    config = Config(watchdog=None, job_drain_timeout=0.1)
    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db", cookie=COOKIE, config=config) as node:
        await node.jobs.cron(overrun, every=1)
        await eventually(lambda: gauge(node, "schedules_held_up") == [1])
        status = await look(node)
        [[problem]] = [row["problems"] for row in status["rows"] if row["name"] == "jobs"]
        assert "overrun" in problem["why"]
        assert (status["well"], status["attention"]) == (True, ["jobs"])
        assert gauge(node, "jobs_paused") == [0]
        await node.jobs.pause(overrun)
        await eventually(lambda: gauge(node, "jobs_paused") == [1])


def test_the_advice_for_a_backlog_names_limits():
    counts = {"name": "mail", "waiting": 9, "workers": ["a"], "oldest_age": 400, "oldest_id": "7"}
    [problem] = job_problems([counts | {"paused": False, "unfit": 0, "unserved": []}], 300)
    assert "limit" in problem["why"]
