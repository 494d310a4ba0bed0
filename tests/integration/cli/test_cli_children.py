"""The commands, the metrics and the dashboard with real children, one of which blocks its event loop."""

import asyncio
import json
from contextlib import asynccontextmanager

import pytest

from clusterkit import Node
from clusterkit.metrics.collector import SILENT, read_neighbours
from tests.integration.cli.children_app import Blocker, serve
from tests.integration.cli.cli_runs import Run, run_all
from tests.integration.cli.test_cli import COOKIE, environment
from tests.integration.dashboard.test_dashboard_page import command, opened, shows
from tests.integration.support.browser import CHROMIUM, TIMEOUT, chromium

pytestmark = [pytest.mark.slow, pytest.mark.timeout(5 * TIMEOUT)]


@asynccontextmanager
async def parent_of_a_blocked_child(tmp_path):
    """Yield the node `a` when it suspects its child `a.1`. Its child `a.2` answers."""
    flag = tmp_path / "blocked"
    async with Node("a@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("family")
        await node.start_processes(serve, 2)
        try:
            await node.ref(Blocker, "blocker", on="a.1").cast(Blocker.block, str(flag))
            async with asyncio.timeout(TIMEOUT):
                while not (flag.exists() and node.ring.member("a.1").state == "suspect"):
                    await asyncio.sleep(0.05)
            yield node
        finally:
            flag.unlink(missing_ok=True)


async def data_of(node, *words):
    """Run a command that must succeed, and return its data."""
    run = Run(["-p", str(node.id.port), "-t", str(TIMEOUT), *words], environment())
    [ran] = await asyncio.to_thread(run_all, [run])
    assert ran.code == 0, ran
    return json.loads(ran.out)["data"]


async def test_no_command_fails_while_a_child_computes(tmp_path):
    async with parent_of_a_blocked_child(tmp_path) as node:
        status = await data_of(node, "status", "--strict")
        [row] = [row for row in status["rows"] if row["state"] != "ok"]
        assert (row["name"], row["state"], [one["node"] for one in row["problems"]]) == ("processes", "warn", ["a.1"])

        assert [member.get("parent") for member in await data_of(node, "members")] == [None, "a", "a"]
        assert (await data_of(node, "check"))["busy"] == ["a.1"]
        assert (await data_of(node, "doctor"))["fail"] == 0
        assert len((await data_of(node, "top"))["members"]) == 3
        assert (await data_of(node, "actors", "Cart"))[0] == {"member": "a.1", "error": "CallTimeout"}
        assert SILENT not in (await read_neighbours(node)).values()

        # The requests that have expired meanwhile leave no failure behind.
        (tmp_path / "blocked").unlink()
        await node.ref(Blocker, "blocker", on="a.1").with_(timeout=TIMEOUT).call(Blocker.ping)
        assert (await data_of(node, "status"))["well"]


@pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium")
async def test_the_dashboard_nests_children_and_stays_healthy(tmp_path):
    async with (
        parent_of_a_blocked_child(tmp_path) as node,
        command("-p", str(node.id.port), "-t", str(TIMEOUT), "dashboard", CLUSTERKIT_COOKIE=COOKIE) as (_, url, _),
        chromium(tmp_path) as browser,
    ):
        page = await opened(browser, url)
        await shows(page, "Healthy", ".verdict")
        await shows(page, "probably computing", ".checks [data-key=processes]")
        rows = "[...document.querySelectorAll('[aria-label=Members] tbody tr')]"
        nested = await page.run(f"{rows}.map((row) => [row.dataset.key, Boolean(row.querySelector('.child'))])")
        assert nested == [["a", False], ["a.1", True], ["a.2", True]]
        assert await page.run("errors") == []
