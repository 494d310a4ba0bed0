"""`clusterkit agent` as a process: it is killed, finds its workers again, leaves them running, and stops them."""

import asyncio
import os
import signal
import socket
import subprocess
from collections.abc import AsyncIterator, Callable, Iterator
from pathlib import Path

import pytest

from clusterkit import LocalStore
from clusterkit.portal import Portal, PortalClient
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler import Agent, Task, Transfer
from clusterkit.portal.scheduler.guard import is_running, read_state
from clusterkit.portal.scheduler.processes import WorkerProcesses
from clusterkit.runtime import in_thread
from tests.conftest import eventually
from tests.integration.cli.test_cli import COMMAND, cli, environment
from tests.support import forked

pytestmark = pytest.mark.slow

TIMEOUT = 90.0  # seconds
LEASE = "120"  # seconds: a busy machine must not look like a dead host
TASKS = '[nap]\ncommand = "sleep 600"\n'

Starter = Callable[..., subprocess.Popen[bytes]]


@pytest.fixture(name="portal")
async def _portal() -> AsyncIterator[tuple[str, Transfer]]:
    async with LocalStore() as store, Portal(store, "127.0.0.1:0") as portal, Transfer(StoreKeys(store)) as transfer:
        yield portal.address, transfer


@pytest.fixture(name="start")
def _start(tmp_path: Path, portal: tuple[str, Transfer]) -> Iterator[Starter]:
    (tmp_path / "tasks.toml").write_text(TASKS)
    running: list[subprocess.Popen[bytes]] = []

    def start(folder: str, *options: str) -> subprocess.Popen[bytes]:
        command = [*COMMAND, "agent", "one", "--portal", portal[0], "--tasks", str(tmp_path / "tasks.toml")]
        command += ["--state-dir", str(tmp_path / folder), "--lease", LEASE, *options]
        with (tmp_path / f"{len(running)}.log").open("wb") as log:
            running.append(forked.Popen(command, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log))
        return running[-1]

    yield start
    for process in running:
        if process.poll() is None:
            process.kill()
            process.wait(TIMEOUT)
    for each in read_state(str(tmp_path / "state" / "workers.json")).get("workers", {}).values():
        os.killpg(each["pid"], signal.SIGKILL)  # only after a failure


def pids(transfer: Transfer) -> set[int]:
    return {row["pid"] for row in transfer.workers() if row["state"] == "running"}


async def end(process: subprocess.Popen[bytes], how: signal.Signals) -> int:
    process.send_signal(how)
    await eventually(lambda: process.poll() is not None, TIMEOUT)
    return process.returncode


async def test_the_next_agent_takes_over_the_workers(
    start: Starter, portal: tuple[str, Transfer], tmp_path: Path
) -> None:
    transfer = portal[1]
    first = start("state")
    await eventually(transfer.hosts, TIMEOUT)
    await transfer.create("nap", 3)
    await eventually(lambda: len(pids(transfer)) == 3, TIMEOUT)
    workers = pids(transfer)
    state = read_state(str(tmp_path / "state" / "workers.json"))
    assert {each["pid"] for each in state["workers"].values()} == workers

    rival = start("other")
    await eventually(lambda: rival.poll() is not None, TIMEOUT)
    assert rival.returncode == 1
    assert "another agent runs as host 'one'" in (tmp_path / "1.log").read_text()

    twin = start("state")
    await eventually(lambda: twin.poll() is not None, TIMEOUT)
    assert "choose another --state-dir, or stop that agent" in (tmp_path / "2.log").read_text()

    await end(first, signal.SIGKILL)
    second = start("state", "--leave-running")
    await eventually(lambda: "is connected" in (tmp_path / "3.log").read_text(), TIMEOUT)
    assert await end(second, signal.SIGTERM) == 0
    third = start("state")
    await eventually(lambda: "is connected" in (tmp_path / "4.log").read_text(), TIMEOUT)
    await transfer.create("nap", 4)
    await eventually(lambda: len(pids(transfer)) == 4, TIMEOUT)
    assert workers < pids(transfer)

    guard = read_state(str(tmp_path / "state" / "workers.json"))["guard"]
    assert await end(third, signal.SIGTERM) == 0
    await eventually(lambda: transfer.hosts() == [], 30)  # long before its lease ends
    assert not any(is_running(each["pid"], each["started"]) for each in state["workers"].values())
    assert not is_running(*guard)


async def test_jobs_that_end_without_an_agent_do_not_run_again(portal: tuple[str, Transfer], tmp_path: Path) -> None:
    address, transfer = portal
    script = "echo $CLUSTERKIT_WORKER >> runs; until test -e finish; do sleep 0.1; done; exit $0"
    tasks = {
        "good": Task(("sh", "-c", script, "0"), str(tmp_path), restart="on-failure"),
        "bad": Task(("sh", "-c", script, "3"), str(tmp_path), restart="never"),
    }
    async with PortalClient(address) as keys:
        async with Agent("one", tasks, keys, tmp_path / "state", lease=float(LEASE), leave_running=True):
            await eventually(transfer.hosts, TIMEOUT)
            for task in tasks:
                await transfer.create(task, 1)
            await eventually(lambda: len(pids(transfer)) == 2, TIMEOUT)
        (tmp_path / "finish").touch()
        state = read_state(str(tmp_path / "state" / "workers.json"))
        await eventually(lambda: not any(is_running(*each) for each in state["keepers"].values()), TIMEOUT)
        async with Agent("one", tasks, keys, tmp_path / "state", lease=float(LEASE)):
            expected = [("failed", "exit code 3"), ("done", None)]
            await eventually(
                lambda: [(row["state"], row.get("why")) for row in transfer.workers()] == expected, TIMEOUT
            )
            await eventually(lambda: not list((tmp_path / "state" / "exits").iterdir()), TIMEOUT)
    assert sorted((tmp_path / "runs").read_text().split()) == ["bad-1", "good-1"]


@pytest.mark.parametrize("cause", ["connection refused", "not a Portal"])
async def test_an_agent_says_why_no_portal_answers(
    cause: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def answer(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    with socket.socket() as silent:  # it has a port, and does not listen
        silent.bind(("127.0.0.1", 0))
        async with await asyncio.start_server(answer, "127.0.0.1", 0) as server:
            used = silent if cause == "connection refused" else server.sockets[0]
            address = f"127.0.0.1:{used.getsockname()[1]}"
            async with PortalClient(address, timeout=TIMEOUT) as keys:
                request = asyncio.create_task(keys.get("x"))
                await eventually(lambda: f"{address} ({cause}" in keys.portals, TIMEOUT)
                request.cancel()
                await asyncio.wait({request}, timeout=TIMEOUT)
                async with Agent("one", {"nap": Task(("sleep", "600"))}, keys, tmp_path):
                    await eventually(lambda: f"no Portal answers at {address} ({cause}" in caplog.text, TIMEOUT)


async def test_the_old_java_client_creates_workers(portal: tuple[str, Transfer]) -> None:
    """Its own bytes: a connection for each request, whose type, length and payload come apart."""
    address, transfer = portal
    host, _, port = address.rpartition(":")
    key, value = b"CreateWorker", b'{"taskName": "testTask", "threadCount": "222"}'
    payload = b"\x0a" + bytes([len(key)]) + key + b"\x12" + bytes([len(value)]) + value

    async def ask(expected: int) -> None:
        async with asyncio.timeout(TIMEOUT):
            reader, writer = await asyncio.open_connection(host, int(port))
            for part in (bytes(4), len(payload).to_bytes(4, "big"), payload):
                writer.write(part)
                await writer.drain()
            assert await reader.read(1024) == b"\0\0\0\1" + (2 + len(key)).to_bytes(4, "big") + payload[: 2 + len(key)]
            writer.close()
            await writer.wait_closed()
        await eventually(lambda: len(transfer.workers()) == expected, TIMEOUT)

    await ask(222)
    await ask(444)
    assert {row["state"] for row in transfer.workers()} == {"homeless"}


async def test_a_folder_that_cannot_be_used_is_explained(portal: tuple[str, Transfer], tmp_path: Path) -> None:
    (tmp_path / "tasks.toml").write_text(TASKS)
    used = WorkerProcesses(tmp_path / "clusterkit" / "agents" / "one")
    used.open()
    command = ("agent", "one", "--portal", portal[0], "--tasks", tmp_path / "tasks.toml")
    try:
        done = await in_thread(lambda: cli(*command, env=environment(XDG_STATE_HOME=str(tmp_path))))
    finally:
        used.close()
    assert (done.returncode, "an agent named one already runs here" in done.stderr) == (1, True)
    done = await in_thread(lambda: cli(*command, "--state-dir", tmp_path / "tasks.toml"))
    assert (done.returncode, "choose a folder that can be written" in done.stderr) == (1, True)


def test_mistakes_are_explained(tmp_path: Path) -> None:
    file = tmp_path / "tasks.toml"
    for text, words in (
        ("[nap]\ncommand = sleep", "is not TOML: Invalid value (at line 2, column 11)"),
        ('[nap]\ncomand = "sleep"', "task 'nap' has an unknown key 'comand': did you mean command?"),
        ('[nap]\ncommand = "sleep"\ndirectory = "gone"', "there is no directory"),
        (
            '[nap]\ncommand = ["nosuchprogram", "5"]',
            "task 'nap': command: there is no executable program 'nosuchprogram'",
        ),
        ('[nap]\ncommand = "./tasks.toml"', "there is no executable program './tasks.toml'"),
        (None, "cannot read the tasks in"),
    ):
        if text is None:
            file.unlink()
        else:
            file.write_text(text)
        done = cli("agent", "one", "--tasks", str(file))
        assert done.returncode == 2
        assert words in done.stderr
