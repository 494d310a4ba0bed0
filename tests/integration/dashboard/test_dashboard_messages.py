"""A bulk change whose answer is lost, and a pasted id, in a real browser."""

import pytest

from clusterkit import Config, JobFailed, Node, job
from clusterkit.cli.run.http import HttpServer
from clusterkit.dashboard.access import Access
from clusterkit.dashboard.connection import NodeConnection
from clusterkit.dashboard.server import Dashboard
from tests.conftest import COOKIE
from tests.integration.dashboard.test_dashboard_jobs import click
from tests.integration.dashboard.test_dashboard_jobs import pytestmark as pytestmark  # noqa: PLC0414 - the same marks
from tests.integration.dashboard.test_dashboard_page import MARKUP, go, opened, press, shows
from tests.integration.support.browser import TIMEOUT, chromium


class LosesAnswers(NodeConnection):
    async def call(self, command, *args, timeout=TIMEOUT):
        answer = await super().call(command, *args, timeout=timeout)
        if "retry" in args:
            raise ConnectionResetError(MARKUP)
        return answer


async def test_a_retry_without_an_answer_has_an_unknown_outcome_and_a_pasted_id_is_found(tmp_path):
    receipts = []

    @job(retries=0)
    async def charge() -> str:
        return receipts[0]

    async with Node("a@127.0.0.1:0", cookie=COOKIE, config=Config(call_timeout=TIMEOUT)) as node:
        await node.ring.join("shop")
        node.jobs.work(charge)
        with pytest.raises(JobFailed):
            await (await node.jobs.enqueue(charge, id="order 7")).result()
        receipts.append("paid in full")
        dashboard = Dashboard(LosesAnswers(node), Access(lambda _: True, True, ()))
        server = HttpServer(dashboard, "127.0.0.1", 0)
        port = await server.start()
        try:
            async with chromium(tmp_path) as browser:
                page = await opened(browser, f"http://127.0.0.1:{port}/")
                await go(page, "jobs")
                await click(page, "[data-change=retry-all]")
                await click(page, "dialog [value=yes]")
                await shows(page, "outcome is unknown", "#toast")
                assert await page.run("[/Retried/.test(toast.textContent), toast.querySelector('img')]") == [
                    False,
                    None,
                ]
                await page.run("toast.replaceChildren()")
                await click(page, ".finder input")
                await page.do("Input.insertText", text=" order 7\u00a0 ")
                await press(page, "Enter")
                await shows(page, "paid in full")
        finally:
            await server.stop(0.5)
            await server.aclose()
            await dashboard.aclose()
