"""The dashboard in a real browser on a bad day: processes die or freeze, and the subjects of its buttons change."""

import asyncio
import shlex
import signal
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from clusterkit import Config, JobFailed, LockLost, Node
from clusterkit.testing import ProcessCluster, Processes
from tests.integration.dashboard.test_dashboard_page import command, go, opened, shows
from tests.integration.support.browser import CHROMIUM, TIMEOUT, chromium
from tests.integration.support.web_servers import isolate_group
from tests.support.dashboard_app import Cart
from tests.support.nodes import COOKIE

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(5 * TIMEOUT),
    pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium"),
]

PATIENT = Config(call_timeout=TIMEOUT, lock_lease=TIMEOUT, watchdog=None)
LONG = "a_very_long_name" * 4
VIEWS = (
    ("overview", {}),
    ("search", {"key": LONG}),
    ("actors", {}),
    ("class", {"name": "Cart"}),
    ("actor", {"name": "Cart", "key": LONG}),
    ("stores", {}),
    ("keys", {"store": LONG}),
    ("value", {"store": LONG, "key": LONG}),
    ("topics", {}),
    ("topics", {"topic": LONG}),
    ("locks", {}),
    ("jobs", {}),
    ("job", {"id": LONG}),
    ("events", {}),
)
# The cells with text that are hidden, lie outside the window, or are too narrow for a word.
UNREADABLE = """
    [...document.querySelectorAll("main td")].filter((cell) => {
        const {width, right} = cell.getBoundingClientRect(), length = cell.textContent.length;
        const isOutside = innerWidth < 800 && right > innerWidth;
        return length > 0 && (isOutside || width < Math.min(80, 4 * length));
    }).map((cell) => cell.dataset.heading)
"""


@asynccontextmanager
async def site(tmp_path, *options):
    """Yield three member processes, a node among them, the dashboard's process, and its page."""
    async with ProcessCluster(3, app="tests.support.dashboard_app:main") as cluster:
        words = "-p", cluster.address("a").rpartition(":")[2], "--timeout", str(TIMEOUT), "dashboard", *options
        async with (
            command(*words, CLUSTERKIT_COOKIE=cluster.cookie) as (process, url, _),
            chromium(tmp_path) as browser,
            cluster.observer(config=PATIENT) as node,
        ):
            page = await opened(browser, url)
            yield cluster, node, process, page
            assert await page.run("errors") == []


@asynccontextmanager
async def long_names(node):
    await node.store(LONG).put(LONG, LONG)
    await node.actors(Cart)[LONG].add(LONG)
    with suppress(JobFailed):
        await (await node.jobs.enqueue("charge", LONG, id=LONG)).result()
    await node.jobs.save_schedule(LONG, job=LONG, expression="0 3 * * *")
    async with node.topic(LONG).subscribe(name=LONG), node.lock(LONG):
        yield


async def test_every_view_marks_stale_data(tmp_path):
    async with site(tmp_path) as (cluster, node, process, page), long_names(node):
        # The dashboard's server freezes, and a request that it has accepted gets no answer.
        await go(page, "locks")
        await shows(page, LONG, ".stack")
        process.send_signal(signal.SIGSTOP)
        await shows(page, "This data is from", ".outage")
        assert await page.run("Boolean(document.querySelector('.stack.stale'))")
        process.send_signal(signal.SIGCONT)

        # A tab has each view open when it loses its connection.
        await page.do("Network.enable")
        for view, params in VIEWS:
            await page.do("Network.setBlockedURLs", urls=[])
            await go(page, view, **params)
            await page.until("Boolean(document.querySelector('.stack:not(.stale)'))")
            await page.do("Network.setBlockedURLs", urls=["*/api/*"])
            await shows(page, "This data is from", ".outage")
            assert await page.run("document.querySelector('.stack').classList.contains('stale')"), view
            assert await page.run("document.querySelector('.bar-top .badge').textContent") == "Health unknown"
        await page.do("Network.setBlockedURLs", urls=[])

        # The dashboard still reaches a member, but the value has no quorum.
        await go(page, "value", store=LONG, key=LONG)
        await page.until("Boolean(document.querySelector('.stack:not(.stale)'))")
        for name in "bc":
            cluster[name].stop()
        await shows(page, "The data below is from", ".notice")
        assert await page.run("Boolean(document.querySelector('.stack.stale'))")
        for name in "bc":
            cluster[name].resume()


async def test_every_column_can_be_read_at_any_width(tmp_path):
    async with site(tmp_path, "--allow-changes") as (_, node, _, page), long_names(node):
        for width in (1280, 820, 360):
            await page.do(
                "Emulation.setDeviceMetricsOverride", width=width, height=800, deviceScaleFactor=1, mobile=False
            )
            for view, params in VIEWS:
                await go(page, view, **params)
                await page.until("Boolean(document.querySelector('.stack'))")
                assert await page.run(UNREADABLE) == [], (view, width)
                assert await page.run("document.documentElement.scrollWidth <= innerWidth"), (view, width)


async def confirm(page):
    await page.run("toast.replaceChildren()")
    await page.click("dialog[open] [value=yes]")
    return await page.until("document.querySelector('#toast :is(.ok, .fail)')?.textContent")


async def test_a_change_applies_only_to_what_the_page_has_shown(tmp_path):
    async with site(tmp_path, "--allow-changes") as (_, node, _, page):
        await go(page, "locks")
        async with node.lock("invoice"):
            await page.click("[data-change=free]")
            await page.click("dialog[open] [value=yes]", count=2)  # the dialog may open under the pointer
            await shows(page, f"held by {node.id.name}", "dialog[open]")
        async with node.lock("invoice") as lock:
            assert "another holder" in await confirm(page)
            lock.check()

        async def hold_until_freed():
            async with node.lock("invoice") as lock:
                await shows(page, str(lock.token), "[data-heading='Fencing token']")
                await page.click("[data-change=free]")
                await page.click("dialog[open] [value=yes]")
                await asyncio.sleep(TIMEOUT)

        with pytest.raises(LockLost):
            await hold_until_freed()
        await shows(page, "The lock was freed.", "#toast")

        # Somebody else retries and cancels the job while the confirmation is open.
        job = await node.jobs.enqueue("unknown", id="order")
        await job.cancel()
        await go(page, "job", id="order")
        await page.click("[data-change=retry]")
        assert [await job.retry(), await job.cancel()] == [True, True]
        assert "nothing was changed" in await confirm(page)
        assert (await job.info()).state == "cancelled"

        await job.purge()
        await shows(page, "no job with this id")
        assert not await page.run("document.querySelector('[data-change]')")


RECORD_CHANGES = """
    const send = fetch;
    window.fetch = (url, request) => {
        if (request?.method === "POST") window.repeat = () => send(url, request).then((response) => response.status);
        return send(url, request);
    };
    0
"""


async def test_every_change_is_safe_to_repeat(tmp_path):
    async with site(tmp_path, "--allow-changes") as (_, node, _, page):
        await page.run(RECORD_CHANGES)
        job = await node.jobs.enqueue("unknown", id="order")
        await node.jobs.save_schedule("nightly", job="unknown", expression="0 3 * * *")

        async def state():
            [counts] = [row for row in await node.jobs.counts() if row.name == "unknown"]
            info, schedules = await job.info(), [one.paused for one in await node.jobs.schedules()]
            return info.state, counts.paused, schedules

        await go(page, "jobs", state="all")
        for change, expected, status in (
            ("cancel", ("cancelled", False, [False]), 409),
            ("retry", ("waiting", False, [False]), 409),
            ("pause", ("waiting", True, [False]), 200),
            ("resume", ("waiting", False, [False]), 200),
            ("pause-schedule", ("waiting", False, [True]), 200),
            ("resume-schedule", ("waiting", False, [False]), 200),
            ("remove-schedule", ("waiting", False, []), 409),
            ("cancel-all", ("cancelled", False, []), 200),
        ):
            await page.click(f"[data-change={change}]" + ("[data-subject=unknown]" if change == "pause" else ""))
            await confirm(page)
            await page.until("!/so far/.test(toast.textContent)")
            assert (await state(), await page.run("repeat()"), await state()) == (expected, status, expected), change


async def test_a_read_only_page_says_how_to_retry_and_its_searches_are_forgiving(tmp_path):
    async with site(tmp_path) as (cluster, node, _, page):
        job = await node.jobs.enqueue("charge", "no", id="-it's; late")
        with suppress(JobFailed):
            await job.result()
        await go(page, "job", id=job.id)
        words = shlex.split(await page.until("document.querySelector('.foot .command')?.textContent"))
        assert (words[0], words[-4:]) == ("clusterkit", ["jobs", "retry", "--", job.id])
        assert cluster.address("a").rpartition(":")[2] in " ".join(words)

        await go(page, "jobs")
        await page.until("Boolean(document.querySelector('.finder'))")
        await page.run("document.querySelector('.finder').requestSubmit()")
        assert await page.run("location.hash") == "#/jobs?"

        async with node.topic("room:Lobby").subscribe():
            await go(page, "topics", find="lob")
            await shows(page, "room:Lobby", "[aria-label=Topics]")


async def test_no_list_is_cut_in_silence_and_a_lost_member_is_named(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    config = Config(call_timeout=TIMEOUT, lock_lease=TIMEOUT, watchdog=None, auto_remove_after=1.0)
    async with AsyncExitStack() as stack:
        nodes = []
        for number in range(12):
            node = await stack.enter_async_context(Node(f"m{number:02}@127.0.0.1:0", cookie=COOKIE, config=config))
            await node.ring.join("test", [other.id.address for other in nodes[:1]])
            nodes.append(node)
        for node in nodes:
            await stack.enter_async_context(node.semaphore("gpu", 12))
            await stack.enter_async_context(node.topic("news").subscribe())
        await asyncio.gather(*(nodes[0].start(Cart(), name=f"cart-{number}") for number in range(30)))
        _, url, _ = await stack.enter_async_context(
            command("-p", str(nodes[0].id.port), "dashboard", CLUSTERKIT_COOKIE=COOKIE)
        )
        page = await opened(await stack.enter_async_context(chromium(tmp_path / "browser")), url)

        for view, text in (
            ("locks", ", ".join(node.id.name for node in nodes)),
            ("topics", "m07 and 4 more"),
            ("actors", "25 of 30 running actors are shown"),
        ):
            await go(page, view)
            await shows(page, text)

        await go(page, "overview")
        processes = await stack.enter_async_context(Processes())
        given = {"config": {}, "cookie": COOKIE, "storage": {}, "seed": nodes[0].id.address}
        doomed = await processes.start("c", "tests.integration.locks.sql.lock_holder:hold", given)
        await shows(page, "up", "[aria-label=Members] [data-key=c]")
        doomed.kill()
        await shows(page, "1 member lost", ".verdict.warn")
        problems = await page.run("[...document.querySelectorAll('.verdict .problem')].map(one => one.textContent)")
        assert [text.startswith("c: lost") for text in problems] == [True], problems
