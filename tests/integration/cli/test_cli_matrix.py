"""Every command, in a pipe and on a terminal, against every state that the target node can be in.

The commands are those of the table in `clusterkit.cli.table`: the first test fails if one is added there but not here.
Each situation is one test, which runs all commands concurrently.
"""

import json
import os
import re
import signal
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import click
import pytest

from clusterkit.cli.table import TABLE, load
from tests.certificates import Authority
from tests.integration.cli.cli_runs import AT_ONCE, Ran, Run, run_all, run_in_turn
from tests.integration.cli.test_cli import COOKIE, Started, environment, eventually
from tests.integration.support.dead_port import DEAD_PORT

pytestmark = pytest.mark.slow

CAP = 90.0  # seconds after which a command counts as hung
SLACK = 30.0  # seconds by which a command may exceed its -t on a busy machine

QUESTIONS = {
    "status": "",
    "ping": "",
    "ready": "",
    "members": "",
    "nodes": "",
    "get": "bravo",
    "has": "bravo",
    "weight": "bravo",
    "weights": "",
    "inspect": "--full",
    "check": "",
    "ring owner": "some-key",
    "ring balance": "",
    "ring diff": "bravo",
    "join": "test --seed 127.0.0.1:{other}",
    "meet": "bravo 127.0.0.1 {other}",
    "leave": "--yes",
    "insert": "-w 2 delta 127.0.0.1 {dead}",
    "minsert": "echo 127.0.0.1 {dead} foxtrot@127.0.0.1:{dead}",
    "update": "delta 127.0.0.1 {dead} 3",
    "remove": "-f delta 127.0.0.1 {dead}",
    "mremove": "echo foxtrot",
    "actors": "",
    "call": 'bravo greeter hello "me"',
    "cast": 'bravo greeter hello "me"',
    "services": "",
    "topics": "",
    "publish": "room 5",
    "cache stats": "",
    "cache get": "scores some-key",
    "cache invalidate": "scores some-key",
    "store delete": "carts other-key",
    "store put": "carts some-key 5",
    "store get": "carts some-key",
    "store list": "carts",
    "store watch": "carts --count 1",
    "store status": "",
    "store create": "",
    "store recover": "",
    "locks": "",
    "monitor": "--count 1",
    "top": "--once",
}
"""The commands that query a node, with valid arguments."""

LOCAL = {
    "keygen": "",
    "config": "",
    "context add": "a -H 127.0.0.1 --force",
    "context ls": "",
    "context use": "a",
    "context show": "a",
    "context rm": "a",
    "completion": "bash",
    "version": "",
    "store ddl": "",
    "doctor": "",
}
"""The commands that inspect this machine. Only the last also queries a node, for one line of its output."""

LASTING = {"start", "dashboard", "demo", "shell", "cache serve", "portal", "agent", "jobs work"}
"""Long-running commands; each has its own tests."""

WITH_FILES = {"store export", "store import"}
"""Commands that write or read an archive: see test_backup_command.py."""

OF_JOBS = {
    f"jobs {name}" for name in ("list", "show", "retry", "cancel", "purge", "pause", "resume", "send", "schedules")
} | {"jobs schedule", "jobs unschedule"}
"""Commands that need stored jobs: see test_jobs_command.py and test_saved_schedules.py."""

OF_AN_APP = {"actor call", "actor state", "actor alarms", "actor kill", "subscribe"}
"""Commands that need actors by key or a publisher: see test_operator_commands.py and test_kill_command.py."""

OF_WORKERS = {f"workers {name}" for name in ("list", "scale", "stop", "restart")}
"""Commands that ask a Transfer: see test_workers_command.py."""

BOTH = pytest.mark.parametrize("terminal", [False, True], ids=["pipe", "terminal"])


def commands() -> set[str]:
    """Return all command names, including the subcommands of groups."""
    found: set[str] = set()
    for name in TABLE:
        command = load(name)
        found |= {f"{name} {each}" for each in command.commands} if isinstance(command, click.Group) else {name}
    return found


def test_the_matrix_lists_every_command() -> None:
    assert set(QUESTIONS) | set(LOCAL) | LASTING | WITH_FILES | OF_JOBS | OF_AN_APP | OF_WORKERS == commands()


@dataclass(frozen=True)
class Situation:
    """The target of a command and its environment."""

    port: int
    other: int = DEAD_PORT
    options: tuple[str, ...] = ()
    cookie: str = COOKIE
    folder: str = ""
    """Where the contexts are."""

    @property
    def environ(self) -> dict[str, str]:
        """The environment variables for a command."""
        folder = {"XDG_CONFIG_HOME": self.folder} if self.folder else {}
        return environment(CLUSTERKIT_COOKIE=self.cookie, TERM="xterm-256color", COLUMNS="120", **folder)

    def run(self, name: str, *, terminal: bool, beside: bool = False) -> Run:
        """Build the run of a command. Quotes in a JSON argument are passed on literally."""
        arguments = (QUESTIONS | LOCAL)[name].format(port=self.port, other=self.other, dead=DEAD_PORT).split()
        typed = ["-p", str(self.port), *self.options, *name.split(), *arguments]
        return Run(typed, self.environ, terminal, CAP, beside)


def failed(situation: Situation, code: int, *, within: float, terminal: bool, at_once: int = AT_ONCE) -> dict[str, str]:
    """Run all queries in a situation where they must fail; return the error of each."""
    names = list(QUESTIONS)
    runs = [situation.run(name, terminal=terminal) for name in names]
    said: dict[str, str] = {}
    for name, ran in zip(names, run_all(runs, at_once=at_once), strict=True):
        assert not ran.hung, name
        assert ran.code == code, (name, ran)
        assert ran.seconds < within, (name, ran)
        assert "Traceback" not in ran.out + ran.err, (name, ran)
        said[name] = _terminal_failure(ran) if terminal else _pipe_failure(ran)
    return said


def _terminal_failure(ran: Ran) -> str:
    """Check that the only output is an error line and a hint line on stderr; return the error line."""
    assert ran.out == "", ran
    what, hint = re.sub(r"\x1b\[[0-9;]*m", "", ran.err).splitlines()
    assert what.startswith("clusterkit: "), ran
    assert hint.startswith("hint: "), ran
    return what


def _pipe_failure(ran: Ran) -> str:
    """Check that the only output is one JSON object on stdout; return its error code."""
    assert ran.err == "", ran
    told = json.loads(ran.out)
    assert told.keys() == {"ok", "error"}, ran
    assert told["ok"] is False
    assert told["error"].keys() == {"code", "message", "hint"}
    assert all(told["error"].values()), ran
    assert "\n" not in told["error"]["message"]
    return str(told["error"]["code"])


# -- no node, or another kind of server


@BOTH
def test_every_query_exits_with_3_on_a_closed_port(terminal: bool) -> None:
    with socket.socket() as bound:  # bound, and nobody listens
        bound.bind(("127.0.0.1", 0))
        said = failed(Situation(bound.getsockname()[1]), 3, within=SLACK, terminal=terminal)
    expected = "connection refused" if terminal else "unreachable"
    assert all(expected in each for each in said.values()), said


@BOTH
def test_every_query_exits_with_5_without_a_cookie(terminal: bool) -> None:
    nothing = Situation(DEAD_PORT, cookie="")
    said = failed(nothing, 5, within=SLACK, terminal=terminal)
    assert len(set(said.values())) == 1


@BOTH
def test_every_query_exits_with_4_on_a_silent_server(terminal: bool) -> None:
    with socket.create_server(("127.0.0.1", 0), backlog=512) as server:  # connected by the kernel, and never accepted
        silent = Situation(server.getsockname()[1], options=("-t", "1"))
        said = failed(silent, 4, within=1.0 + SLACK, terminal=terminal, at_once=15)
    expected = "within 1 s" if terminal else "timeout"
    assert all(expected in each for each in said.values()), said


@pytest.fixture(name="http")
def _http() -> Iterator[int]:
    """The port of a server that answers every connection with an HTTP error, as a web server would."""
    with socket.create_server(("127.0.0.1", 0), backlog=512) as server:

        def serve() -> None:
            with suppress(OSError):  # closed
                while True:
                    stranger, _ = server.accept()
                    with closing(stranger), suppress(OSError):
                        stranger.sendall(b"HTTP/1.1 400 Bad Request\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
                        stranger.settimeout(5.0)
                        stranger.recv(1 << 10)

        thread = threading.Thread(target=serve)
        thread.start()
        yield server.getsockname()[1]
        server.shutdown(socket.SHUT_RDWR)
    thread.join(CAP)


@BOTH
def test_every_query_exits_with_6_on_a_web_server(http: int, terminal: bool) -> None:
    said = failed(Situation(http), 6, within=SLACK, terminal=terminal)
    expected = "is not a clusterkit node" if terminal else "wrong-protocol"
    assert all(expected in each for each in said.values()), said


@BOTH
def test_long_running_commands_exit_immediately_if_they_cannot_start(terminal: bool) -> None:
    """They report the reason on stderr, even when the output is piped."""
    nothing = environment(CLUSTERKIT_COOKIE="")
    served = ["cache", "serve", "a@127.0.0.1:0", "--ring", "r", "--group", "lengths=builtins:len"]
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        runs = {
            5: [Run(["start", "a@127.0.0.1:0", "--ring", "r"], nothing, terminal), Run(served, nothing, terminal)],
            1: [Run(["start", f"a@127.0.0.1:{port}", "--ring", "r"], environment(), terminal)],
        }
        for code, each in runs.items():
            for ran in run_all(each):
                assert (ran.code, ran.hung) == (code, False), ran
                _terminal_failure(ran)


def prompted(*situations: Situation) -> Iterator[tuple[int, dict[str, Any]]]:
    """Run shells that read one command from a pipe; each exits with the code of that command."""
    shells = [[*("-p", str(at.port)), *at.options, "shell"] for at in situations]
    runs = [Run(typed, at.environ, typed="ping\n") for typed, at in zip(shells, situations, strict=True)]
    for ran in run_all(runs):
        assert "Traceback" not in ran.err
        yield ran.code, json.loads(ran.out.splitlines()[-1])


def agrees(port: int) -> bool:
    """Whether all members have the same view."""
    return run_all([Run(["-p", str(port), "check"], environment())])[0].code == 0


# -- a real cluster


@pytest.fixture(scope="module", name="three")
def _three(tmp_path_factory: pytest.TempPathFactory) -> Iterator[list[Started]]:
    """Three nodes with an actor, a service and a cache each, that agree."""
    folder = tmp_path_factory.mktemp("three")
    app = ("--app", "tests.integration.cli.cli_app:main")
    patient = {"CLUSTERKIT_WATCHDOG": "600"}  # or `status` would fail for ten minutes after one pause of a second
    alpha = Started(folder, "alpha", *app, **patient)
    nodes = [alpha, *(Started(folder, name, "--seed", alpha.address, *app, **patient) for name in ("bravo", "charlie"))]
    try:
        for node in nodes:
            node.says("app runs")
        eventually(lambda: agrees(alpha.port), "agreement")
        yield nodes
    finally:
        for node in nodes:
            node.end()


@BOTH
def test_every_query_exits_with_5_on_a_wrong_cookie(three: list[Started], terminal: bool) -> None:
    other = Situation(three[0].port, three[1].port, cookie="quite another cookie")
    said = failed(other, 5, within=5.0 + SLACK, terminal=terminal)
    expected = "authentication with" if terminal else "cookie"
    assert all(expected in each for each in said.values()), said


@pytest.fixture(scope="module", name="hung")
def _hung(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Started]:
    node = Started(tmp_path_factory.mktemp("hung"), "hung")
    try:
        node.says("has one member so far")
        node.process.send_signal(signal.SIGSTOP)
        yield node
    finally:
        node.end()


@BOTH
def test_every_query_exits_with_4_in_time_on_a_hung_node(hung: Started, terminal: bool) -> None:
    stopped = Situation(hung.port, options=("-t", "1"))
    said = failed(stopped, 4, within=1.0 + SLACK, terminal=terminal, at_once=15)
    expected = "within 1 s" if terminal else "timeout"
    assert all(expected in each for each in said.values()), said


def test_a_piped_shell_exits_with_the_code_of_its_command(three: list[Started], hung: Started) -> None:
    alpha = three[0].port
    ends = {
        Situation(DEAD_PORT): (3, "unreachable"),
        Situation(alpha, options=("-I", "bravo")): (6, "wrong-node"),
        Situation(alpha, cookie="quite another cookie"): (5, "cookie"),
        Situation(alpha, cookie=""): (5, "cookie"),
        Situation(hung.port, options=("-t", "1")): (4, "timeout"),
    }
    *failed, (code, answer) = prompted(*ends, Situation(alpha))
    assert [(code, error["error"]["code"]) for code, error in failed] == list(ends.values())
    assert (code, answer["data"]["name"]) == (0, "alpha")


IN_TURN = [name for name in QUESTIONS if name not in {"leave", "join", "monitor", "store watch"}]


@BOTH
def test_three_nodes_answer_every_command(three: list[Started], terminal: bool) -> None:
    """The commands run in sequence because some change the ring. One node leaves and rejoins under `monitor`."""
    alpha, bravo, charlie = (node.port for node in three)
    at_alpha, at_charlie = Situation(alpha, bravo), Situation(charlie, alpha)
    names = ["monitor", *IN_TURN, "leave", "join"]
    runs = [at_alpha.run("monitor", terminal=terminal, beside=True)]
    runs += [at_alpha.run(name, terminal=terminal) for name in IN_TURN]
    runs += [at_charlie.run("leave", terminal=terminal), at_charlie.run("join", terminal=terminal)]
    for name, ran in zip(names, run_in_turn(runs), strict=True):
        no = name == "store status" and ran.code == 1  # no member may be stopped yet
        assert (ran.code - no, ran.err, ran.hung) == (0, "", False), (name, ran)
        assert name == "monitor" or ran.seconds < 5.0 + SLACK, (name, ran)
        _check_shown(name, ran, terminal=terminal)
    eventually(lambda: agrees(alpha), "agreement, after it came back")


def _check_shown(name: str, ran: Ran, *, terminal: bool) -> None:
    lines = ran.out.splitlines()
    assert lines, (name, ran)
    if terminal:
        assert not ran.out.lstrip().startswith("{"), (name, ran)
    elif name == "monitor":
        assert json.loads(lines[0]).keys() >= {"ts", "type"}, ran
    else:
        told = json.loads(ran.out)
        assert (told["ok"], "data" in told, len(lines)) == (True, True, 1), (name, ran)


def test_refused_commands_exit_with_1(three: list[Started]) -> None:
    """Covers each kind of refusal by the cluster."""
    at = Situation(three[0].port)
    lines = {
        "get nobody": "not-found",
        "weight nobody": "not-found",
        "update nobody 127.0.0.1 1 2": "not-found",
        "remove nobody": "not-found",
        "mremove bravo nobody": "not-found",
        "ring diff nobody": "not-found",
        "call bravo nobody hello": "not-found",
        "call nobody greeter hello": "not-found",
        "cache get nothing some-key": "not-found",
        "cache invalidate nothing some-key": "not-found",
        "join elsewhere": "already-in-ring",
        "-d nobody ping": "not-found",
    }
    runs = [Run(["-p", str(at.port), *line.split()], environment()) for line in lines]
    for (line, word), ran in zip(lines.items(), run_all(runs), strict=True):
        assert (ran.code, _pipe_refusal(ran)) == (1, word), (line, ran)
    assert run_all([Run(["-p", str(at.port), "has", "nobody"], environment())])[0].code == 1


def _pipe_refusal(ran: Ran) -> str:
    assert ran.err == "", ran
    told: dict[str, Any] = json.loads(ran.out)
    assert told["ok"] is False
    return str(told["error"]["code"])


def test_the_d_option_forwards_queries_to_another_member(three: list[Started]) -> None:
    at = three[0].port
    changes = {"meet", "insert", "minsert", "update", "remove", "mremove", "store get", "store status"}
    names = [name for name in IN_TURN if name not in changes] + ["store watch"]
    here = Situation(at, three[1].port, options=("-d", "charlie"))
    for name, ran in zip(names, run_all([here.run(name, terminal=False) for name in names]), strict=True):
        assert (ran.code, ran.err) == (0, ""), (name, ran)
    ping = run_all([here.run("ping", terminal=False)])[0]
    assert json.loads(ping.out)["data"]["name"] == "charlie"


# -- this machine


@BOTH
def test_local_commands_need_no_node(tmp_path: Path, terminal: bool) -> None:
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        here = Situation(bound.getsockname()[1], folder=str(tmp_path))
        ran_of = dict(zip(LOCAL, run_in_turn([here.run(name, terminal=terminal) for name in LOCAL]), strict=True))
    assert os.listdir(tmp_path / "clusterkit") == ["contexts.toml"]  # noqa: PTH208
    for name, ran in ran_of.items():
        assert ran.code == (1 if name == "doctor" else 0), (name, ran)
        assert ran.seconds < 5.0 + SLACK
        assert ran.out, name
        if name not in {"keygen", "completion", "store ddl"}:
            assert ran.err == "", (name, ran)
            assert terminal or json.loads(ran.out)["ok"] is True, (name, ran)


@BOTH
def test_doctor_passes_for_a_healthy_node(three: list[Started], terminal: bool) -> None:
    (ran,) = run_all([Situation(three[0].port).run("doctor", terminal=terminal)])
    assert (ran.code, ran.err) == (0, ""), ran
    if terminal:
        assert "alpha@127.0.0.1" in ran.out
        return
    found = {each["check"]: each for each in json.loads(ran.out)["data"]["findings"]}
    assert found["node"]["text"].startswith("alpha@127.0.0.1")
    assert (found["ring"]["text"], found["clock"]["state"]) == ("test", "ok")
    assert COOKIE not in ran.out


def test_doctor_checks_tls_certificates(tmp_path: Path) -> None:
    """A node with TLS passes for a client with a certificate from its authority, and fails without one."""
    files = Authority().files(tmp_path, "safe")
    node = Started(tmp_path, "safe", *files.options)
    try:
        at = node.port
        typed = ["-p", str(at), "-o", "json", *files.options, "doctor"]
        well, ill = run_all([Run(typed, environment()), Run(["-p", str(at), "-o", "json", "doctor"], environment())])
    finally:
        node.end()
    tls = {each["check"]: each for each in json.loads(well.out)["data"]["findings"]}["tls"]
    assert (well.code, tls["state"]) == (0, "ok"), well
    assert tls["text"].endswith("for safe")
    failed = [each for each in json.loads(ill.out)["data"]["findings"] if each["state"] == "fail"]
    assert (ill.code, [each["check"] for each in failed]) == (1, ["node"]), ill
    assert "TLS" in failed[0]["hint"]


@BOTH
def test_doctor_fails_in_time_on_a_hung_node(hung: Started, terminal: bool) -> None:
    (ran,) = run_all([Situation(hung.port, options=("-t", "1")).run("doctor", terminal=terminal)])
    assert (ran.code, ran.err, ran.hung) == (1, "", False), ran
    assert ran.seconds < 1.0 + SLACK
    assert "no answer from" in ran.out


def test_no_color_disables_colours_in_all_output(three: list[Started]) -> None:
    plain = environment(TERM="xterm-256color", NO_COLOR="1")
    alpha = f"-p {three[0].port}"
    lines = [f"{alpha} members", f"{alpha} check", f"{alpha} services", f"{alpha} doctor", f"{alpha} get nobody"]
    runs = [
        Run(line.split(), plain, terminal=True)
        for line in (*lines, f"-p {DEAD_PORT} ping", f"-p {DEAD_PORT} doctor", "membrs")
    ]
    runs += [Run(["--no-color", *line.split()], environment(TERM="xterm"), terminal=True) for line in lines]
    for ran in run_all(runs):
        assert ran.out or ran.err
        assert "\x1b[" not in ran.out + ran.err, ran
