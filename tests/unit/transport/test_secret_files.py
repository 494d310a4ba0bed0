"""Secret files are accepted only if other users cannot read them, including Kubernetes and systemd layouts."""

import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from clusterkit.core.transport.secret_files import exposed_mode, read_private_cookie
from clusterkit.errors import ConfigError

TEXT = b"0123456789abcdef"
as_root = pytest.mark.skipif(
    os.name != "posix" or os.geteuid() != 0, reason="needs root to give files to another group"
)


@pytest.fixture
def open_folder() -> Iterator[Path]:
    """A folder that everybody may enter; those of ``tmp_path`` are closed."""
    folder = Path(tempfile.mkdtemp(dir="/tmp"))
    folder.chmod(0o755)
    yield folder
    shutil.rmtree(folder)


def secret(folder: Path, mode: int) -> Path:
    folder.mkdir(parents=True, exist_ok=True)
    path = folder / "cookie"
    path.write_bytes(TEXT + b"\n")
    path.chmod(mode)
    return path


def mounted(folder: Path, mode: int) -> Path:
    """The same as Kubernetes lays it out: the file is a link, through a link, into a folder with a date."""
    secret(folder / "..2026_01_01", mode)
    (folder / "..data").symlink_to("..2026_01_01")
    (folder / "cookie").symlink_to("..data/cookie")
    return folder / "cookie"


def found(path: Path) -> list[bytes]:
    return [read_private_cookie(str(path), "CLUSTERKIT_COOKIE_FILE")]


@pytest.mark.parametrize("mode", [0o600, 0o400, 0o440, 0o444])
def test_a_file_in_a_folder_that_others_cannot_enter_is_taken(open_folder: Path, mode: int) -> None:
    closed = open_folder / "closed"
    closed.mkdir(0o700)
    assert found(secret(closed / "below", mode)) == [TEXT]
    assert found(mounted(closed / "mounted", mode)) == [TEXT]


@pytest.mark.parametrize("mode", [0o440, 0o444, 0o640, 0o644, 0o660, 0o602])
def test_file_readable_by_others_is_rejected_with_a_chmod_hint(open_folder: Path, mode: int) -> None:
    path = mounted(open_folder / "mounted", mode)
    with pytest.raises(ConfigError, match=f"mode {mode:04o}.*: chmod 600 {path}"):
        found(path)


@pytest.mark.parametrize("mode", [0o640, 0o644, 0o666])
def test_a_file_that_its_owner_may_change_is_refused_even_in_a_closed_folder(tmp_path: Path, mode: int) -> None:
    path = secret(tmp_path, mode)
    assert exposed_mode(path, path.stat()) == f"{mode:04o}"


@as_root
@pytest.mark.parametrize(("mode", "taken"), [(0o440, True), (0o640, True), (0o444, False), (0o660, False)])
def test_a_file_that_root_gave_to_one_group_is_taken(open_folder: Path, mode: int, taken: bool) -> None:
    path = mounted(open_folder, mode)
    os.chown(path, 0, 2000)
    path.chmod(mode)
    assert exposed_mode(path, path.stat()) == ("" if taken else f"{mode:04o}")


def test_a_file_above_the_size_limit_is_refused_and_not_cut(tmp_path: Path) -> None:
    path = secret(tmp_path / "cookie", 0o600)
    path.write_bytes(b"x" * 65_536)
    assert found(path) == [b"x" * 65_536]
    path.write_bytes(b"x" * 65_537)
    with pytest.raises(ConfigError, match="head -c 65536"):
        found(path)


def test_error_names_the_unreadable_cookie_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"CLUSTERKIT_COOKIE_FILE: cannot read .*no-such"):
        found(tmp_path / "no-such")
