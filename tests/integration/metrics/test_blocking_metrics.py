"""The metrics of a `sync.Node`, and of several WSGI workers."""

import asyncio
import subprocess
import sys

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from clusterkit import UsageError, metrics, sync
from tests.conftest import eventually
from tests.integration.support.web_servers import TIMEOUT, get, isolate_group, serve
from tests.support.pages import ROOT, blocks_of


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)


def nodes_in(families):
    [up] = [family for family in families if family.name == "clusterkit_node_up"]
    return sorted(sample.labels["node"] for sample in up.samples if sample.value)


def test_serve_opens_blocking_nodes_and_ends_with_the_first():
    second = sync.Node("chat")
    try:
        with sync.Node("shop") as first:
            url = metrics.serve(first, second, port=0).url
            text = httpx.get(url, trust_env=False, timeout=TIMEOUT).text
            assert nodes_in(text_string_to_metric_families(text)) == ["chat-1", "shop-1"]
        with pytest.raises(httpx.ConnectError):
            httpx.get(url, trust_env=False)
    finally:
        second.close()


@pytest.mark.parametrize("as_function", [False, True])
def test_a_collector_follows_a_blocking_node_and_never_opens_it(as_function):
    node = sync.Node("shop")
    collector = metrics.NodeCollector((lambda: node) if as_function else node)
    assert nodes_in(collector.collect()) == []
    with node:
        assert nodes_in(collector.collect()) == ["shop-1"]
        with pytest.raises(UsageError, match="NodeCollector"):
            metrics.app(node)
    assert nodes_in(collector.collect()) == []


def test_metrics_do_not_import_the_blocking_interface():
    program = "import sys, clusterkit.metrics; assert 'clusterkit.sync' not in sys.modules"
    subprocess.run([sys.executable, "-c", program], timeout=TIMEOUT, check=True)


def test_a_client_is_refused():
    client = sync.connect("shop")
    with pytest.raises(UsageError, match="Client"):
        metrics.serve(client, port=0)
    with pytest.raises(UsageError, match="Client"):
        metrics.NodeCollector(client)


async def test_a_collector_reports_the_other_workers_only_if_asked_and_off_the_loop(start_node):
    a = await start_node("a")
    await start_node("b", seeds=(a,))
    await eventually(lambda: len(a.ring.alive) == 2)
    assert nodes_in(await asyncio.to_thread(metrics.NodeCollector(a).collect)) == ["a"]
    collector = metrics.NodeCollector(a, workers=True)
    assert nodes_in(await asyncio.to_thread(collector.collect)) == ["a", "b"]
    with pytest.raises(UsageError, match="workers=True"):
        collector.collect()


@pytest.mark.slow
async def test_the_view_of_the_manual_reports_all_workers_of_gunicorn(tmp_path):
    [block] = [block for block in blocks_of(ROOT / "docs/operations/telemetry.md") if "Flask(" in block.text]
    (tmp_path / "shop.py").write_text(block.text)
    options = ["--preload", "--workers=2", "--bind=127.0.0.1:0", f"--chdir={tmp_path}"]
    async with serve("gunicorn", *options, "shop:app") as server, asyncio.timeout(TIMEOUT):
        found = []
        while found != [["shop-1", "shop-2"]] * 6:
            replies = await asyncio.gather(*(get(server, "/metrics") for _ in range(6)))
            found = [nodes_in(text_string_to_metric_families(text)) for text in replies]
            assert all(found)
