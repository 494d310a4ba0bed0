"""The commands and the dashboard obey ``encryption``, wherever it is set, and say whether links are encrypted."""

import asyncio
import json
import os
import sys
from contextlib import suppress
from subprocess import PIPE, STDOUT
from zlib import crc32

import httpx
import pytest

from clusterkit import AdminClient, Config, EncryptionRequired, Node, connect, dashboard, job
from clusterkit.cli.ask.failure import ExitCode
from clusterkit.cli.demo.process import child_environment
from clusterkit.services.store.sql.url import find_url
from clusterkit.testing import IsolatedJobs, LocalCluster, isolated
from tests.conftest import COOKIE
from tests.integration.support.attackers import Inbox, Interceptor
from tests.support import forked

OFF, PREFERRED, REQUIRED = (Config(encryption=value) for value in ("off", "preferred", "required"))
CLUSTERKIT = sys.executable, "-m", "clusterkit"
TASKS = """
from clusterkit import Config, job, sync
node = sync.Node("shop", config=Config(encryption="required"))

@job
def nothing(): ...
"""
OF_PROJECT = """
import sys
from clusterkit import Config
from clusterkit.cli.project import run_for_project
sys.exit(run_for_project(sys.argv[2:], "test", {"seeds": [sys.argv[1]], "config": Config(encryption="required")}))
"""


@pytest.fixture(autouse=True)
def _environment(monkeypatch, tmp_path):
    monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", str(tmp_path / "groups"))
    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["variable", "file"])
def required(request, monkeypatch, tmp_path):
    if request.param == "variable":
        monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", "required")
    else:
        (file := tmp_path / "node.toml").write_text('encryption = "required"')
        monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file))


async def run(*command, **options):
    words = list(map(str, command))
    return await asyncio.to_thread(forked.run, words, stdout=PIPE, stderr=PIPE, text=True, timeout=60, **options)


@pytest.mark.usefixtures("required")
@pytest.mark.parametrize("command", ["status", "doctor", "monitor", "store export out", "jobs list", "dashboard"])
async def test_a_command_sends_no_record_to_a_plain_member(start_node, command):
    async with Interceptor(await start_node("a", config=OFF)) as between:
        done = await run(*CLUSTERKIT, "-p", between.port, *command.split())
    assert done.returncode
    assert "requires encryption" in done.stdout + done.stderr
    assert {len(frames) for passage in between.passages for frames in passage.frames.values()} == {2}


@pytest.mark.usefixtures("required")
@pytest.mark.parametrize(("config", "code"), [(OFF, ExitCode.WRONG), (REQUIRED, ExitCode.OK)], ids=["off", "required"])
async def test_a_command_for_a_group_obeys_the_setting(config, code):
    async with Node("shop", config=config):
        assert (await run(*CLUSTERKIT, "--group", "shop", "ping")).returncode == code


@pytest.mark.parametrize(("config", "code"), [(OFF, ExitCode.WRONG), (REQUIRED, ExitCode.OK)], ids=["off", "required"])
async def test_a_command_of_a_project_obeys_its_config(start_node, config, code, monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", "off")
    a = await start_node("a", config=config)
    assert (await run(sys.executable, "-c", OF_PROJECT, a.id.address, "ping")).returncode == code


async def test_a_command_refuses_an_unreadable_file_and_a_wrong_value(start_node, monkeypatch, tmp_path):
    a = await start_node("a")
    monkeypatch.setenv("CLUSTERKIT_CONFIG", str(file := tmp_path / "node.toml"))
    done = await run(*CLUSTERKIT, "-p", a.id.port, "ping")
    assert (done.returncode, "cannot read CLUSTERKIT_CONFIG" in done.stdout + done.stderr) == (ExitCode.USAGE, True)
    for wrong in ("encryption = true", "encryption = required", '[timers]\nencryption = "required"'):
        file.write_text(wrong)
        done = await run(*CLUSTERKIT, "-p", a.id.port, "ping")
        assert (done.returncode, file.name in done.stdout + done.stderr) == (ExitCode.USAGE, True)


async def test_a_variable_does_not_weaken_what_the_module_of_a_worker_requires(monkeypatch, tmp_path):
    (tmp_path / "tasks.py").write_text(TASKS)
    monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", "preferred")
    worker = await forked.start(*CLUSTERKIT, "jobs", "work", "tasks", "--group", "shop", stdout=PIPE, stderr=STDOUT)
    try:
        await asyncio.wait_for(worker.stdout.readuntil(b"nothing"), 60)
        with pytest.raises(EncryptionRequired):
            await connect("shop", config=OFF)
    finally:
        worker.terminate()
        await worker.communicate()


@pytest.mark.usefixtures("required")
async def test_the_node_of_the_prompt_obeys_the_setting():
    done = await run(*CLUSTERKIT, "shell", input="start_cluster p@127.0.0.1:0\nstatus\n")
    assert "required by 1 of 1 member" in done.stdout, done


@pytest.mark.usefixtures("required")
async def test_the_node_of_a_standalone_portal_obeys_the_setting(tmp_path):
    arguments = "portal", "--listen", "127.0.0.1:0", "--database", f"sqlite:///{tmp_path}/keys.db"
    portal = await forked.start(*CLUSTERKIT, *arguments, stdout=PIPE, stderr=STDOUT)
    try:
        await asyncio.wait_for(portal.stdout.readuntil(b"127.0.0.1"), 60)
        group = f"portal-{crc32(str(find_url(arguments[-1], {})).encode()):08x}"
        with pytest.raises(EncryptionRequired):
            await connect(group, database=arguments[-1], config=OFF)
    finally:
        portal.terminate()
        await portal.communicate()


@pytest.mark.usefixtures("required")
def test_the_nodes_of_the_demo_get_the_setting():
    assert child_environment(COOKIE, os.environ)["CLUSTERKIT_ENCRYPTION"] == "required"


async def test_the_demo_refuses_a_misspelt_value(monkeypatch):
    monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", "on")
    assert (await run(*CLUSTERKIT, "demo", "--once")).returncode == ExitCode.USAGE


@job
def double(number: int) -> int:
    return 2 * number


@pytest.mark.usefixtures("required")
async def test_isolated_jobs_work_with_the_setting():
    with IsolatedJobs():
        async with connect("shop") as client:
            assert (await (await client.jobs.enqueue(double, 2)).info()).state == "waiting"


@pytest.mark.usefixtures("required")
@pytest.mark.parametrize(
    ("config", "expected"),
    [(OFF, "requires encryption"), (REQUIRED, "all links are encrypted")],
    ids=["off", "required"],
)
async def test_a_mounted_dashboard_obeys_the_setting_and_shows_it(start_node, config, expected):
    app = dashboard.app((await start_node("a", config=config)).id.address, authorize=lambda _: True)
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://localhost") as http:
        for _ in range(600):
            if expected in (text := (await http.get("/api/overview")).text):
                break
            await asyncio.sleep(0.05)
    await app.aclose()
    assert expected in text


async def row_of(node):
    rows = json.loads((await run(*CLUSTERKIT, "-p", node.id.port, "status")).stdout)["data"]["rows"]
    return next(row for row in rows if row["name"] == "encryption")


async def test_doctor_says_that_encryption_is_off(start_node):
    a = await start_node("a", config=OFF)
    assert "are not encrypted" in (await run(*CLUSTERKIT, "-p", a.id.port, "doctor")).stdout


@pytest.mark.parametrize(
    ("first", "second", "state", "text", "of_doctor"),
    [
        ("", "", "ok", "all links are encrypted", "all links"),
        ("", "off", "warn", "1 of 2 members", "1 link without"),
        ("preferred", "required", "ok", "all links are encrypted; required by 1 of 2", "all links"),
    ],
)
async def test_status_and_doctor_say_whether_links_are_encrypted(start_node, first, second, state, text, of_doctor):
    a = await start_node("a", config=Config(encryption=first))
    await start_node("b", seeds=(a,), config=Config(encryption=second))
    row = await row_of(a)
    assert (row["state"], text in row["text"], "link to b" in str(row)) == (state, True, state == "warn")
    findings = json.loads((await run(*CLUSTERKIT, "-p", a.id.port, "doctor")).stdout)["data"]["findings"]
    [finding] = [finding for finding in findings if finding["check"] == "encryption"]
    assert (finding["state"], of_doctor in finding["text"]) == (state, True)


@pytest.mark.parametrize(
    ("config", "outcome"), [(PREFERRED, "connected"), (REQUIRED, "was refused")], ids=["preferred", "required"]
)
async def test_status_names_a_plain_client_that_has_gone(start_node, config, outcome):
    a = await start_node("a", config=config)
    with suppress(EncryptionRequired):
        async with AdminClient(a.id.host, a.id.port, cookie=COOKIE, config=OFF):
            pass
    row = await row_of(a)
    assert (row["state"], row["text"]) == ("warn", "")
    assert f"127.0.0.1 {outcome}" in row["problems"][-1]["what"]


@pytest.mark.parametrize("use", ["sync.Node('shop').open()", "call_command('clusterkit', 'status')"])
def test_encryption_in_the_wrong_place_of_djangos_settings_is_refused(use):
    program = """
import django
from django.conf import settings
from django.core.management import call_command
from clusterkit import sync
settings.configure(CLUSTERKIT={"group": "shop", "encryption": "required"}, INSTALLED_APPS=["clusterkit.contrib.django"])
django.setup()
"""
    done = forked.run([sys.executable, "-c", program + use], capture_output=True, text=True, timeout=120)
    assert done.returncode
    assert "'config': Config(encryption='required')" in done.stderr


async def test_the_tools_for_tests_start_without_the_package_if_the_variable_says_off(monkeypatch):
    monkeypatch.setitem(sys.modules, "cryptography", None)
    async with isolated(Inbox()) as inbox:
        assert await inbox.call(Inbox.echo, 1) == 1
    monkeypatch.setenv("CLUSTERKIT_ENCRYPTION", "off")
    async with IsolatedJobs(), connect("shop") as client:
        await client.store("carts").put("ada", 1)
    async with LocalCluster(2) as cluster:
        assert len(cluster.running[0].ring) == 2
