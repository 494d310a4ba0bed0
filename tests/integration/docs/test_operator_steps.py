"""The commands that the manual gives an operator are taken from its pages, and run against real processes."""

import asyncio
import re
import shlex
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest

from clusterkit import TLS, Config, Node, connect
from tests.conftest import COOKIE
from tests.integration.actors.test_actor_pages import app, free_port
from tests.integration.support.terminals import environment
from tests.integration.support.web_servers import isolate_group
from tests.support.pages import ROOT, blocks_of
from tests.support.postgres import find_program

TIMEOUT = 120.0
UNIT = (ROOT / "examples/deployment/shop-worker.service").read_text()


def commands_under(heading):
    page = (ROOT / "docs/operations/state-directories.md").read_text(encoding="utf-8")
    return re.findall(r"[Rr]un `(.+?)`", page.partition(f"### {heading}\n")[2].partition("\n#")[0])


@pytest.mark.slow
@pytest.mark.timeout(600)
async def test_the_steps_replace_a_dead_machine_that_was_a_voter(tmp_path):
    status, remove, wait_for_replicas, check = commands_under("Replace a dead machine")
    [admit] = commands_under("Replace a voter")
    ports, running = {name: free_port() for name in "abcd"}, {}
    carts = {f"cart {number}": number for number in range(12)}

    async def start(names, voters):
        variables = environment(tmp_path, COOKIE, CLUSTERKIT_VOTERS=voters)
        variables["CLUSTERKIT_SEEDS"] = ",".join(f"127.0.0.1:{ports[seed]}" for seed in "abc")
        for name in names:
            words = ["start", f"{name}@127.0.0.1:{ports[name]}", "--ring=shop", f"--state-dir={tmp_path / name}"]
            running[name] = await stack.enter_async_context(app("-m", "clusterkit", *words, environment=variables))
        for name in names:
            await succeeds(f"until clusterkit -p {ports[name]} ready; do sleep 1; done")

    async def shell(command):
        script = f'clusterkit() {{ {shlex.quote(sys.executable)} -m clusterkit "$@"; }}; {command}'
        variables = environment(tmp_path, COOKIE, CLUSTERKIT_PORT=str(ports["a"]), CLUSTERKIT_TIMEOUT="60")
        options = {"env": variables, "capture_output": True, "text": True, "timeout": TIMEOUT}
        return await asyncio.to_thread(subprocess.run, ["sh", "-c", script], **options)

    async def succeeds(command):
        done = await shell(command)
        assert done.returncode == 0, done.stdout + done.stderr

    def client(name):
        return connect([f"127.0.0.1:{ports[name]}"], cookie=COOKIE, config=Config(call_timeout=TIMEOUT))

    async with AsyncExitStack() as stack:
        await start("abc", "a,b,c")
        async with client("a") as shop, shop.lock("stock", timeout=TIMEOUT) as before:
            token = before.token
            for key, value in carts.items():
                await shop.store("carts").put(key, value)
        await succeeds(wait_for_replicas)
        running.pop("c").kill()

        await succeeds(f"""until {status} | grep -q '"state": *"down"'; do sleep 1; done""")
        await start("d", "a,b,c")
        assert (await shell("clusterkit store status")).returncode == 1
        await succeeds(remove.replace("NAME", "c"))
        await succeeds(wait_for_replicas)
        for process in running.values():
            process.terminate()
        assert [await process.wait() for process in running.values()] == [0, 0, 0]
        await start("abd", "a,b,d")
        await succeeds(admit.replace("NAME", "d"))
        await succeeds(f"until {check}; do sleep 1; done")

        running["a"].kill()  # so every quorum needs the replacement
        async with client("d") as shop, shop.lock("stock", timeout=TIMEOUT) as after:
            assert after.token > token
            assert {key: await shop.store("carts").get(key) for key in carts} == carts


def test_systemd_accepts_the_unit_of_a_worker(tmp_path):
    (unit := tmp_path / "shop-worker.service").write_text(UNIT.replace("/opt/shop/.venv/bin/clusterkit", "/bin/sh"))
    command = [find_program("systemd-analyze", "systemd"), "verify", unit]
    done = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT, check=False)
    assert (done.returncode, done.stderr) == (0, "")


async def test_the_unit_starts_a_worker_with_the_settings_of_the_guide(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    [block] = [block for block in blocks_of(ROOT / "docs/guides/job-workers.md") if block.kind == "ini"]
    settings = dict(line.split("=", 1) for line in block.text.replace("/var/lib/shop", str(tmp_path)).splitlines())
    variables = environment(tmp_path, None, CLUSTERKIT_LOCAL_DIR=str(tmp_path / "local"), **settings)
    (tmp_path / "tasks.py").write_text("import clusterkit\n@clusterkit.job\ndef double(n: int): return 2 * n\n")
    words = re.search(r"ExecStart=\S+ (.*)", UNIT)[1].replace(":9400", ":0").split()
    async with app("-m", "clusterkit", *words, environment=variables, cwd=tmp_path) as worker:
        async with Node("shop", database=settings["CLUSTERKIT_DATABASE"]) as node:
            assert await (await node.jobs.enqueue("double", 4)).result(TIMEOUT) == 8
        worker.terminate()
        assert await worker.wait() == 0


@pytest.mark.slow
async def test_nodes_connect_with_the_certificates_that_openssl_makes(tmp_path, caplog):
    find_program("openssl", "openssl")
    blocks = blocks_of(ROOT / "docs/evaluation/security.md")
    authority, issue = (block.text for block in blocks if "openssl req" in block.text)
    script = authority + issue + issue.replace("web1", "web2")
    subprocess.run(["sh", "-ec", script], cwd=tmp_path, timeout=TIMEOUT, check=True)

    def node(name):
        tls = TLS.from_files(tmp_path / f"{name}.pem", tmp_path / f"{name}.key", tmp_path / "authority.pem")
        return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, tls=tls, config=Config(watchdog=None))

    async with node("web1") as first, node("web2") as second:
        await first.ring.join("shop")
        await second.ring.join("shop", [first.id.address], timeout=TIMEOUT)
        assert len(second.ring.alive) == 2
    assert "certificate" not in caplog.text
