"""`clusterkit workers` against a Transfer with a token, whose agents run real processes."""

import asyncio

import pytest

from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.ask.transfer import FILE_VARIABLE, VARIABLE, find_token
from clusterkit.cli.commands.workers import restart_one
from clusterkit.portal.scheduler import Task
from tests.conftest import eventually
from tests.integration.cli.test_cli_commands import piped
from tests.integration.portal.scheduler_hosts import scheduler
from tests.integration.support.dead_port import DEAD_ADDRESS

TOKEN = "the-token-of-this-test"


@pytest.mark.slow
async def test_workers_are_scaled_restarted_in_turn_and_stopped(tmp_path):
    broken = tmp_path / "broken"
    tasks = {"nap": Task(("sh", "-c", f"test ! -e {broken}.$CLUSTERKIT_WORKER && exec sleep 600"))}
    async with scheduler(tmp_path, ["one", "two"], tasks, TOKEN) as (url, _, transfer):

        async def workers(*words, token=TOKEN):
            arguments = "-t", "60", "workers", "--url", url, *words
            return await asyncio.to_thread(piped, *arguments, within=180, **{VARIABLE: token})

        def pids():
            return {row["id"]: row.get("pid") for row in transfer.workers()}

        await eventually(lambda: len(transfer.hosts()) == 2, 60)
        assert (await workers(token=TOKEN[::-1])).error[:2] == (ExitCode.COOKIE, "token")
        assert (await workers("scale", "unknown", "1")).code == (await workers("scale", "unknown", "0")).code == 1
        await transfer.create("nap", 1, key="monday")
        await eventually(pids)
        assert (await workers("scale", "nap", "3")).data["created"] == ["nap-1", "nap-2"]
        await eventually(lambda: len(pids()) == 3 and all(pids().values()), 60)
        assert "nap-monday.1" in (await workers("-o", "table")).out

        before = pids()
        assert (await workers("restart", "--task", "nap", "--settle", "0")).data["restarted"] == list(before)
        assert all(pid not in (None, before[name]) for name, pid in pids().items())

        before = pids()
        broken.with_suffix(".nap-2").touch()
        code, _, message, hint = (await workers("restart", "nap-2", "nap-1", "--settle", "30")).error
        assert (code, "nap-2" in message, "nap-1" in hint, pids()["nap-1"]) == (1, True, True, before["nap-1"])

        await eventually(lambda: not pids()["nap-2"], 60)
        assert (await workers("stop", "nap-1", "nap")).error[:2] == (1, "not-found")
        assert (await workers("stop", "nap-2")).data["stopped"] == ["nap-2"]
        await eventually(lambda: len(pids()) == 2, 60)
        assert (await workers("scale", "nap", "1")).data["stopped"] == ["nap-monday.1"]


class Scripted:
    """A Transfer that lists one worker in each of these ways in turn."""

    def __init__(self, *rows):
        self.rows = list(rows)

    def send(self, path, body):
        return {"former": {"pid": 1}}

    def workers(self):
        if isinstance(row := self.rows.pop(0) if len(self.rows) > 1 else self.rows[0], Failure):
            raise row
        return [{"id": "w", **row}]


@pytest.mark.parametrize(
    ("rows", "wait", "code"),
    [
        ([{"state": "running", "pid": 1}], 0.01, ExitCode.TIMEOUT),
        ([{"state": "running", "pid": 2}, {"state": "running", "pid": 3}], 60, ExitCode.REFUSED),
        ([{"state": "running", "pid": 2, "restarts": 1}], 60, ExitCode.REFUSED),
        ([Failure(ExitCode.UNREACHABLE, "", ""), {"state": "failed"}], 60, ExitCode.REFUSED),
    ],
)
def test_a_restart_fails_unless_a_new_process_stays_up(rows, wait, code):
    with pytest.raises(Failure) as raised:
        restart_one(Scripted(*rows), "w", wait, settle=600)
    assert raised.value.exit_code == code


@pytest.mark.parametrize("url", ["ftp://127.0.0.1", "", "http://127.0.0.1:port", "http://ada:secret@127.0.0.1:1"])
def test_an_invalid_url_is_refused(url):
    done = piped("workers", "--url", url)
    assert (done.code, "secret" in done.out) == (ExitCode.USAGE, False)


def test_an_address_without_a_transfer_is_unreachable():
    assert piped("workers", "list", "--url", DEAD_ADDRESS).code == ExitCode.UNREACHABLE


def test_a_token_comes_from_a_private_file_or_the_environment(tmp_path):
    file = tmp_path / "token"
    file.write_text(f"\ufeff{TOKEN}\r\n")
    file.chmod(0o600)
    assert find_token(None, {}) is None
    assert find_token(str(file), {VARIABLE: "x"}) == find_token(None, {FILE_VARIABLE: str(file)}) == TOKEN
    file.chmod(0o644)
    for environ in ({VARIABLE: ""}, {VARIABLE: "short"}, {FILE_VARIABLE: ""}, {FILE_VARIABLE: str(file)}):
        with pytest.raises(Failure):
            find_token(None, environ)
