"""The page of a Transfer in a real browser: a person starts workers, sees them, and stops one."""

import json
from pathlib import Path
from typing import Any

import pytest

from clusterkit.portal.scheduler import Task
from clusterkit.portal.scheduler.records import AgentHost
from tests.integration.portal.scheduler_hosts import scheduler
from tests.integration.support.browser import CHROMIUM, Page, chromium
from tests.integration.support.web_servers import TIMEOUT

TASKS = {"resize": Task(("sleep", "600")), "report": Task(("true",), restart="never")}
ODD = "<img src=x onerror=\"document.title='hurt'\">"


async def states(page: Page) -> dict[str, str]:
    """What the page says of each worker."""
    rows = "[...workers.rows].map(row => [row.cells[0].textContent, row.querySelector('.state').textContent])"
    return dict(await page.run(rows))


async def unnamed(page: Page) -> list[Any]:
    """What a screen reader could not name."""
    nodes = (await page.do("Accessibility.getFullAXTree"))["nodes"]
    roles = {"button", "textbox", "spinbutton", "combobox", "link", "meter", "table", "heading"}
    return [node for node in nodes if node.get("role", {}).get("value") in roles and not node["name"].get("value")]


@pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium")
@pytest.mark.timeout(5 * TIMEOUT)
@pytest.mark.slow
async def test_a_person_starts_and_stops_workers(tmp_path: Path) -> None:
    async with scheduler(tmp_path, ["one", "two"], TASKS) as (url, keys, transfer), chromium(tmp_path / "b") as browser:
        page = await browser.open(url)
        await page.until(
            "document.readyState == 'complete' && typeof hosts == 'object' && hosts.children.length == 2 && task.options.length == 2"
        )
        await page.run("task.value = 'resize'; count.value = 3; start.requestSubmit()")
        await page.until("document.querySelectorAll('.state.running').length == 3")
        assert await page.run("notice.textContent") == "3 workers of resize created."
        assert await page.run("summary.textContent") == "3 workers on 2 hosts"

        await keys.set(f"hosts/{ODD}", AgentHost("x", frozenset({ODD}), 1, {ODD: {"task": ODD, "why": ODD}}).pack())
        await page.until(
            f"hosts.textContent.includes({json.dumps(ODD)}) && workers.textContent.includes({json.dumps(ODD)})"
        )
        assert await page.run("document.title") == "Workers"
        assert await page.run("document.images.length") == 0
        await keys.delete(f"hosts/{ODD}")

        first = (await states(page)).popitem()[0]
        label = json.dumps(f"Stop {first}")
        button = f"document.querySelector('[aria-label={label}]')"
        await page.run(f"{button}.focus(); {button}.click()")
        await page.until("stopping.open")
        assert first in await page.run("question.textContent")
        await page.run("stopping.querySelector('[value=\"\"]').click()")
        await page.until("!stopping.open")
        assert await page.run(f"document.activeElement == {button}")
        assert len(transfer.workers()) == 3
        await page.run(f"{button}.click(); stopping.querySelector('[value=stop]').click()")
        await page.until(f"!{button}")
        assert len(await states(page)) == 2
        assert await unnamed(page) == []

        await page.do("Emulation.setDeviceMetricsOverride", width=360, height=740, deviceScaleFactor=1, mobile=True)
        assert await page.run("document.documentElement.scrollWidth <= 360")
        docs = await browser.open(f"{url}docs")
        await docs.until("document.querySelectorAll('h2').length == 6")
        assert f"curl {url}manage/create" in await docs.run("paths.textContent")


@pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium")
@pytest.mark.timeout(5 * TIMEOUT)
@pytest.mark.slow
async def test_the_page_asks_for_the_token(tmp_path: Path) -> None:
    token = "the-token-of-this-test"
    async with scheduler(tmp_path, ["one"], TASKS, token) as (url, _, _), chromium(tmp_path / "b") as browser:
        page = await browser.open(url)
        await page.until("typeof login == 'object' && !login.hidden")
        await page.run("token.value = 'wrong'; login.requestSubmit()")
        await page.until("summary.textContent.includes('wrong')")
        await page.run(f"token.value = '{token}'; login.requestSubmit()")
        await page.until("login.offsetHeight == 0 && task.options.length == 2")
        await page.run("task.value = 'resize'; start.requestSubmit()")
        await page.until("document.querySelectorAll('.state.running').length == 1")
