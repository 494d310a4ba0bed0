"""Which mounts separate a database from its log, and which processes then share a log."""

import os
from pathlib import Path

import pytest

from clusterkit import StoreError
from clusterkit.core.disk import mounts

ROOT = ("0:50", "/", "/")
FILE = ("8:1", "/srv/shop.db", "/app/shop.db")


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return a function that checks a database under mounts, each given as a device, a path on it and a mount point."""
    monkeypatch.setattr(mounts, "_MOUNTS", tmp_path / "mountinfo")

    def check(*rows, database="/app/shop.db"):
        lines = [f"30 29 {device} {root} {point} rw,relatime - ext4 /dev/sda1 rw\n" for device, root, point in rows]
        mounts._MOUNTS.write_bytes(os.fsencode("".join(lines)))
        return mounts._separated_log(Path(database))

    return check


def beside(suffix):
    device, root, point = FILE
    return device, root + suffix, point + suffix


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([ROOT], id="no mount"),
        pytest.param([], id="a chroot"),
        pytest.param([ROOT, ("8:1", "/srv", "/app")], id="the folder"),
        pytest.param([ROOT, ("8:1", "/", "/app")], id="a whole disk"),
        pytest.param([ROOT, ("0:50", "/app/shop.db", "/app/shop.db")], id="the file onto itself"),
        pytest.param([ROOT, ("8:1", "/srv", "/app"), FILE], id="the folder and the file"),
        pytest.param([ROOT, FILE, beside("-wal"), beside("-shm")], id="all three files"),
        pytest.param([ROOT, ("8:1", "/x", "/app/shop"), ("8:1", "/y", "/app/shop.db2")], id="similar names"),
        pytest.param([ROOT, ("0:4", "net:[4026531840]", "/run/a\rb")], id="a namespace, and a carriage return"),
    ],
)
def test_a_log_next_to_the_real_file_is_accepted(check, rows):
    assert check(*rows) is None
    mounts.check_mount(Path("/app/shop.db"))


@pytest.mark.parametrize(
    "rows",
    [
        pytest.param([ROOT, FILE], id="only the file"),
        pytest.param([FILE], id="in a chroot"),
        pytest.param([ROOT, FILE, beside("-wal")], id="without the index of the log"),
        pytest.param([ROOT, ("8:1", "/other", "/app"), FILE], id="into another folder of the same disk"),
        pytest.param([ROOT, ("8:1", "/app/shop.db", "/app/shop.db")], id="the same path on another disk"),
    ],
)
def test_a_separate_log_is_refused_with_the_remedy(check, rows):
    assert check(*rows)
    with pytest.raises(StoreError, match="/app/shop.db .*mount the folder instead of the file$"):
        mounts.check_mount(Path("/app/shop.db"))


def test_the_result_tells_the_logs_of_containers_apart(check):
    assert check(ROOT, FILE) == check(ROOT, ("0:9", "/", "/proc"), FILE) != check(("0:51", "/", "/"), FILE)


def test_escaped_and_undecodable_names_are_found_and_shown_as_text(check):
    assert check(ROOT, (*FILE[:2], "/my\\040app\\134\\012\udcff/shop.db"), database="/my app\\\n\udcff/shop.db")
    with pytest.raises(StoreError) as refused:
        mounts.check_mount(Path("/my app\\\n\udcff/shop.db"))
    assert str(refused.value).startswith("/my app\\??/shop.db ")


def test_a_system_without_the_list_has_no_separate_log(check, tmp_path):
    assert mounts._separated_log(tmp_path / "shop.db") is None
