"""``clusterkit dashboard`` and ``clusterkit demo --dashboard`` in a real browser, against real processes."""

import asyncio
import json
import os
import re
import signal
import sys
from asyncio.subprocess import PIPE
from contextlib import aclosing, asynccontextmanager, suppress

import httpx
import pytest

from clusterkit import Config, JobFailed
from clusterkit.runtime import Tasks
from clusterkit.testing import ProcessCluster
from tests.integration.support.browser import CHROMIUM, TIMEOUT, chromium
from tests.support import forked
from tests.support.dashboard_app import Cart
from tests.support.nodes import COOKIE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(5 * TIMEOUT),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium"),
]

MARKUP = "<img src=x onerror=\"document.title='hurt'\">"
ODD = f"{MARKUP}\u202e\x1b#&?/{'w' * 200}"
SHOWN = f"{MARKUP}\\u202e\\u001b#&?/"
RECORD_ERRORS = """
    window.errors = [];
    for (const type of ["error", "unhandledrejection", "securitypolicyviolation"])
        addEventListener(type, (event) => errors.push(String(event.message ?? event.reason ?? type)));
"""


@asynccontextmanager
async def command(*words, **environment):
    """Run a command, and yield its process and what it printed up to its URL."""
    process = await forked.start(
        sys.executable, "-m", "clusterkit", *words, stdout=PIPE, stderr=PIPE, env=os.environ | environment
    )
    try:
        printed = ""
        async with asyncio.timeout(TIMEOUT):
            while not (url := re.search(r"http://\S+", printed)):
                printed += (line := (await process.stdout.readline()).decode())
                assert line, await process.stderr.read()
        yield process, url[0], printed
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate()


async def opened(browser, url):
    page = await browser.open("about:blank", 1280, 900)
    await page.do("Page.enable")
    await page.do("Page.addScriptToEvaluateOnNewDocument", source=RECORD_ERRORS)
    await page.do("Page.navigate", url=url)
    await page.until("Boolean(document.querySelector('.ring'))")
    return page


async def shows(page, text, selector="main"):
    await page.until(f"document.querySelector({json.dumps(selector)})?.textContent.includes({json.dumps(text)})")


async def go(page, view, **params):
    await page.run(f"location.hash = '#/{view}?' + new URLSearchParams({json.dumps(params)})")
    await page.until("!document.querySelector('.loading')")


async def press(page, key):
    codes = {"Enter": (13, "\r"), "Tab": (9, "")}
    code, text = codes.get(key, (0, key))
    for kind in ("keyDown", "keyUp"):
        await page.do("Input.dispatchKeyEvent", type=kind, key=key, text=text, windowsVirtualKeyCode=code)


async def stop_with_ctrl_c(process):
    process.send_signal(signal.SIGINT)
    async with asyncio.timeout(TIMEOUT):
        _, errors = await process.communicate()
    assert (process.returncode, errors) == (0, b"")


async def test_an_operator_uses_the_page(tmp_path):
    async with (
        ProcessCluster(3, app="tests.support.dashboard_app:main") as cluster,
        command(
            "-p",
            cluster.address("a").rpartition(":")[2],
            *("--timeout", str(TIMEOUT)),
            "dashboard",
            "--allow-changes",
            CLUSTERKIT_COOKIE=cluster.cookie,
        ) as (process, url, _),
        chromium(tmp_path) as browser,
    ):
        await requests_without_the_token_are_refused(url)
        page = await opened(browser, url)
        async with cluster.observer(config=Config(call_timeout=TIMEOUT, lock_lease=TIMEOUT)) as node:
            await node.store("notes").put(ODD, {ODD: MARKUP.encode()})
            await node.actors(Cart)[ODD].add(ODD)
            job = await node.jobs.enqueue("charge", ODD, id=MARKUP)
            with suppress(JobFailed):
                await job.result()
            await node.jobs.submit("late", id="late", unique_key=MARKUP, expires=0.001)
            await node.jobs.submit("late", id="queued", queue="bulk")
            async with node.topic("news").subscribe(name=MARKUP), node.lock(MARKUP):
                await every_view_shows_markup_as_text_and_fits_a_phone(page)
            await a_key_is_found_with_the_keyboard(page)
            await a_failed_job_is_retried_with_the_keyboard(page)
            assert await job.result() == "paid"

        await go(page, "overview")
        connected = await page.until("document.querySelector('.liveness').textContent.match(/via ([abc])$/)?.[1]")
        cluster[connected].kill()
        await shows(page, "down", f"[aria-label=Members] [data-key={connected}]")
        await shows(page, "Unhealthy", ".verdict")
        await page.until(f"Boolean(document.querySelector('.ring .fail[data-key={connected}]'))")

        for name in cluster.names:
            cluster[name].kill()
        await shows(page, "cannot be reached", ".outage")
        assert await page.run("Boolean(document.querySelector('.stale .verdict.unknown'))")
        await stop_with_ctrl_c(process)
        await shows(page, "server does not answer", ".outage")
        assert await page.run("errors") == []


async def test_the_checks_name_a_task_that_has_died(start_node, tmp_path):
    async def run_out_of_memory():
        raise MemoryError

    node, tasks = await start_node("a"), Tasks("node/a")
    await asyncio.wait([tasks.spawn(run_out_of_memory(), "cookies")])
    async with (
        aclosing(tasks),
        command("-p", str(node.id.port), "dashboard", CLUSTERKIT_COOKIE=COOKIE) as (_, url, _),
        chromium(tmp_path) as browser,
    ):
        await shows(await opened(browser, url), "node/a/cookies", ".checks")


async def requests_without_the_token_are_refused(url):
    base, token = url.rstrip("/").rsplit("/", 1)
    assert base.startswith("http://127.0.0.1:")
    async with httpx.AsyncClient(trust_env=False, timeout=TIMEOUT) as http:
        for path in ("/", "/main.js", "/api/overview", f"/{token[:-1]}/api/overview", f"/{token}x/", "/%ff/"):
            assert (await http.get(base + path)).status_code == 403
        assert (await http.get(url, headers={"host": "rebound.example"})).status_code == 403
        assert (await http.get(url, headers={"origin": "http://127.0.0.1:1"})).status_code == 403
        assert (await http.get(url.rstrip("/"), follow_redirects=True)).url == url


async def every_view_shows_markup_as_text_and_fits_a_phone(page):
    await page.do("Emulation.setDeviceMetricsOverride", width=375, height=700, deviceScaleFactor=1, mobile=False)
    for view, params, text in (
        ("actors", {}, SHOWN),
        ("class", {"name": "Cart"}, SHOWN),
        ("actor", {"name": "Cart", "key": ODD}, '"items"'),
        ("stores", {}, "notes"),
        ("keys", {"store": "notes"}, SHOWN),
        ("value", {"store": "notes", "key": ODD}, "b'<img"),
        ("topics", {"topic": "news"}, MARKUP),
        ("locks", {}, MARKUP),
        ("jobs", {"state": "expired"}, "JobExpired"),
        ("job", {"id": "late"}, MARKUP),
        ("jobs", {"state": "waiting"}, "no worker for the queue bulk"),
        ("job", {"id": "queued"}, "Queuebulk"),
        ("jobs", {}, MARKUP),
        ("job", {"id": MARKUP}, f"ValueError: {SHOWN}"),
        ("events", {}, "joined"),
        ("overview", {}, "Hash ring"),
    ):
        await go(page, view, **params)
        await shows(page, text, ".stack")
        assert await page.run("document.querySelectorAll('main img').length") == 0
        assert not await page.run(r"/[\u202e\x1b]/.test(document.body.textContent)")
        assert await page.run("document.documentElement.scrollWidth <= innerWidth"), view
    nodes = (await page.do("Accessibility.getFullAXTree"))["nodes"]
    roles = {"button", "searchbox", "link", "table", "heading", "image"}
    assert not [node for node in nodes if node.get("role", {}).get("value") in roles and not node["name"].get("value")]
    await page.do("Emulation.clearDeviceMetricsOverride")

    background = "getComputedStyle(document.body).backgroundColor"
    light = await page.run(background)
    await page.run("document.querySelector('.theme').click()")
    assert await page.run(background) != light


async def a_key_is_found_with_the_keyboard(page):
    await press(page, "/")
    await page.do("Input.insertText", text="ada")
    await press(page, "Enter")
    await shows(page, "owner", ".places")
    assert await page.run("document.activeElement.value") == "ada"
    await go(page, "search", key=ODD)
    await shows(page, "notes", ".places")
    await page.until("document.querySelectorAll('.ring .holder').length >= 3")
    await page.run("document.activeElement.blur()")


async def a_failed_job_is_retried_with_the_keyboard(page):
    await press(page, "6")
    await shows(page, "failed", "[aria-label=Jobs]")
    while not await page.run("document.activeElement.dataset.change == 'retry'"):
        await press(page, "Tab")
    await press(page, "Enter")
    await shows(page, MARKUP, "dialog[open]")
    await press(page, "Tab")
    await press(page, "Enter")
    await page.until("Boolean(document.querySelector('#toast .ok'))")


async def test_the_demo_restarts_a_killed_process(tmp_path):
    (folder := tmp_path / "demo").mkdir()
    words = "demo", "--dashboard", "--nodes", "3", "--step-timeout", str(TIMEOUT)
    async with command(*words, TMPDIR=str(folder)) as (process, url, printed), chromium(tmp_path / "b") as browser:
        page, row = await opened(browser, url), "[aria-label=Members] [data-key=charlie] .badge"
        await page.until("Number(document.querySelector('.chart strong').textContent) > 0")
        os.kill(int(re.search(r"charlie +process (\d+)", printed)[1]), signal.SIGKILL)
        await shows(page, "down", row)
        await shows(page, "up", row)
        assert await page.run("errors") == []
        await stop_with_ctrl_c(process)
        assert not list(folder.iterdir())
