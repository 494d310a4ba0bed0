"""The store file: writes persist, and an unusable file is refused with a reason."""

import os
import shutil
import sqlite3
import subprocess
import sys
from pathlib import Path

import pytest

from clusterkit.errors import StoreError, UsageError
from clusterkit.services.store.file import StoreFile
from clusterkit.services.store.limits import pack
from clusterkit.services.store.table import Record
from tests.support.races import created_after_exists_check

SAMPLE = Path(__file__).parent / "samples" / "format_1.sqlite"
ADA = Record(pack({"pears": 2}), 1)
HOLD = """
import sys
from clusterkit.services.store.file import StoreFile
file = StoreFile.open(sys.argv[1])
print("open", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "carts.sqlite"


def filled(path: Path) -> Path:
    file = StoreFile.open(path)
    file.write({"ada": ADA, "bob": Record(pack(1), 2, 7.5)}, 2, 5.0)
    file.close()
    return path


def refused(path: Path) -> StoreError:
    """Open a file that cannot be used, which must stay as it is."""
    before = path.read_bytes() if path.is_file() else None
    with pytest.raises(StoreError) as caught:
        StoreFile.open(path)
    assert (path.read_bytes() if path.is_file() else None) == before
    assert str(path) in str(caught.value)
    return caught.value


def test_written_records_are_read_after_reopening(path: Path) -> None:
    file = StoreFile.open(path)
    assert (file.records, file.revision, file.clock) == ([], 0, 0.0)
    assert [file._database._file.value(f"PRAGMA {name}") for name in ("journal_mode", "synchronous")] == [
        "wal",
        2,
    ]  # 2 is FULL
    file.write({"ada": ADA, "käse": ADA, "gone": None}, 3, 5.0)
    file.write({"käse": None}, 4, 6.5)
    file.close()
    file.close()
    with pytest.raises(UsageError, match="is closed"):
        file.write({}, 5, 7.0)
    again = StoreFile.open(path)
    assert (again.records, again.revision, again.clock) == ([("ada", ADA)], 4, 6.5)
    again.close()
    assert list(path.parent.iterdir()) == [path]
    if os.name == "posix":
        assert path.stat().st_mode & 0o777 == 0o600


@pytest.mark.stored
def test_files_of_format_1_stay_readable(path: Path) -> None:
    """The sample was written by the first release that had stores."""
    shutil.copy(SAMPLE, path)
    file = StoreFile.open(path)
    assert file.records == [
        ("ada", Record(pack({"pears": 2, "plums": [1, 2.5, None, b"x"]}), 1)),
        ("käse", Record(pack("brie"), 2, 3605.0)),
    ]
    assert (file.revision, file.clock) == (4, 5.0)
    file.close()


@pytest.mark.stored
def test_format_1_file_can_store_fencing_tokens(path: Path) -> None:
    shutil.copy(SAMPLE, path)
    file = StoreFile.open(path)
    file.write({}, file.revision, file.clock, [("report", 7)])
    file.close()
    again = StoreFile.open(path)
    assert (again.records, again.marks) == (file.records, [("report", 7)])
    again.close()


@pytest.mark.stored
def test_files_of_format_2_stay_readable_and_their_tokens_are_checked(path: Path) -> None:
    shutil.copy(SAMPLE.with_name("format_2.sqlite"), path)
    file = StoreFile.open(path)
    assert (file.records, file.marks) == ([("ada", ADA)], [("report", 7)])
    file.close()
    path.write_bytes(path.read_bytes().replace(b"report", b"resort"))
    assert refused(path).reason == "damaged"


def test_file_can_be_open_in_only_one_process(path: Path) -> None:
    file = StoreFile.open(path)
    with pytest.raises(StoreError, match="is already open"):
        StoreFile.open(path)
    file.close()
    with subprocess.Popen(
        [sys.executable, "-c", HOLD, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    ) as child:
        assert child.stdout is not None
        assert child.stdout.readline() == b"open\n"
        error = refused(path)
        child.communicate(timeout=60)
    assert error.reason == "in use"
    assert "close it there, or choose another path" in str(error)
    StoreFile.open(path).close()


def test_a_damaged_file_is_refused(path: Path) -> None:
    content = filled(path).read_bytes()
    assert pack({"pears": 2}) in content
    for damaged in (
        b"",
        b"x",
        b"no database" * 100,
        content.replace(pack({"pears": 2}), pack({"pears": 3})),
        content[: len(content) // 2],
    ):
        path.write_bytes(damaged)
        error = refused(path)
        assert error.reason == "damaged"
        assert "carts.sqlite-wal, if that exists" in str(error)
    path.write_bytes(content)
    with sqlite3.connect(path) as db:
        db.execute("UPDATE store SET clock = 99")
    db.close()
    assert "its clock does not match" in str(refused(path))


def test_a_file_of_a_later_format_is_refused(path: Path) -> None:
    with sqlite3.connect(filled(path)) as db:
        db.execute("PRAGMA user_version = 3")
    db.close()
    error = refused(path)
    assert error.reason == "format"
    assert str(error).endswith("has format 3, but this clusterkit reads format 2: upgrade clusterkit")


def test_foreign_file_directory_or_missing_folder_is_refused(path: Path) -> None:
    with sqlite3.connect(path) as db:
        db.execute("CREATE TABLE mine (x)")
    db.close()
    assert "not a store" in str(refused(path))
    assert "there is no directory" in str(refused(path.parent / "missing" / "carts.sqlite"))
    assert "cannot use the store" in str(refused(path.parent))


def test_missing_file_is_not_recreated_while_its_wal_exists(path: Path) -> None:
    path.with_name("carts.sqlite-wal").write_bytes(b"writes")
    assert "or remove both" in str(refused(path))
    assert not path.exists()


def test_concurrently_created_file_is_reported_as_in_use(path: Path) -> None:
    with (
        created_after_exists_check(path, lambda: StoreFile.open(path)),
        pytest.raises(StoreError, match="is already open"),
    ):
        StoreFile.open(path)


def test_a_full_disk_loses_nothing_and_writes_go_on_later(path: Path) -> None:
    file = StoreFile.open(path)
    file.write({"ada": ADA}, 1, 1.0)
    pages = file._database._file.value("PRAGMA page_count")
    file._database._db.execute(f"PRAGMA max_page_count = {pages}")  # sqlite reports the same error for a full disk
    with pytest.raises(StoreError, match="free some space, and write again") as caught:
        file.write({"ada": None, "large": Record(bytes(1 << 20), 2)}, 3, 2.0)
    assert (caught.value.reason, caught.value.executed) == ("full", "no")
    file._database._db.execute("PRAGMA max_page_count = 100000")
    file.write({"bob": ADA}, 2, 3.0)
    file.close()
    again = StoreFile.open(path)
    assert again.records == [("ada", ADA), ("bob", ADA)]
    again.close()


def test_symlink_resolves_to_the_real_file(path: Path) -> None:
    link = path.parent / "link"
    link.symlink_to(path)  # nothing is there yet
    filled(link)
    file = StoreFile.open(path)
    assert file.records[0] == ("ada", ADA)
    file.close()
    assert link.is_symlink()
