"""``clusterkit status`` reports a member that cannot use its voters or its etcd, and certificates that expire."""

import asyncio
import ssl
from contextlib import AsyncExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest
import trustme

from clusterkit import Node
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.transport.tls import TLS
from clusterkit.node.admin.status import access_rows as status_access
from clusterkit.node.admin.status.problems import Thresholds
from tests.conftest import COOKIE, QUICK
from tests.integration.cli.test_status import look, row, states
from tests.support.etcd import run_members


async def report_with(node, state):
    async with asyncio.timeout(60):
        while states(report := await look(node)).get("lock backend") != state:
            await asyncio.sleep(0.1)
    return report


async def test_missing_voters_warn_and_then_fail(tmp_path):
    config, nodes = replace(QUICK, voters=["a", "b", "c"]), []
    async with AsyncExitStack() as stack:
        for name in "abc":
            node = Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=config, state_dir=tmp_path / name)
            await stack.enter_async_context(node)
            await node.ring.join("test", [other.id.address for other in nodes])
            nodes.append(node)
        a, b, c = nodes
        await report_with(a, None)
        await c.aclose(leave=True)
        problems = row(await report_with(a, "warn"), "lock backend")["problems"]
        assert {problem["node"] for problem in problems} == {"a", "b"}
        assert all("not c" in problem["what"] for problem in problems)
        await b.aclose(leave=True)
        report = await report_with(a, "fail")
        assert not report["well"]
        assert "Config.voters" in row(report, "lock backend")["remedy"]


@pytest.mark.parametrize(("copies", "state"), [(4, None), (5, "warn")])
async def test_three_voters_are_too_few_for_five_copies(copies, state, tmp_path):
    config, nodes = replace(QUICK, voters=["a", "b", "c"], copies=copies), []
    async with AsyncExitStack() as stack:
        for name in "abc":
            node = Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=config, state_dir=tmp_path / name)
            await stack.enter_async_context(node)
            await node.ring.join("test", [other.id.address for other in nodes])
            nodes.append(node)
        async with nodes[0].lock("report"):  # so all voters are there
            report = await report_with(nodes[0], state)
        assert report["well"]
        if state:
            assert "copies=5 takes 5" in row(report, "lock backend")["problems"][0]["why"]


@pytest.mark.slow
async def test_an_etcd_that_is_stopped_or_full_fails_before_any_lock_is_taken(start_node, tmp_path):
    async with run_members(tmp_path) as [etcd]:
        node = await start_node("a", config=replace(QUICK, etcd=etcd.address))
        await report_with(node, None)
        header = (await etcd.post("maintenance/status"))["header"]
        await report_with(node, None)
        assert (await etcd.post("maintenance/status"))["header"]["revision"] == header["revision"]

        alarm = {"memberID": header["member_id"], "alarm": "NOSPACE"}
        await etcd.post("maintenance/alarm", action="ACTIVATE", **alarm)
        await report_with(node, "fail")
        await etcd.post("maintenance/alarm", action="DEACTIVATE", **alarm)
        await report_with(node, None)

        await etcd.kill()
        found = row(await report_with(node, "fail"), "lock backend")
        assert "etcd" in found["problems"][0]["why"]
        assert "etcdctl" in found["remedy"]
        await etcd.start()
        await report_with(node, None)


def certificate_problems(days):
    authority = trustme.CA()
    own = authority.issue_cert("a", not_after=datetime.now(UTC) + timedelta(days=days))
    contexts = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    for context in contexts:
        context.check_hostname, context.verify_mode = False, ssl.CERT_REQUIRED
        context.minimum_version = ssl.TLSVersion.TLSv1_3
        own.configure_cert(context)
        authority.configure_trust(context)
    node = SimpleNamespace(kernel=SimpleNamespace(network=TcpNetwork(TLS(*contexts))))
    return list(status_access.Certificates(node).problems(0.0, Thresholds()))


async def test_a_certificate_warns_before_it_expires_and_fails_afterwards():
    assert certificate_problems(30) == []
    [warning] = certificate_problems(3)
    assert (warning.harmless, warning.what) == (True, "its certificate expires in 3.0 days")
    [fault] = certificate_problems(-1)
    assert not fault.harmless


def test_an_authority_warns_before_it_expires(monkeypatch):
    monkeypatch.setattr(status_access, "wall_time", lambda: datetime(3000, 1, 1, tzinfo=UTC).timestamp() - 86_400)
    assert "authority" in certificate_problems(30)[-1].what
