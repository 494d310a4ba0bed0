"""`clusterkit jobs` against real nodes."""

import asyncio
import json

import pytest

from clusterkit import JobFailed, Node, job
from clusterkit.cli.ask.failure import ExitCode
from tests.integration.cli.test_cli import COMMAND, environment

ID = "[/red]  <b>"


@job(retries=0)
async def fail() -> None:
    raise ValueError("[/bold]\x1b[2J")


@pytest.mark.slow
async def test_jobs_are_shown_as_text_and_changed(tmp_path, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path))
    env = environment(CLUSTERKIT_LOCAL_DIR=str(tmp_path))
    del env["CLUSTERKIT_COOKIE"]

    async def run(*words, options=("-o", "table"), code=0):
        command = *COMMAND, "--group", "jobs", "-t", "60", *options, "jobs", *words
        child = await asyncio.create_subprocess_exec(*command, env=env, stdout=asyncio.subprocess.PIPE)
        text = (await child.communicate())[0].decode()
        assert (child.returncode, "\x1b" in text) == (code, False)
        return text

    database = f"sqlite:///{tmp_path}/jobs.db"
    async with Node("jobs", database=database) as node, Node("jobs", database=database) as other:
        await node.jobs.cron(fail, "@yearly", name="[/i]")
        failed, waiting = await node.jobs.enqueue(fail, id=ID), await node.jobs.enqueue("unknown", id="z")
        with pytest.raises(JobFailed):
            await failed.result(60)
        assert f"--after '{ID}'" in await run("list", "--limit", "1")
        assert "ValueError: [/bold]" in await run("show", ID)
        assert "[/i]" in await run("schedules")
        for command, state in (("cancel", "cancelled"), ("retry", "waiting")):
            await run(command, "z")
            assert (await waiting.info()).state == state
        await node.jobs.submit("unknown", id="late", expires=0.001)
        assert "EXPIRED" in await run()
        assert "JobExpired" in await run("list", "--state", "expired")
        await run("purge", "--all")
        assert [info.id async for info in node.jobs.list()] == ["z"]
        for member in (node, other):  # at least one of these requests is forwarded
            answer = await run("show", ID, options=("-d", member.kernel.id.name), code=ExitCode.REFUSED)
            assert json.loads(answer)["error"]["code"] == "not-found"
