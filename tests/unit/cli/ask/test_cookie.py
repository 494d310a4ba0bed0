"""Cookies: the precedence of their sources, and the permissions of cookie files that are read or written."""

import asyncio
import base64
import os
from pathlib import Path

import pytest

from clusterkit.cli.ask.cookie import (
    Cookies,
    find_cookie,
    find_cookies,
    new_cookie,
    read_cookie_file,
    write_cookie_file,
)
from clusterkit.cli.ask.failure import ExitCode, Failure
from clusterkit.core.disk.local_group import LocalGroup

GOOD = "0123456789abcdef"


def cookie_file(folder: Path, content: bytes, mode: int = 0o600) -> Path:
    path = folder / "cookie"
    path.write_bytes(content)
    path.chmod(mode)
    return path


@pytest.mark.parametrize(
    ("content", "cookie"),
    [
        (b"0123456789abcdef", b"0123456789abcdef"),
        (b"0123456789abcdef\n", b"0123456789abcdef"),
        (b"0123456789abcdef\r\n", b"0123456789abcdef"),
        (b"0123456789abcdef\n\n", b"0123456789abcdef\n"),
        (b"0123456789abcdef\r", b"0123456789abcdef\r"),
        (b" 0123456789abcdef \n", b" 0123456789abcdef "),
        (b"\x00\xff" * 8 + b"\n", b"\x00\xff" * 8),
    ],
)
def test_one_final_line_end_is_removed_and_nothing_else(tmp_path: Path, content: bytes, cookie: bytes) -> None:
    assert read_cookie_file(cookie_file(tmp_path, content)) == cookie


@pytest.mark.parametrize("mode", [0o640, 0o604, 0o644, 0o660, 0o610, 0o602])
def test_cookie_file_with_group_or_other_permissions_is_refused(tmp_path: Path, mode: int) -> None:
    path = cookie_file(tmp_path, GOOD.encode(), mode)
    with pytest.raises(Failure, match=f"{mode:04o}") as caught:
        find_cookie([str(path)], {})
    assert caught.value.exit_code is ExitCode.COOKIE
    assert caught.value.hint == f"chmod 600 {path}"


@pytest.mark.parametrize("mode", [0o600, 0o400])
def test_private_cookie_file_is_accepted(tmp_path: Path, mode: int) -> None:
    assert find_cookie([str(cookie_file(tmp_path, GOOD.encode(), mode))], {}) == GOOD.encode()


def test_the_option_comes_before_the_environment_and_the_value_before_the_file(tmp_path: Path) -> None:
    path = str(cookie_file(tmp_path, b"from the file, 16"))
    both = {"CLUSTERKIT_COOKIE": GOOD, "CLUSTERKIT_COOKIE_FILE": path}
    assert find_cookie([path], both) == b"from the file, 16"
    assert find_cookie([], both) == GOOD.encode()
    assert find_cookie([], {"CLUSTERKIT_COOKIE_FILE": path}) == b"from the file, 16"


def test_cookie_from_the_environment_is_not_stripped() -> None:
    assert find_cookie([], {"CLUSTERKIT_COOKIE": GOOD + "\n"}) == GOOD.encode() + b"\n"


@pytest.mark.parametrize(
    ("environ", "message"),
    [
        ({}, "no cookie was given"),
        ({"CLUSTERKIT_COOKIE": ""}, "no cookie was given"),
        ({"CLUSTERKIT_COOKIE": "short"}, "invalid cookie in CLUSTERKIT_COOKIE.*5 bytes"),
        ({"CLUSTERKIT_COOKIE_FILE": "/nosuch/cookie"}, "cannot read the cookie file /nosuch/cookie"),
        ({"CLUSTERKIT_COOKIE_FILE": "/"}, "cannot read the cookie file /"),
    ],
)
def test_no_cookie_is_exit_5_with_a_hint(environ: dict[str, str], message: str) -> None:
    with pytest.raises(Failure, match=message) as caught:
        find_cookie([], environ)
    assert caught.value.exit_code is ExitCode.COOKIE
    assert "clusterkit keygen" in caught.value.hint


def test_without_a_cookie_the_hint_names_the_groups_that_run_here(tmp_path: Path) -> None:
    environ = {"CLUSTERKIT_LOCAL_DIR": str(tmp_path / "local")}
    place = LocalGroup.open("chat", GOOD, environ)
    place.announce("chat-1@127.0.0.1:4000")
    with pytest.raises(Failure, match="no cookie was given") as caught:
        find_cookie([], environ)
    place.close()
    assert "`clusterkit --group chat ...` needs no cookie" in caught.value.hint


def test_a_new_cookie_is_32_random_bytes_as_text() -> None:
    cookies = [asyncio.run(new_cookie()) for _ in range(2)]
    assert [len(base64.b64decode(cookie)) for cookie in cookies] == [32, 32]
    assert cookies[0] != cookies[1]


def test_new_cookie_file_is_private_regardless_of_umask(tmp_path: Path) -> None:
    path = tmp_path / "cookie"
    before = os.umask(0)
    try:
        write_cookie_file(path, GOOD, force=False)
    finally:
        os.umask(before)
    assert path.stat().st_mode & 0o777 == 0o600
    assert read_cookie_file(path) == GOOD.encode()


def test_a_cookie_file_is_replaced_only_by_force(tmp_path: Path) -> None:
    path = cookie_file(tmp_path, b"old", 0o644)
    with pytest.raises(Failure, match="exists, and may hold") as caught:
        write_cookie_file(path, GOOD, force=False)
    assert (caught.value.exit_code, path.read_bytes()) == (ExitCode.USAGE, b"old")
    write_cookie_file(path, GOOD, force=True)
    assert read_cookie_file(path) == GOOD.encode()
    assert list(tmp_path.iterdir()) == [path]


def test_a_dangling_link_is_not_followed(tmp_path: Path) -> None:
    path = tmp_path / "link"
    path.symlink_to(tmp_path / "elsewhere")
    with pytest.raises(Failure, match="cannot write"):
        write_cookie_file(path, GOOD, force=False)


def test_writing_to_a_missing_folder_is_reported(tmp_path: Path) -> None:
    with pytest.raises(Failure, match="cannot write.*No such file"):
        write_cookie_file(tmp_path / "no" / "cookie", GOOD, force=False)


# -- several cookie files


def files(folder: Path, *cookies: bytes) -> list[str]:
    paths = [folder / f"cookie-{number}" for number in range(len(cookies))]
    for path, cookie in zip(paths, cookies, strict=True):
        path.touch(0o600)
        path.write_bytes(cookie)
    return [str(path) for path in paths]


OLD, NEW = b"the old cookie, 16", b"the new cookie, 16"


def test_all_cookie_files_are_read_in_order_but_a_client_reads_only_the_first(tmp_path: Path) -> None:
    both = files(tmp_path, OLD, NEW)
    assert find_cookies(both, {}).read() == [OLD, NEW]
    assert find_cookies([], {"CLUSTERKIT_COOKIE_FILE": os.pathsep.join(both)}).read() == [OLD, NEW]
    assert find_cookie([both[1], "/nosuch/cookie"], {}) == NEW


def test_files_are_read_each_time(tmp_path: Path) -> None:
    both = files(tmp_path, OLD, NEW)
    found = find_cookies(both, {})
    files(tmp_path, NEW, OLD)
    assert found.read() == [NEW, OLD]


def test_the_same_cookie_in_two_files_counts_once(tmp_path: Path) -> None:
    assert find_cookies(files(tmp_path, NEW, NEW + b"\n"), {}).read() == [NEW]


def test_error_names_the_invalid_cookie_file(tmp_path: Path) -> None:
    both = files(tmp_path, OLD, b"short")
    with pytest.raises(Failure, match="invalid cookie in .*cookie-1.*5 bytes"):
        find_cookies(both, {}).read()
    with pytest.raises(Failure, match="cannot read the cookie file /nosuch/cookie"):
        find_cookies([both[0], "/nosuch/cookie"], {}).read()


def test_more_than_four_cookie_files_is_a_usage_error() -> None:
    with pytest.raises(Failure, match="5 cookie files were given: the maximum is 4") as caught:
        find_cookies([f"cookie-{number}" for number in range(5)], {})
    assert caught.value.exit_code is ExitCode.USAGE


def test_cookie_variable_gives_a_single_cookie() -> None:
    assert find_cookies([], {"CLUSTERKIT_COOKIE": GOOD}) == Cookies(value=GOOD.encode())
    assert find_cookies([], {"CLUSTERKIT_COOKIE": GOOD}).read() == [GOOD.encode()]
