"""The page of a Transfer in a real browser: a person starts and stops workers, also while parts of the system fail."""

import asyncio
import json
import signal
from pathlib import Path
from typing import Any

import pytest

from clusterkit.cli.ask.cookie import new_cookie
from clusterkit.portal.scheduler import Task
from clusterkit.portal.scheduler.records import AgentHost
from examples.scheduler.run import Portal, Program
from tests.integration.portal.scheduler_hosts import scheduler
from tests.integration.support.browser import CHROMIUM, Page, chromium
from tests.integration.support.web_servers import TIMEOUT

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(5 * TIMEOUT),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium"),
]

TASKS = {"resize": Task(("sleep", "600")), "report": Task(("true",), restart="never")}
ODD = "<img src=x onerror=\"document.title='hurt'\">"


async def states(page: Page) -> dict[str, str]:
    """What the page says of each worker."""
    rows = "[...workers.rows].map(row => [row.cells[0].textContent, row.querySelector('.state').textContent])"
    return dict(await page.run(rows))


async def press_start(page: Page) -> str:
    """Submit the form, and return what the page says about the outcome."""
    await page.run("start.requestSubmit()")
    return await page.until("!notice.textContent.startsWith('Waiting') && notice.textContent")


async def unnamed(page: Page) -> list[Any]:
    """What a screen reader could not name."""
    nodes = (await page.do("Accessibility.getFullAXTree"))["nodes"]
    roles = {"button", "textbox", "spinbutton", "combobox", "link", "meter", "table", "heading"}
    return [node for node in nodes if node.get("role", {}).get("value") in roles and not node["name"].get("value")]


async def test_a_person_starts_and_stops_workers(tmp_path: Path) -> None:
    async with scheduler(tmp_path, ["one", "two"], TASKS) as (url, keys, transfer), chromium(tmp_path / "b") as browser:
        page = await browser.open(url)
        await page.until("document.readyState == 'complete' && typeof hosts == 'object' && hosts.children.length == 2")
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


async def test_the_page_asks_for_the_token(tmp_path: Path) -> None:
    token = "the-token-of-this-test"
    async with scheduler(tmp_path, ["one"], TASKS, token) as (url, _, _), chromium(tmp_path / "b") as browser:
        page = await browser.open(url)
        await page.until("typeof login == 'object' && !login.hidden")
        await page.run("token.value = 'wrong'; login.requestSubmit()")
        await page.until("stale.textContent.includes('wrong') && !login.hidden")
        await page.run(f"token.value = '{token}'; login.requestSubmit()")
        await page.until("login.offsetHeight == 0 && task.options.length == 3")
        await page.run("task.value = 'resize'; start.requestSubmit()")
        await page.until("document.querySelectorAll('.state.running').length == 1")


async def test_start_creates_one_set_of_the_chosen_task(tmp_path):
    async with scheduler(tmp_path, ["one"], TASKS) as (url, keys, transfer), chromium(tmp_path / "b") as browser:
        page = await browser.open(url, 900, 700)
        await page.until("typeof task == 'object' && task.options.length == 3")
        assert await page.run("task.value") == ""

        # The second click comes after the answer. So does a second Enter, and two more requests go out at once.
        await page.run("task.value = 'resize'; count.value = 2")
        await page.click("#start button")
        await page.until("notice.textContent.includes('created')")
        await page.click("#start button", count=2)
        await page.run("start.requestSubmit()")
        await page.run("task.value = 'resize'; count.value = 1; start.requestSubmit(); start.requestSubmit()")
        await page.until("document.querySelectorAll('.state.running').length >= 3 && task.value == ''")
        assert await page.run("notice.textContent") == "1 worker of resize created."
        assert len(transfer.workers()) == 3

        await keys.set("hosts/two", AgentHost("x", frozenset({"mail"}), 1).pack())
        await page.until("task.options.length == 4")
        await page.run("task.value = 'mail'")
        await keys.delete("hosts/two")
        await page.until("task.selectedOptions[0].text == 'mail (no host has it)'")
        await page.run("start.requestSubmit()")
        await page.until("notice.textContent.includes('no host has a task')")
        assert {worker["taskName"] for worker in transfer.workers()} == {"resize"}

        # A confirmation does not outlive its worker.
        worker = transfer.workers()[0]["id"]
        await page.click(f"[aria-label='Stop {worker}']")
        await page.until("stopping.open")
        await transfer.stop([worker])
        await page.until("!stopping.open && notice.textContent.includes('already gone')")


async def test_the_page_marks_its_data_as_stale_while_the_portal_is_frozen(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_COOKIE", await new_cookie())
    (tasks := tmp_path / "tasks.toml").write_text('[resize]\ncommand = ["sleep", "600"]\n')
    portal = await Portal.open("a")
    options = "--portal", portal.keys, "--tasks", str(tasks), "--state-dir", str(tmp_path / "agent")
    agent = await Program.start("agent", "one", *options)
    try:
        async with chromium(tmp_path / "b") as browser:
            page = await browser.open(portal.url)
            await page.until("typeof task == 'object' && task.options.length == 2")
            await page.run("task.value = 'resize'; start.requestSubmit()")
            await page.until("document.querySelectorAll('.state.running').length == 1")

            portal.process.send_signal(signal.SIGSTOP)
            await page.until(
                "stale.offsetHeight > 0 && /from \\d\\d:\\d\\d:\\d\\d, \\d+ s ago/.test(stale.textContent)"
            )
            assert await page.run("getComputedStyle(workers.parentElement).filter") == "grayscale(1)"
            await page.run("task.value = 'resize'; start.requestSubmit()")
            await page.until("notice.textContent.startsWith('No answer')")

            # The request that timed out may still be carried out. The freeze has outlasted the host's lease, so Start
            # is refused from when the Portal deletes the host's key until the agent writes it again.
            portal.process.send_signal(signal.SIGCONT)
            await page.until("stale.hidden")
            async with asyncio.timeout(TIMEOUT):
                while "created" not in (told := await press_start(page)):
                    assert "no host has" in told or "Portal" in told
                    await asyncio.sleep(0.5)
            await page.until("document.querySelectorAll('.state.running').length >= 2")
            assert len((await portal.ask("workers"))["workers"]) == 2
    finally:
        portal.process.send_signal(signal.SIGCONT)
        await agent.end()
        await portal.end()


async def test_a_quiet_page_stays_current_and_a_lost_quorum_is_marked(tmp_path, monkeypatch):
    async def refuse(_key):
        raise OSError("see `clusterkit status`")

    async with scheduler(tmp_path, [], TASKS) as (url, keys, _), chromium(tmp_path / "b") as browser:
        page = await browser.open(url)
        await page.until("typeof summary == 'object' && summary.textContent.includes('0 hosts')")
        await page.run("window.requests = 0; const send = fetch; fetch = (...all) => (requests++, send(...all)); 0")
        await asyncio.sleep(8)  # longer than the page tolerates silence
        assert await page.run("[requests, stale.hidden]") == [0, True]

        monkeypatch.setattr(keys, "get", refuse)
        await page.until("!stale.hidden && stale.querySelector('code')?.textContent == 'clusterkit status'")
        monkeypatch.undo()
        await page.until("stale.hidden")
