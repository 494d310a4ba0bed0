"""The contexts file of named targets: its permissions, its contents, and the precedence of settings."""

import fcntl
import os
import stat
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from clusterkit.cli.ask.context import Context, Contexts, Setting, changing, dump, effective, find, path_of, read
from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.cli.ask.settings import Settings

STAGING = Context("10.0.0.7", 7030, "alpha", "/secret/cookie", "/tls/cert", "/tls/key", "/tls/ca")


@pytest.fixture(name="environ")
def _environ(tmp_path: Path) -> dict[str, str]:
    return {"XDG_CONFIG_HOME": str(tmp_path)}


def kept(environ: Mapping[str, str], current: str | None = None, **contexts: Context) -> Path:
    with changing(environ) as draft:
        draft.contexts = Contexts(contexts, current)
    return path_of(environ)


def settings(**given: Any) -> Settings:
    """Build settings as if from options. A name with the prefix ``env_`` is set as if from the environment."""
    made = Settings()
    for name, value in given.items():
        field = name.removeprefix("env_")
        setattr(made, field, value)
        made.origins[field] = f"CLUSTERKIT_{field.upper()}" if name != field else f"--{field}"
    return made


# -- location and permissions


@pytest.mark.parametrize(
    ("environ", "path"),
    [
        ({"XDG_CONFIG_HOME": "/x", "HOME": "/h"}, "/x/clusterkit/contexts.toml"),
        ({"XDG_CONFIG_HOME": "relative", "HOME": "/h"}, "/h/.config/clusterkit/contexts.toml"),
        ({"XDG_CONFIG_HOME": "", "HOME": "/h"}, "/h/.config/clusterkit/contexts.toml"),
        ({"HOME": "/h"}, "/h/.config/clusterkit/contexts.toml"),
    ],
)
def test_path_follows_the_xdg_standard(environ: dict[str, str], path: str) -> None:
    assert str(path_of(environ)) == path


def test_folder_and_file_are_private_regardless_of_umask(environ: dict[str, str]) -> None:
    before = os.umask(0)
    try:
        path = kept(environ, a=Context())
    finally:
        os.umask(before)
    assert stat.S_IMODE(path.stat().st_mode) == 0o600
    assert stat.S_IMODE(path.parent.stat().st_mode) == 0o700


@pytest.mark.parametrize("mode", [0o620, 0o602, 0o666, 0o660])
def test_a_file_that_others_may_write_is_refused(environ: dict[str, str], mode: int) -> None:
    path = kept(environ, a=Context())
    path.chmod(mode)
    for trying in (lambda: read(path), lambda: find(settings(), environ), lambda: changing(environ).__enter__()):
        with pytest.raises(Failure, match=f"other users can write .*{mode:04o}") as caught:
            trying()
        assert caught.value.exit_code is ExitCode.USAGE
        assert f"chmod go-w {path}" in caught.value.hint


def test_a_folder_that_others_may_write_is_refused_too(environ: dict[str, str]) -> None:
    path = kept(environ, a=Context())
    path.parent.chmod(0o777)
    with pytest.raises(Failure, match="other users can write .*clusterkit .*0777"):
        read(path)


def test_world_readable_file_is_accepted(environ: dict[str, str]) -> None:
    path = kept(environ, a=STAGING)
    path.chmod(0o644)
    assert read(path).get("a") == STAGING


def test_missing_file_reads_as_empty_and_is_not_created(environ: dict[str, str]) -> None:
    assert read(path_of(environ)) == Contexts()
    assert not path_of(environ).parent.exists()


@contextmanager
def a_stranger(folder: Path) -> Iterator[None]:
    """Temporarily lose access to the folder. Root does so by switching to another user."""
    if os.geteuid() == 0:
        folder.chmod(0o700)
        os.seteuid(65534)
        try:
            yield
        finally:
            os.seteuid(0)
    else:
        folder.chmod(0)
        try:
            yield
        finally:
            folder.chmod(0o700)


def test_inaccessible_home_gives_the_defaults_and_refuses_writes(tmp_path: Path) -> None:
    environ = {"HOME": str(tmp_path / "home")}
    (tmp_path / "home").mkdir()
    kept(environ, a=STAGING)
    with a_stranger(tmp_path / "home"):
        assert find(settings(), environ) == Context("127.0.0.1", 7022)
        with pytest.raises(Failure, match="cannot write"):
            changing(environ).__enter__()
    (tmp_path / "file").touch()
    assert find(settings(), {"HOME": str(tmp_path / "file")}) == Context("127.0.0.1", 7022)


def test_unreadable_file_is_reported(environ: dict[str, str]) -> None:
    path = path_of(environ)
    path.mkdir(0o700, parents=True)
    with pytest.raises(Failure, match="contexts.toml: Is a directory"):
        read(path)


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to give a file to another user")
def test_a_file_of_another_user_is_refused(environ: dict[str, str]) -> None:
    path = kept(environ, a=STAGING)
    os.chown(path, 65534, 65534)
    with pytest.raises(Failure, match="belongs to another user"):
        read(path)


def test_a_change_that_fails_leaves_the_file_as_it_was(environ: dict[str, str]) -> None:
    path = kept(environ, a=STAGING)
    before = path.read_bytes()
    with pytest.raises(ZeroDivisionError), changing(environ) as draft:
        draft.contexts = Contexts()
        raise ZeroDivisionError
    with pytest.raises(Failure, match="is not valid UTF-8"), changing(environ) as draft:
        draft.contexts = draft.contexts.put("b", Context(cookie_file="/\udcff"))
    assert path.read_bytes() == before
    assert list(path.parent.iterdir()) == [path]


def test_writing_through_a_symlink_keeps_the_symlink(environ: dict[str, str], tmp_path: Path) -> None:
    real = tmp_path / "dotfiles"
    real.mkdir(0o700)
    (real / "mine.toml").touch(0o600)
    path = path_of(environ)
    path.parent.mkdir(0o700)
    path.symlink_to(real / "mine.toml")
    kept(environ, a=STAGING)
    assert path.is_symlink()
    assert read(real / "mine.toml").get("a") == STAGING


def test_concurrent_writer_is_refused_without_waiting(environ: dict[str, str]) -> None:
    path = kept(environ, a=STAGING)
    holder = os.open(path.parent, os.O_RDONLY)
    try:
        fcntl.flock(holder, fcntl.LOCK_EX)
        with pytest.raises(Failure, match="another process is writing") as caught:
            changing(environ).__enter__()
    finally:
        os.close(holder)
    assert caught.value.exit_code is ExitCode.REFUSED
    assert read(path).get("a") == STAGING


def test_failure_to_create_the_folder_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(Failure, match="cannot write") as caught:
        changing({"XDG_CONFIG_HOME": str(tmp_path / "file")}).__enter__()
    assert caught.value.exit_code is ExitCode.REFUSED


def test_a_write_leaves_no_temporary_file(environ: dict[str, str]) -> None:
    path = path_of(environ)
    assert list(kept(environ, a=STAGING).parent.iterdir()) == [path]


# -- contents


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("current", "invalid TOML"),
        ("\xff", "invalid TOML"),
        ("a" + " = [" * 5000, "invalid TOML"),
        ("cookies = 1", "unknown key 'cookies'"),
        ("contexts = 1", "contexts must hold tables"),
        ("[contexts]\na = 1", "context 'a' must be a table"),
        ('[contexts.""]', "context '' must be a table"),
        ('current = "b"\n[contexts.a]', "the current context 'b' is not among"),
        ("current = 1", "the current context 1 is not among"),
        ('current = ["a"]\n[contexts.a]', "is not among the contexts"),
        ("[current]\n[contexts.a]", "the current context {} is not among"),
        ('[contexts.a]\ncookie = "0123456789abcdef"', "context 'a' has a cookie: write that to a file of mode 0600"),
        ("[contexts.a]\nprot = 1", "context 'a' has an unknown key 'prot'; the keys are host, port"),
        ("[contexts.a]\nport = 0", "context 'a' has port 0"),
        ("[contexts.a]\nport = 65536", "has port 65536"),
        ("[contexts.a]\nport = true", "has port True"),
        ('[contexts.a]\nport = "7022"', "has port '7022'"),
        ("[contexts.a]\nhost = 1", "context 'a' has host 1; it must be a non-empty string"),
        ('[contexts.a]\nhost = ""', "context 'a' has host ''"),
        ("#" * (1 << 20) + "#", "larger than"),
    ],
)
def test_invalid_contents_are_reported_with_the_file_path(environ: dict[str, str], text: str, said: str) -> None:
    path = path_of(environ)
    path.parent.mkdir(0o700)
    path.touch(0o600)
    path.write_bytes(text.encode("latin-1"))
    with pytest.raises(Failure) as caught:
        read(path)
    assert said in caught.value.message
    assert str(path) in caught.value.message
    assert caught.value.exit_code is ExitCode.USAGE
    assert "0123456789abcdef" not in caught.value.message


def test_relative_and_home_paths_are_expanded(environ: dict[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", "/home/ada")
    path = path_of(environ)
    path.parent.mkdir(0o700)
    path.touch(0o600)
    path.write_text('[contexts.a]\ncookie_file = "~/c"\ntls_ca = "ca.pem"\ntls_key = "/k"\n')
    assert read(path).get("a") == Context(cookie_file="/home/ada/c", tls_ca=f"{path.parent}/ca.pem", tls_key="/k")


def test_unknown_context_error_lists_the_known_contexts() -> None:
    with pytest.raises(Failure, match="unknown context 'c'") as caught:
        Contexts({"b": STAGING, "a": STAGING}).get("c")
    assert caught.value.hint == "known contexts: a, b"
    with pytest.raises(Failure):
        Contexts().use("c")


def test_removing_the_current_context_leaves_no_current_context() -> None:
    both = Contexts({"a": STAGING, "b": STAGING}, "a")
    assert both.without("a").current is None
    assert both.without("b").current == "a"
    assert "a" not in both.without("a").by_name


def test_contexts_are_written_in_order() -> None:
    text = dump(Contexts({"b": Context(), "a": Context()}))
    assert text.index('contexts."a"') < text.index('contexts."b"')


# -- precedence


def test_defaults_apply_without_options_or_contexts(environ: dict[str, str]) -> None:
    assert find(settings(), environ) == Context("127.0.0.1", 7022)
    assert {each.origin for each in effective(settings(), environ).values()} == {"default"}


def test_current_context_applies_when_nothing_else_is_given(environ: dict[str, str]) -> None:
    kept(environ, "staging", staging=STAGING, other=Context("other"))
    assert find(settings(), environ) == STAGING
    found = effective(settings(), environ)
    assert found.pop("context") == Setting("staging", "context use")
    assert found.pop("group") == Setting(None, "default")
    assert {each.origin for each in found.values()} == {"context staging"}


def test_context_option_overrides_variable_which_overrides_current_context(environ: dict[str, str]) -> None:
    kept(environ, "a", a=Context("of-a"), b=Context("of-b"), c=Context("of-c"))
    assert find(settings(env_context="b"), environ).host == "of-b"
    assert find(settings(context="c"), environ).host == "of-c"
    with pytest.raises(Failure, match="unknown context 'd'"):
        find(settings(context="d"), environ)


@pytest.mark.parametrize("name", ["host", "port", "instance", "tls_cert", "tls_key", "tls_ca"])
def test_precedence_is_option_then_environment_then_context_then_default(environ: dict[str, str], name: str) -> None:
    kept(environ, "staging", staging=STAGING)
    value: Any = 1 if name == "port" else "given"

    def origin(given: Settings) -> Setting:
        return effective(given, environ)[name]

    assert origin(settings()) == Setting(getattr(STAGING, name), "context staging")
    assert origin(settings(**{f"env_{name}": value})) == Setting(value, f"CLUSTERKIT_{name.upper()}")
    assert origin(settings(**{name: value})) == Setting(value, f"--{name}")
    kept(environ)
    assert origin(settings()).origin == "default"


def test_context_option_ranks_below_other_options_and_above_the_environment(environ: dict[str, str]) -> None:
    kept(environ, staging=STAGING)
    given = settings(context="staging", env_host="of-env", port=1)
    assert find(given, environ | {"CLUSTERKIT_COOKIE": "0123456789abcdef"}) == Context(
        "10.0.0.7", 1, None, "/secret/cookie", "/tls/cert", "/tls/key", "/tls/ca"
    )
    assert effective(settings(env_context="staging", env_host="of-env"), environ)["host"].value == "of-env"


def test_environment_fills_the_fields_that_the_chosen_context_omits(environ: dict[str, str]) -> None:
    kept(environ, bare=Context(port=7040))
    assert find(settings(context="bare", env_host="of-env", env_port=1), environ) == Context("of-env", 7040)


def test_group_or_address_is_chosen_by_the_precedence_of_its_source(environ: dict[str, str]) -> None:
    kept(environ, "staging", staging=STAGING, workers=Context(group="chat"))

    def target(**given: Any) -> tuple[str | None, int | None, str | None]:
        found = find(settings(**given), environ)
        return found.host, found.port, found.group

    assert target(group="shop") == target(env_group="shop") == target(group="shop", env_port=1) == (None, None, "shop")
    assert find(settings(group="shop"), environ).instance is None  # the context's instance needs its address
    assert target(context="workers", env_port=1) == (None, None, "chat")
    assert target(env_context="workers", env_host="h") == ("h", 7022, None)
    assert target(port=1, env_group="shop") == ("10.0.0.7", 1, None)
    with pytest.raises(Failure, match="--group and --port"):
        target(group="shop", port=1)
    kept(environ, "both", both=Context("h", group="chat"))
    with pytest.raises(Failure, match="context both has a group and an address"):
        target()


@pytest.mark.parametrize("elsewhere", [{"host": "h"}, {"port": 1}, {"env_host": "h"}, {"env_port": 1}])
def test_context_instance_is_dropped_when_the_address_is_overridden(
    environ: dict[str, str], elsewhere: dict[str, Any]
) -> None:
    kept(environ, "staging", staging=STAGING)
    assert find(settings(**elsewhere), environ).instance is None
    assert find(settings(**elsewhere, instance="mine"), environ).instance == "mine"


def test_cookie_sources_follow_the_same_precedence(environ: dict[str, str]) -> None:
    kept(environ, "staging", staging=STAGING)
    in_files = environ | {"CLUSTERKIT_COOKIE_FILE": f"/one{os.pathsep}/two"}
    in_both = in_files | {"CLUSTERKIT_COOKIE": "0123456789abcdef"}
    assert find(settings(), environ).cookie_files == ("/secret/cookie",)
    assert effective(settings(), in_files)["cookie_file"] == Setting("/one", "CLUSTERKIT_COOKIE_FILE")
    assert effective(settings(), in_both)["cookie_file"] == Setting(None, "CLUSTERKIT_COOKIE")
    assert find(settings(), in_both).cookie_files == ()
    typed = effective(settings(cookie_file=("/mine", "/other")), in_both)["cookie_file"]
    assert typed == Setting("/mine", "--cookie_file")
    kept(environ)
    assert find(settings(), environ).cookie_files == ()
