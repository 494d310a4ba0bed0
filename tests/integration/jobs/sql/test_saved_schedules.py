"""Saved schedules on real databases, through each kind of caller, and from a stored sample."""

import asyncio
import json

import pytest

import clusterkit
from clusterkit import Node, UnknownSchedule, job, sync
from clusterkit.cli.ask.failure import ExitCode
from clusterkit.testing import IsolatedJobs
from tests.integration.cli.test_cli import COMMAND
from tests.integration.dashboard.test_dashboard_page import MARKUP, command, go, opened, shows
from tests.integration.store.sql.released_member import CONFIG
from tests.integration.support.browser import CHROMIUM, chromium

SAMPLE = {
    "saved/digest": [1, "echo", "0 8 * * * (saved, expires 2000000000.0)", "Europe/Berlin", "once", False, b"\x91\xa2hi", b"", 2, 0.0],
    "cron/digest": [1, "0 8 * * * (saved, expires 2000000000.0)", "Europe/Berlin", "echo", 1.7e9, "", ""],
    "saved/idle": [1, "echo", "@every 1h30m (saved, paused, +queue=mail +soft)", "UTC", "skip", True, b"\x90", b"", 0, 0.0],
    "cron/idle": [1, "@every 1h30m (saved, paused, +queue=mail +soft)", "UTC", "echo\t0.0\t1800000000.0", 1.7e9, "", ""],
}  # fmt: skip


@job
async def echo(text: str) -> str:
    return text


async def first_result(jobs, name):
    async with asyncio.timeout(60):
        while (last := (await jobs.schedule(name)).last_id) is None:
            await asyncio.sleep(0.05)
        return await jobs.handle(last).result()


async def test_a_schedule_outlives_all_members(database):
    [author] = await database.start()
    await author.jobs.save_schedule("s", echo, every=1, args=["kept"])
    await database.stop()
    [worker] = await database.start()
    worker.jobs.work(echo)
    assert await first_result(worker.jobs, "s") == "kept"
    async with clusterkit.connect("shop", database=database.url) as client:
        assert (await client.jobs.change_schedule("s", paused=True)).args == ["kept"]
        assert [info.paused for info in await worker.jobs.schedules()] == [True]
        assert await client.jobs.remove_schedule("s")
    assert await worker.jobs.schedules() == []


@pytest.mark.stored
async def test_stored_schedules_continue(make_storage):
    [node] = await make_storage("sqlite").start()
    for key, value in SAMPLE.items():
        await node.jobs._table.store.put(key, value)
    digest, idle = await node.jobs.schedules()
    assert (digest.expression, digest.priority, digest.expires, digest.saved) == ("0 8 * * *", 2, 2e9, True)
    assert (idle.expression, idle.job, idle.missed, idle.paused) == ("@every 1h30m", "echo", "skip", True)
    assert idle.queue == "mail"
    node.jobs.work(echo)
    assert await first_result(node.jobs, "digest") == "hi"


def test_a_blocking_node_saves_schedules(tmp_path):
    with sync.Node("shop", database=f"sqlite:///{tmp_path}/shop.db") as node:
        node.jobs.cron(echo, every=3_600, args=["code"])
        node.jobs.save_schedule("s", echo, "@daily", args=["x"])
        assert node.jobs.change_schedule("s", every=90) == node.jobs.schedule("s")
        assert [info.expression for info in node.jobs.schedules()] == ["@every 1h", "@every 1m30s"]
        assert node.jobs.remove_schedule("s")
        with pytest.raises(UnknownSchedule):
            node.jobs.schedule("s")


@job
async def linger() -> None:
    await asyncio.sleep(1.5)


async def test_a_test_can_save_a_schedule_and_it_does_not_run():
    async with IsolatedJobs() as isolated, Node("shop") as node:
        await node.jobs.save_schedule("s", echo, every=1, args=["x"])
        await node.jobs.enqueue(linger)
        assert [info.name for info in await isolated.arun()] == ["linger"]
        assert [(info.name, info.last_id) for info in await node.jobs.schedules()] == [("s", None)]


@pytest.mark.slow
async def test_the_command_line_saves_changes_and_removes_a_schedule(make_storage):
    [node] = await make_storage("sqlite").start(config=CONFIG)
    await node.jobs.cron(echo, "@yearly", args=["code"])

    async def run(*words, output="json", code=0):
        line = *COMMAND, "--group", "shop", "-t", "60", "-o", output, "jobs", *words
        child = await asyncio.create_subprocess_exec(*line, stdout=asyncio.subprocess.PIPE)
        text = (await child.communicate())[0].decode()
        assert (child.returncode, "\x1b" in text) == (code, False), text
        return text

    new = "--job", "echo", "--args", '["\\u001b"]', "--cron"
    assert "does not mean every 90" in await run("schedule", "[/s]", *new, "*/90 3 * * *", code=ExitCode.USAGE)
    assert "declared in code" in await run("schedule", "echo", *new, "@daily", code=ExitCode.REFUSED)
    await run("schedule", "[/s]", *new, "0 3 * * *", output="table")
    [row] = json.loads(await run("schedule", "[/s]", "--every", "90m", "--queue", "q", "--pause"))["data"]["schedules"]
    assert (row["expression"], row["args"], row["paused"], row["queue"]) == ("@every 1h30m", ["\x1b"], True, "q")
    assert "--after '[/s]'" in await run("schedules", "--limit", "1", output="table")
    assert "61" in await run("schedule", "[/s]", "--cron", "61 * * * *", code=ExitCode.USAGE)
    assert "conflict" in await run("unschedule", "echo", code=ExitCode.REFUSED)
    await run("unschedule", "[/s]")
    assert "not-found" in await run("schedule", "[/s]", "--resume", code=ExitCode.REFUSED)


@pytest.mark.slow
@pytest.mark.skipif(CHROMIUM is None, reason="no browser: apt-get install chromium")
async def test_the_dashboard_pauses_and_removes_a_schedule(make_storage, tmp_path):
    [node] = await make_storage("sqlite").start(config=CONFIG)
    await node.jobs.save_schedule(MARKUP, echo, every=5_400, args=["x"])
    async with (
        command("--group", "shop", "--timeout", "60", "dashboard", "--allow-changes") as (_, url, _),
        chromium(tmp_path / "browser") as browser,
    ):
        page = await opened(browser, url)
        await go(page, "jobs")
        await shows(page, MARKUP, "[aria-label=Schedules]")
        changes = ("pause", "is paused", [True]), ("resume", "no longer paused", [False]), ("remove", "removed", [])
        for change, answer, paused in changes:
            button = f"document.querySelector('[data-change={change}-schedule]')"
            await page.until(f"Boolean({button})")
            await page.run(f"{button}.click()")
            await page.run("document.querySelector('dialog[open] [value=yes]').click()")
            await shows(page, answer, "#toast")
            assert [info.paused for info in await node.jobs.schedules()] == paused
        assert await page.run("errors") == []
