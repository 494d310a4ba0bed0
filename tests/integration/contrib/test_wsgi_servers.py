"""The Django example under servers that load it once and then fork their workers."""

import os
import signal
import socket
import subprocess
import sys
import time
from contextlib import contextmanager, suppress
from importlib.util import find_spec
from pathlib import Path

import httpx
import pytest

from tests.integration.support.web_servers import TIMEOUT, isolate_group

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
# Python calls this hook from C, so the module runs without a Python frame around it, as the program `uwsgi` does.
START_UWSGI = "import pyuwsgi, sys; sys.__interactivehook__ = pyuwsgi.run"


def command_of(server, descriptor):
    name, *options = server.split()
    if name == "gunicorn":
        return [sys.executable, "-m", name, f"--bind=fd://{descriptor}", "--workers=2", *options, "chat_site"]
    if not find_spec("pyuwsgi"):
        pytest.skip("uWSGI is not installed as a module: `.ci/run real_time` builds it")
    options += "--processes=2", "--enable-threads", "--need-app", "--die-on-term", f"--home={sys.prefix}"
    return [sys.executable, "-ic", START_UWSGI, f"--http-socket=fd://{descriptor}", *options, "--module=chat_site"]


@contextmanager
def browser_of(server, log):
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        url, descriptor = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
        process = subprocess.Popen(
            command_of(server, descriptor), stdout=output, stderr=output, pass_fds=[descriptor], start_new_session=True
        )
    try:
        with httpx.Client(base_url=url, trust_env=False, timeout=TIMEOUT, headers={"Connection": "close"}) as browser:
            yield browser
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@pytest.mark.parametrize(
    ("server", "has_database", "workers"),
    [
        pytest.param("gunicorn --preload --timeout=120 --max-requests=3", True, 4, id="gunicorn"),
        pytest.param("uwsgi --master --max-requests=3 --min-worker-lifetime=0", True, 4, id="uWSGI"),
        pytest.param("uwsgi", True, 2, id="uWSGI without a master"),
        pytest.param("uwsgi", False, 2, id="uWSGI without a master, in memory"),
    ],
)
def test_all_workers_share_the_session_and_what_was_cached_at_import(
    server, has_database, workers, tmp_path, monkeypatch
):
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.setenv("CLUSTERKIT_DATABASE", f"sqlite:///{tmp_path}/chat.db")
    if not has_database:
        monkeypatch.delenv("CLUSTERKIT_DATABASE")
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join(map(str, [HERE, HERE.parents[2] / "examples" / "django_chat"])))
    with browser_of(server, log := tmp_path / "log") as browser:
        token = browser.get("/").cookies["csrftoken"]
        assert browser.post("/", data={"name": "Ada", "csrfmiddlewaretoken": token}).status_code == 302
        seen, deadline = set(), time.monotonic() + TIMEOUT
        while len(seen) < workers and time.monotonic() < deadline:  # more than two are replacements, forked later
            page = browser.get("/")
            assert (">Ada<" in page.text, page.headers["Loads"]) == (True, "1"), log.read_text()
            seen.add(page.headers["Worker"])
        assert len(seen) == workers
    assert "Traceback" not in log.read_text()
    assert "the last member" not in log.read_text()


STOPPING_SITE = """
import atexit, multiprocessing, os, pathlib, signal, subprocess, threading, time
import clusterkit.sync
from clusterkit import job

node = clusterkit.sync.Node("shop")
atexit.register(pathlib.Path("exited").touch)

def is_deaf():
    return signal.SIGTERM in signal.pthread_sigmask(signal.SIG_BLOCK, ())

@job(retries=0)
def commands() -> list[int]:
    was_deaf, fork = is_deaf(), multiprocessing.get_context("fork").Process(target=lambda: os._exit(is_deaf()))
    fork.start()
    fork.join()
    command = subprocess.Popen(["sleep", "300"])
    command.terminate()
    return [was_deaf, fork.exitcode, command.wait(30), threading.get_ident()]

node.jobs.work(commands)

def application(environ, start_response):
    start_response("200 OK", [])
    *results, thread = node.jobs.enqueue(commands).result()
    if environ["PATH_INFO"] == "/thread":
        threading.Timer(0.2, signal.pthread_kill, [thread, signal.SIGTERM]).start()
    return [repr(results).encode()]
"""


@pytest.mark.parametrize("target", ["processes", "thread"])
def test_uwsgi_stops_wherever_the_signal_arrives_and_commands_can_be_terminated(target, tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    (tmp_path / "chat_site.py").write_text(STOPPING_SITE)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        command = command_of("uwsgi --master", listener.fileno())
        server = subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()], start_new_session=True)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/{target}"
    try:
        assert httpx.get(url, trust_env=False, timeout=TIMEOUT).text == "[True, 0, -15]"
        deadline = time.monotonic() + TIMEOUT
        while target == "thread" and not (tmp_path / "exited").exists():
            assert time.monotonic() < deadline
            time.sleep(0.05)
        os.killpg(server.pid, signal.SIGTERM)
        assert server.wait(30) == 0
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
