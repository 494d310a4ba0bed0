"""The findings of `clusterkit doctor`, and its timeout for checks that hang."""

import socket
import threading
import time
import tomllib
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from clusterkit import __version__
from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.ask.settings import Settings
from clusterkit.cli.commands import doctor
from clusterkit.cli.commands.doctor import (
    PACKAGES,
    Finding,
    _compared,
    _judge_node,
    examine,
    run_checks,
    show_findings,
    summarize,
)
from tests.certificates import Authority

COOKIE = "a cookie that nobody may see"
ROOT = Path(__file__).parents[4]


@pytest.fixture(name="environ")
def _environ(tmp_path: Path) -> dict[str, str]:
    return {"XDG_CONFIG_HOME": str(tmp_path), "CLUSTERKIT_COOKIE": COOKIE}


@pytest.fixture(name="settings")
def _settings() -> Iterator[Settings]:
    """Settings that address a bound port on which nothing listens."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield Settings(port=bound.getsockname()[1], timeout=60.0, origins={"port": "--port"})


def found(check: str, settings: Settings, environ: dict[str, str], listen: str | None = None) -> list[Finding]:
    findings = examine(settings, environ, listen)
    assert COOKIE not in repr(findings)
    return [each for each in findings if each.check == check]


def cookie_file(folder: Path, mode: int = 0o600, content: str = COOKIE) -> str:
    path = folder / "cookie"
    path.touch(0o600)
    path.write_text(content)
    path.chmod(mode)
    return str(path)


# -- running the checks


def test_hanging_check_times_out_without_blocking_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    released, start = threading.Event(), doctor._start

    def start_in_time(name: str, check: doctor.Check) -> doctor._Found:
        """Wait for a check's immediate findings: a busy machine may not run its thread within the timeout."""
        said = start(name, check)
        while said.qsize() < {"slow": 1, "quick": 2}[name]:  # a finding, and the end
            time.sleep(0.005)
        return said

    monkeypatch.setattr(doctor, "_start", start_in_time)

    def hangs() -> Iterator[Finding]:
        yield Finding("first", "ok", "before it hung")
        ended.append(released.wait(60))

    ended: list[bool] = []
    findings = run_checks({"slow": hangs, "quick": lambda: iter([Finding("quick", "ok", "done")])}, 0.3)
    assert not ended, "the result must not wait for the check that hangs"
    released.set()
    assert [(each.check, each.state) for each in findings] == [("first", "ok"), ("slow", "fail"), ("quick", "ok")]
    assert "not finished within 0.3 s" in findings[1].text


def test_exception_in_a_check_becomes_a_failed_finding() -> None:
    def refused() -> Iterator[Finding]:
        raise Failure(ExitCode.COOKIE, "cookie", "no cookie", "make one")
        yield

    def faulty() -> Iterator[Finding]:
        raise ZeroDivisionError("oh")
        yield

    findings = run_checks({"refused": refused, "faulty": faulty}, 60.0)
    assert findings[0] == Finding("refused", "fail", "no cookie", "make one")
    assert "ZeroDivisionError('oh')" in findings[1].text


def test_findings_are_shown_with_hints_and_totals() -> None:
    told = summarize([Finding("a", "ok", "fine"), Finding("tls", "fail", "old\x1b[2J", "renew")])
    assert {name: told[name] for name in ("ok", "warn", "fail")} == {"ok": 1, "warn": 0, "fail": 1}
    assert told["findings"][1] == {"check": "tls", "state": "fail", "text": "old\x1b[2J", "hint": "renew"}
    shown = show_findings(told)
    assert "old?[2J" in shown
    assert "renew" in shown
    assert shown.endswith("1 ok, 1 fail")


# -- this installation


def test_minimum_versions_match_pyproject() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    wanted = dict.fromkeys(project["dependencies"], "")
    wanted |= {each: extra for extra in ("cli", "web", "portal", "uvloop") for each in extras[extra]}
    listed = {f"{name}>={least}": extra for name, (least, extra) in PACKAGES.items()}
    assert listed == {each.partition(",")[0]: extra for each, extra in wanted.items()}


def test_python_clusterkit_and_all_packages_are_checked(settings: Settings, environ: dict[str, str]) -> None:
    labels = [each.check for each in examine(settings, environ, None)]
    assert [name if not extra else f"{name} [{extra}]" for name, (_, extra) in PACKAGES.items()] == labels[
        2 : 2 + len(PACKAGES)
    ]
    assert labels[:2] == ["python", "clusterkit"]


def test_an_old_version_fails() -> None:
    assert _compared("msgpack", "1.10.0rc1", "1.2.3", "").state == "ok"
    old = _compared("msgpack", "1.2", "1.2.3", "pip install msgpack")
    assert (old.state, old.text) == ("fail", "1.2 is too old: the minimum is 1.2.3")


# -- cookie, contexts, certificates


@pytest.mark.parametrize(
    ("more", "state", "text"),
    [
        ({}, "ok", "28 bytes in CLUSTERKIT_COOKIE"),
        ({"CLUSTERKIT_COOKIE": COOKIE + "\n"}, "ok", f"{len(COOKIE)} bytes in CLUSTERKIT_COOKIE"),
        ({"CLUSTERKIT_COOKIE": "short"}, "fail", "5 bytes"),
        ({"CLUSTERKIT_COOKIE": ""}, "fail", "no cookie was given"),
        ({"CLUSTERKIT_COOKIE_FILE": "/other"}, "ok", "which overrides CLUSTERKIT_COOKIE_FILE"),
    ],
)
def test_cookie_from_the_environment_is_checked(
    settings: Settings, environ: dict[str, str], more: dict[str, str], state: str, text: str
) -> None:
    (cookie,) = found("cookie", settings, environ | more)
    assert cookie.state == state
    assert text in cookie.text


@pytest.mark.parametrize(
    ("mode", "state", "text"), [(0o600, "ok", "28 bytes in"), (0o640, "fail", "other users can read")]
)
def test_cookie_files_are_checked(
    settings: Settings, environ: dict[str, str], tmp_path: Path, mode: int, state: str, text: str
) -> None:
    settings.cookie_file = (cookie_file(tmp_path, mode), "/nosuch/cookie")
    good, missing = found("cookie", settings, environ)
    assert (good.state, missing.state) == (state, "fail")
    assert text in good.text
    assert "/nosuch/cookie" in missing.text
    assert good.state == "ok" or good.hint == f"chmod 600 {settings.cookie_file[0]}"


def test_unreadable_contexts_are_reported_once_and_skip_dependent_checks(
    settings: Settings, environ: dict[str, str], tmp_path: Path
) -> None:
    folder = tmp_path / "clusterkit"
    folder.mkdir(0o700)
    (folder / "contexts.toml").write_text("no toml")
    (folder / "contexts.toml").chmod(0o600)
    findings = {each.check: each for each in examine(settings, environ, None)}
    assert "invalid TOML" in findings["context"].text
    for name in ("cookie", "tls", "node"):
        assert (findings[name].state, findings[name].text) == ("fail", "not checked: see `context` above")


def test_tls_configuration_is_checked(settings: Settings, environ: dict[str, str], tmp_path: Path) -> None:
    assert [each.text for each in found("tls", settings, environ)] == ["off"]
    files = Authority().files(tmp_path, "alpha")
    settings.tls_cert, settings.tls_key = str(files.certificate), str(files.key)
    (half,) = found("tls", settings, environ)
    assert (half.state, half.text) == ("fail", "--tls-ca is missing")
    settings.tls_ca = str(files.authority)
    (good,) = found("tls", settings, environ)
    assert good.state == "ok"
    assert f"{files.certificate} is valid until " in good.text
    assert good.text.endswith("for alpha")


# -- the node


def test_unreachable_node_fails_the_node_check(
    settings: Settings, environ: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CLUSTERKIT_COOKIE", COOKIE)
    (node,) = found("node", settings, environ)
    assert node.state == "fail"
    assert "connection refused" in node.text
    monkeypatch.delenv("CLUSTERKIT_COOKIE")
    (unasked,) = found("node", settings, environ)
    assert "was not asked: no cookie was given" in unasked.text


NODE = {"name": "a", "address": "127.0.0.1:1", "ring": "demo", "seconds": 0.001, "version": __version__}


def told(**more: Any) -> dict[str, Finding]:
    return {each.check: each for each in _judge_node(NODE | more, 100.0, 100.5)}


def test_healthy_node_passes_and_a_missing_ring_is_a_warning() -> None:
    assert {each.state for each in told().values()} == {"ok"}
    assert told(ring="")["ring"].state == "warn"
    assert "clock" not in told()


def test_silent_members_fail_the_ring_check() -> None:
    ring = told(answered=2, silent={"c": "down: stopped"})["ring"]
    assert (ring.state, ring.text) == ("fail", "2 of 3 members of demo answer (c: down: stopped)")
    many = told(answered=2, silent=dict.fromkeys("cdefgh", "down"))["ring"]
    assert many.text.endswith("f: down; and 2 more)")
    assert told(answered=3, silent={})["ring"].state == "ok"


@pytest.mark.parametrize(
    ("at", "state", "text"),
    [
        (100.2, "ok", "same time"),
        (98.5, "ok", "1.5 s"),
        (97.0, "warn", "3.0 s behind"),
        (103.5, "warn", "3.0 s ahead"),
    ],
)
def test_clocks_are_compared(at: float, state: str, text: str) -> None:
    clock = told(at=at)["clock"]
    assert clock.state == state
    assert text in clock.text


def test_another_version_is_a_warning(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("clusterkit.cli.commands.doctor.__version__", "1.2.0")
    assert told(version="1.2.0")["node"].state == "ok"
    assert told(version="1.1.0")["node"].state == "warn"


# -- listen address


def test_free_listen_address_passes(settings: Settings, environ: dict[str, str]) -> None:
    (listen,) = found("listen", settings, environ, "127.0.0.1:0")
    assert listen.state == "ok"
    assert found("listen", settings, environ) == []


def test_busy_foreign_or_unresolvable_listen_address_fails(
    settings: Settings, environ: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def unknown(*_: object, **__: object) -> None:
        raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")

    with socket.create_server(("127.0.0.1", 0)) as taken:
        (listen,) = found("listen", settings, environ, f"node@127.0.0.1:{taken.getsockname()[1]}")
    assert listen.state == "fail"
    assert "Address already in use" in listen.text
    assert found("listen", settings, environ, "192.0.2.1:0")[0].state == "fail"
    monkeypatch.setattr(socket, "getaddrinfo", unknown)
    assert found("listen", settings, environ, "nosuch.invalid:1")[0].state == "fail"


def test_invalid_listen_address_is_a_usage_error(settings: Settings, environ: dict[str, str]) -> None:
    with pytest.raises(Failure, match="--listen nonsense") as caught:
        examine(settings, environ, "nonsense")
    assert caught.value.exit_code is ExitCode.USAGE


def test_few_descriptors_are_a_warning(
    settings: Settings, environ: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    resource = pytest.importorskip("resource")
    monkeypatch.setattr(resource, "getrlimit", lambda _: (256, resource.RLIM_INFINITY))
    (descriptors,) = found("descriptors", settings, environ)
    assert (descriptors.state, descriptors.text) == ("warn", "256 (at most no limit)")
