"""`clusterkit cache serve` as a process: it serves requests, and exits within two seconds even with work pending."""

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.certificates import Authority
from tests.integration.cli.test_cli import COMMAND, TIMEOUT, cli, environment, eventually, without_stalls
from tests.integration.support.cpu_waits import cpu_wait_time
from tests.support import forked

pytestmark = pytest.mark.slow

LOADS = "scores=tests.integration.cache.http_front:load"
BLOCKS = "blocked=tests.integration.cache.http_front:block"
HTTP = ("--http", "127.0.0.1:0")
AT_ONCE = 2.0  # seconds from the signal to the end, as promised
WAITS_FOR_OWNERS = """
from functools import partial
from clusterkit.__main__ import main
from clusterkit.cli.run import cache

cache.CacheGroup = partial(cache.CacheGroup, owner_timeout=30.0)
main()
"""
PATIENT = sys.executable, "-c", WAITS_FOR_OWNERS  # the command, but it skips no owner that a busy machine holds up


class Serving:
    """One node that serves a cache; what it prints is in a file."""

    def __init__(self, folder: Path, name: str, *options: str, program: Sequence[str]) -> None:
        self.name = name
        self.log = folder / f"{name}.log"
        command = [*program, "cache", "serve", f"{name}@127.0.0.1:0", "--ring", "test", *options]
        with self.log.open("wb") as log:
            self.process = forked.Popen(command, env=environment(), stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def says(self, words: str) -> str:
        """Wait until the process prints ``words``; return the rest of that line."""

        def look() -> bool:
            return words in self.log.read_text() or self.process.poll() is not None

        eventually(look, f"{words!r} of {self.name}")
        text = self.log.read_text()
        assert words in text, text
        return text.partition(words)[2].partition("\n")[0]

    @property
    def seed(self) -> tuple[str, str]:
        return "--seed", self.says("listens on ")

    def client(self, **options: Any) -> httpx.Client:
        base = self.says("answers HTTP on ")
        return httpx.Client(base_url=base, timeout=TIMEOUT, trust_env=False, **options)

    def connect(self) -> socket.socket:
        url = httpx.URL(self.says("answers HTTP on "))
        return socket.create_connection((url.host, url.port), timeout=TIMEOUT)

    def ends_at_once(self) -> str:
        """Send SIGTERM, check for a clean exit within the promised time, and return the output."""
        began, waited, own = time.monotonic(), 0.0, cpu_wait_time(os.getpid())
        self.process.send_signal(signal.SIGTERM)
        while self.process.poll() is None:
            assert time.monotonic() < began + TIMEOUT, self.log.read_text()
            waited = max(waited, cpu_wait_time(self.process.pid))
            time.sleep(0.005)
        took = time.monotonic() - began - waited - (cpu_wait_time(os.getpid()) - own)
        code = self.process.wait(TIMEOUT)
        text = self.log.read_text()
        assert code == 0, text
        assert re.search("^(left|exiting) after ", text, re.MULTILINE), text
        assert took < AT_ONCE, text
        return text

    def end(self) -> None:
        self.process.kill()
        self.process.wait(TIMEOUT)


Starter = Callable[..., Serving]


@pytest.fixture(name="start")
def _start(tmp_path: Path) -> Iterator[Starter]:
    running: list[Serving] = []

    def start(name: str, *options: str, program: Sequence[str] = COMMAND) -> Serving:
        running.append(Serving(tmp_path, name, *options, program=program))
        return running[-1]

    yield start
    for each in running:
        each.end()


# -- serving


def test_a_non_owning_http_server_gets_values_from_four_owners(start: Starter) -> None:
    first = start("one", "--group", LOADS)
    for name in ("two", "three", "four"):
        start(name, *first.seed, "--group", LOADS).says("caches scores")
    front = start("front", *first.seed, "--group", "scores", "--no-own", *HTTP, program=PATIENT)
    with front.client() as client:
        for number in range(20):
            answers = [client.get("/api", params={"key": f"echo:{number}"}) for _ in range(2)]
            assert [answer.text for answer in answers] == [str(number)] * 2
            assert [answer.headers["x-cache"] for answer in answers] == ["load", "peer"]


@pytest.mark.parametrize(
    ("options", "groups"),
    [
        (["--group", LOADS, "--group", BLOCKS], f"--group {LOADS} --group {BLOCKS}"),
        (["--group", "scores", "--no-own"], "--group scores=MODULE:LOADER"),
    ],
    ids=["owner", "no-own"],
)
def test_the_suggested_next_node_serves_the_same_groups(start: Starter, options: list[str], groups: str) -> None:
    first = start("one", *options)
    _, seed = first.seed
    assert first.says("next: ") == f"clusterkit cache serve {groups} NAME@127.0.0.1:0 --ring test --seed {seed}"


def test_several_groups_are_served_and_max_bytes_is_respected(start: Starter) -> None:
    node = start("a", "--group", LOADS, "--group", LOADS.replace("scores", "more"), "--max-bytes", "100000", *HTTP)
    assert node.says("caches ") == "scores, more"
    with node.client() as client:
        for group in ("scores", "more"):
            assert client.get(f"/api/{group}?key=text").headers["x-cache"] == "load"
            assert client.get(f"/api/{group}?key=text").headers["x-cache"] == "hit"
        assert client.get("/api/scores?key=size:200000").headers["x-cache"] == "load"
        assert client.get("/api/scores?key=size:200000").headers["x-cache"] == "load"  # the value exceeds --max-bytes


def test_cache_servers_communicate_over_tls(start: Starter, tmp_path: Path) -> None:
    authority = Authority()
    options = {}
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
        options[name] = authority.files(tmp_path / name, name).options
    owner = start("a", "--group", LOADS, *options["a"])
    asker = start("b", *owner.seed, "--group", "scores", "--no-own", *HTTP, *options["b"], program=PATIENT)
    with asker.client() as client:
        assert client.get("/api?key=text").headers["x-cache"] == "load"


def test_an_http_port_in_use_is_reported_with_a_hint(start: Starter) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        done = cli("cache", "serve", "a@127.0.0.1:0", "--ring", "r", "--group", LOADS, "--http", f"127.0.0.1:{port}")
    assert done.returncode == 1
    assert without_stalls(done.stderr).splitlines() == [
        f"clusterkit: cannot serve HTTP on 127.0.0.1:{port}: address already in use",
        "hint: choose another port, or 0 for a free one",
    ]


# -- shutdown


def test_the_server_exits_promptly_with_open_connections(start: Starter) -> None:
    node = start("a", "--group", LOADS, *HTTP)
    with node.client() as client, node.connect(), node.connect() as half:
        assert client.get("/api?key=text").status_code == 200
        half.sendall(b"GET /api?key=te")
        node.ends_at_once()


@pytest.mark.parametrize(("group", "sign"), [(LOADS, "it hangs"), (BLOCKS, "it blocks")])
def test_the_server_exits_promptly_and_replies_503_while_a_loader_hangs(start: Starter, group: str, sign: str) -> None:
    node = start("a", "--group", group, *HTTP)
    with node.client() as client, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(client.get, "/api?key=hangs")
        node.says(sign)  # a second request might not be there yet when the node is told to end
        text = node.ends_at_once()
        assert waiting.result(TIMEOUT).status_code == 503
    assert "error" not in without_stalls(text)


def test_the_server_exits_promptly_while_another_node_awaits_its_load(start: Starter) -> None:
    owner = start("owner", "--group", LOADS)
    asker = start("asker", *owner.seed, "--group", LOADS, "--no-own", *HTTP)
    with asker.client() as client, ThreadPoolExecutor(1) as threads:
        waiting = threads.submit(client.get, "/api?key=hangs")
        owner.says("it hangs")
        owner.ends_at_once()
        asker.says("it hangs")  # nobody owns the key any more
        asker.ends_at_once()
        assert waiting.result(TIMEOUT).status_code == 503


def test_the_server_exits_promptly_while_a_client_does_not_read(start: Starter) -> None:
    node = start("a", "--group", LOADS, *HTTP)
    with node.client() as client:
        assert client.get("/api?key=size:1000000").status_code == 200
    with node.connect() as deaf:
        deaf.sendall(b"GET /api?key=size:1000000 HTTP/1.1\r\nHost: x\r\n\r\n" * 20)
        assert deaf.recv(1)
        node.ends_at_once()


def test_the_server_exits_promptly_when_the_handover_target_hangs(start: Starter) -> None:
    node = start("a", "--group", LOADS, *HTTP)
    heir = start("b", *node.seed, "--group", LOADS)
    heir.says("caches scores")
    with node.client() as client, ThreadPoolExecutor(1) as threads:
        for number in range(20):
            assert client.get(f"/api?key=echo:{number}").text == str(number)
        os.kill(heir.process.pid, signal.SIGSTOP)
        waiting = threads.submit(client.get, "/api?key=hangs")
        node.says("it hangs")
        node.ends_at_once()
        assert waiting.result(TIMEOUT).status_code == 503
