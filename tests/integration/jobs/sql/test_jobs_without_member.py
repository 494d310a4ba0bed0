"""``clusterkit jobs`` on a database while no member runs."""

import asyncio
import json
import os
import sqlite3
from contextlib import closing, suppress

import pytest

from clusterkit import JobFailed, job
from clusterkit.cli.ask.failure import ExitCode
from clusterkit.cli.main import run as run_command
from clusterkit.config import Config
from clusterkit.node.admin.database_jobs import open_jobs
from clusterkit.services.store.sql.url import parse_url
from tests.integration.store.sql.conftest import DATABASES
from tests.support.postgres import database_name

ODD = "[/red] <b>"
TABLES = "SELECT count(*) FROM pg_class WHERE relname LIKE 'clusterkit%'"


@job(retries=0)
async def charge(card: str) -> str:
    if card == "declined":
        raise ValueError("\x1b[2J")
    return "paid"


@pytest.fixture
def run(capsys, monkeypatch, tmp_path):
    """Return a function that runs a command in this process, and returns its data or error, and its stderr."""
    monkeypatch.setenv("XDG_CONFIG_HOME", str(tmp_path / "config"))

    async def run(*words, code=0):
        capsys.readouterr()
        ended, _ = await asyncio.to_thread(run_command, ["-t", "60", *words])
        out, err = capsys.readouterr()
        assert (ended, "\x1b" in out + err) == (code, False), (out, err)
        if "table" in words:
            return out, err
        answer = json.loads(out)
        return answer["data" if answer["ok"] else "error"], err

    return run


async def leave_jobs(storage):
    [node] = await storage.start()
    node.jobs.work(charge)
    with suppress(JobFailed):
        await (await node.jobs.enqueue(charge, "declined", id=ODD)).result(60)
    await node.jobs.pause(charge)
    for job_id in "za":
        await node.jobs.enqueue(charge, "good", id=job_id)
    await storage.stop()


@pytest.mark.parametrize("kind", DATABASES)
async def test_every_job_command_works_and_a_later_worker_sees_the_changes(make_storage, kind, run):
    storage = make_storage(kind)
    await leave_jobs(storage)

    async def jobs(*words, **more):
        return (await run("jobs", *words, "--database", storage.url, **more))[0]

    [counts] = (await jobs())["jobs"]
    assert (counts["waiting"], counts["failed"], counts["workers"], counts["paused"]) == (2, 1, [], True)
    assert [row["id"] for row in (await jobs("list"))["jobs"]] == [ODD, "a", "z"]
    first = await jobs("list", "--newest-first", "--limit", "2")
    rest = await jobs("list", "--newest-first", "--after", first["next"])
    assert ([row["id"] for row in first["jobs"] + rest["jobs"]], rest["more"]) == (["a", "z", ODD], False)
    assert f"--after {first['next']}" in await jobs("list", "--newest-first", "--limit", "2", "-o", "table")
    assert "ValueError" in await jobs("show", ODD, "-o", "table")
    assert (await jobs("show", "none", code=ExitCode.REFUSED))["code"] == "not-found"
    await jobs("retry", "--state", "done", code=ExitCode.USAGE)
    await jobs("schedule", "nightly", "--job", "charge", "--cron", "0 3 1 1 *", "--args", '["good"]')
    assert [row["name"] for row in (await jobs("schedules"))["schedules"]] == ["nightly"]
    for words in ("unschedule nightly", "send a ok 1", "cancel z", "purge --state cancelled", "retry --all"):
        assert (await jobs(*words.split()))["changed"] == 1, words
    await jobs("resume", "charge")
    assert [(row["state"], row["attempts"]) for row in (await jobs("list"))["jobs"]] == [("waiting", 0)] * 2

    [node] = await storage.start()
    node.jobs.work(charge)
    assert await node.jobs.handle("a").result(60) == "paid"


@pytest.mark.parametrize("kind", DATABASES)
async def test_a_worker_starts_while_a_command_has_the_database_open(make_storage, kind):
    storage = make_storage(kind)
    await leave_jobs(storage)
    async with open_jobs(parse_url(storage.url), Config(call_timeout=60)) as jobs:
        await jobs.counts()
        [node] = await storage.start()
        node.jobs.work(charge)
        assert [member.name for member in node.ring.members] == [node.id.name]
        await jobs.resume("charge")
        assert await node.jobs.handle("a").result(60) == "paid"
        assert [row.workers for row in await jobs.counts()] == [[node.id.name]]


async def test_the_variable_stands_in_only_for_members_that_are_not_chosen(make_storage, run, monkeypatch):
    storage = make_storage("sqlite")
    await leave_jobs(storage)
    error, _ = await run("--group", "shop", "jobs", code=ExitCode.UNREACHABLE)
    assert "--database" in error["hint"]
    monkeypatch.setenv("CLUSTERKIT_DATABASE", storage.url)
    monkeypatch.setenv("CLUSTERKIT_GROUP", "shop")
    await run("--group", "other", "jobs", "cancel", "--all", code=ExitCode.UNREACHABLE)
    monkeypatch.delenv("CLUSTERKIT_GROUP")
    data, note = await run("--group", "shop", "jobs", "cancel", "--all")
    assert (data["changed"], note.count("note:"), storage.url in note) == (2, 1, True)
    await run("--group", "shop", "-d", "shop-1", "jobs", code=ExitCode.UNREACHABLE)
    await run("jobs", "-d", "shop-1", "--database", storage.url, code=ExitCode.USAGE)

    [node] = await storage.start()
    data, note = await run("--group", "shop", "jobs", "list", "--newest-first")
    assert ([row["id"] for row in data["jobs"]], note) == (["a", "z", ODD], "")
    port = str(node.id.port)
    await storage.stop()
    monkeypatch.setenv("CLUSTERKIT_COOKIE", "c" * 32)
    await run("-p", port, "jobs", "purge", "--all", code=ExitCode.UNREACHABLE)
    monkeypatch.delenv("CLUSTERKIT_COOKIE")
    assert (await run("jobs"))[0]["jobs"][0]["cancelled"] == 2  # without a cookie it dials nobody


@pytest.mark.parametrize("name", ["missing.db", "missing/jobs.db", "empty.db", "other.db", "."])
async def test_a_wrong_path_is_refused_and_left_as_it_is(tmp_path, run, name):
    (folder := tmp_path / "data").mkdir()
    (folder / "empty.db").touch()
    with closing(sqlite3.connect(folder / "other.db")) as db:
        db.execute("CREATE TABLE users (name)")
    before = {path: path.read_bytes() for path in folder.iterdir()}
    error, _ = await run("jobs", "list", "--database", f"sqlite:///{folder / name}", code=ExitCode.UNREACHABLE)
    assert os.path.normpath(folder / name) in error["message"]
    assert {path: path.read_bytes() for path in folder.iterdir()} == before


async def test_a_missing_index_is_not_created(make_storage, run):
    storage = make_storage("sqlite")
    await leave_jobs(storage)
    with closing(sqlite3.connect(storage.folder / "shop.db")) as db:
        db.executescript("DROP TABLE clusterkit_job; DROP TABLE clusterkit_job_summary")
        before = db.execute("SELECT name FROM sqlite_master").fetchall()
    assert (await run("jobs", "--database", storage.url))[0]["jobs"][0]["waiting"] == 2
    assert len((await run("jobs", "--database", storage.url, "list", "--newest-first"))[0]["jobs"]) == 3
    with closing(sqlite3.connect(storage.folder / "shop.db")) as db:
        assert db.execute("SELECT name FROM sqlite_master").fetchall() == before


@pytest.mark.slow
async def test_postgresql_gets_no_table_and_no_schema(make_storage, postgres, run):
    url = make_storage("postgresql").url
    assert "no tables" in (await run("jobs", "--database", url, code=ExitCode.UNREACHABLE))[0]["message"]
    assert "typo" in (await run("jobs", "--database", f"{url}&schema=typo", code=ExitCode.USAGE))[0]["message"]
    mistyped = url.replace(f"/{database_name(url)}?", "/typo?")
    assert "typo" in (await run("jobs", "--database", mistyped, code=ExitCode.UNREACHABLE))[0]["message"]
    assert postgres.sql(TABLES, database_name(url)).strip() == "0"
