"""Finding and repairing jobs on the dashboard, in a real browser."""

import asyncio
import json

import pytest

from clusterkit import Config, JobFailed, Node, job
from tests.conftest import COOKIE
from tests.integration.dashboard.test_dashboard_page import MARKUP, command, go, opened, press, shows
from tests.integration.support.browser import CHROMIUM, TIMEOUT, chromium

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(5 * TIMEOUT),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium"),
]

LISTED = "[...document.querySelectorAll('[aria-label=Jobs] tbody tr')].map((row) => row.dataset.key)"
READINGS = "[...document.querySelectorAll('.chart strong')].map((reading) => reading.textContent)"


async def click(page, selector):
    """Click with the mouse, so the element must be visible and uncovered."""
    x, y = await page.until(f"""(() => {{
        const element = document.querySelector({json.dumps(selector)});
        element?.scrollIntoView({{ block: "center" }});
        const box = element?.getBoundingClientRect();
        return box && [box.x + box.width / 2, box.y + box.height / 2];
    }})()""")
    for kind in ("mousePressed", "mouseReleased"):
        await page.do("Input.dispatchMouseEvent", type=kind, x=x, y=y, button="left", clickCount=1)


async def resize(page, width, height):
    await page.do("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=1, mobile=False)


async def test_75_failed_jobs_are_retried_with_two_clicks(tmp_path):
    bank_is_up = False

    @job(name=MARKUP, retries=0)
    async def charge(order: int) -> int:
        await asyncio.sleep(0.01)
        if not bank_is_up:
            raise ConnectionError("the bank does not answer")
        return order

    @job(retries=0)
    async def export() -> None:
        raise ValueError("no such report")

    settings = {"cookie": COOKIE, "config": Config(call_timeout=TIMEOUT), "database": f"sqlite:///{tmp_path}/jobs.db"}
    async with Node("a@127.0.0.1:0", **settings) as node:
        await node.ring.join("shop")
        node.jobs.work(charge, export)
        handles = [await node.jobs.enqueue(charge, order, id=f"order-{order * 7 % 75}") for order in range(75)]
        other = await node.jobs.enqueue(export, id="export")
        failures = await asyncio.gather(*(handle.result() for handle in (*handles, other)), return_exceptions=True)
        assert all(isinstance(failure, JobFailed) for failure in failures)
        await node.jobs.enqueue_many("mail", [()] * 60)
        bank_is_up = True

        words = "-p", str(node.id.port), "--timeout", str(TIMEOUT), "dashboard", "--allow-changes"
        async with command(*words, CLUSTERKIT_COOKIE=COOKIE) as (_, url, _), chromium(tmp_path / "b") as browser:
            page = await opened(browser, url)
            await go(page, "jobs")
            await shows(page, "76 jobs, newest first", ".toolbar")
            newest = [handle.id for handle in reversed(handles)]
            assert await page.run(LISTED) == ["export", *newest[:49]]
            await page.until(f"{READINGS}[1] == '76'")
            await page.picture(tmp_path / "wide.png")
            await click(page, ".pager a:last-child")
            await page.until(f"{LISTED}.length == 26")
            assert await page.run(LISTED) == newest[49:]

            await go(page, "jobs", name=MARKUP)
            await shows(page, "75 jobs", ".toolbar")
            await click(page, "[data-change=retry-all]")
            await shows(page, f"75 failed jobs named {MARKUP}", "dialog[open]")
            await page.picture(tmp_path / "confirmation.png")
            await click(page, "dialog [value=yes]")
            await shows(page, "Retried 75 jobs.", "#toast")
            assert [await handle.result() for handle in handles] == [*range(75)]
            assert (await other.info()).state == "failed"
            await page.until(f"{READINGS}.slice(0, 2).join() == '75,75' && /s$/.test({READINGS}[2])")

            await resize(page, 375, 1_300)
            await go(page, "jobs", state="all")
            await shows(page, "136 jobs", ".toolbar")
            await page.picture(tmp_path / "phone.png")
            assert await page.run("document.documentElement.scrollWidth <= innerWidth")
            await click(page, "[data-change=cancel-all]")
            await shows(page, "60 unfinished jobs", "dialog[open]")
            await click(page, "dialog [value=yes]")
            await shows(page, "Cancelled 60 jobs.", "#toast")

            for job_id, text in (("order-7", "Result"), (MARKUP, "There is no job")):
                await go(page, "jobs")
                await click(page, ".finder input")
                await page.do("Input.insertText", text=job_id)
                await press(page, "Enter")
                await shows(page, text)
            await page.picture(tmp_path / "unknown.png")
            assert await page.run("[document.querySelectorAll('main img, dialog img').length, errors]") == [0, []]
