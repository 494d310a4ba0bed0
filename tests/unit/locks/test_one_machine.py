"""The lock file of one machine: persistence, refused files, and detection of ended processes."""

import shutil
import sqlite3
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from clusterkit.errors import StateError
from clusterkit.runtime import Threads
from clusterkit.services.locks import one_machine
from clusterkit.services.locks.one_machine import OneMachine
from clusterkit.services.locks.registers import Versioned

SAMPLE = Path(__file__).parent / "samples" / "locks-1.sqlite"


async def open_at(folder: Path) -> OneMachine:
    return await OneMachine.open(Threads(1, "test"), folder)


@pytest.fixture
async def registers(tmp_path: Path) -> AsyncIterator[OneMachine]:
    found = await open_at(tmp_path / "locks")
    yield found
    await found.aclose()


async def test_change_requires_the_current_version(registers: OneMachine) -> None:
    free = await registers.read("x")
    assert free == Versioned(0, None)
    assert await registers.change("x", free, b"one", durable=True) == (True, Versioned(1, b"one"))
    assert await registers.change("x", free, b"two", durable=False) == (False, Versioned(1, b"one"))
    assert await registers.read("x") == Versioned(1, b"one")


async def test_two_instances_share_the_registers(registers: OneMachine, tmp_path: Path) -> None:
    other = await open_at(tmp_path / "locks")
    try:
        assert other.id == registers.id
        _, seen = await other.change("x", Versioned(0, None), b"one", durable=True)
        assert await registers.read("x") == seen
    finally:
        await other.aclose()


async def test_versions_do_not_go_back_when_free_registers_are_removed(
    registers: OneMachine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(one_machine, "_MAX_FREE", 4)
    seen = Versioned(0, None)
    for value in (b"one", None):
        _, seen = await registers.change("old", seen, value, durable=False)
    for number in range(12):
        lowest = await registers.read(f"{number}")
        await registers.change(f"{number}", lowest, None, durable=False)
    assert (await registers.read("old")).version >= seen.version
    assert (await registers.read("new")).version >= seen.version


async def test_versions_do_not_go_back_when_a_power_failure_undoes_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(one_machine, "_find_boot", lambda: b"one")
    before = await open_at(tmp_path / "locks")
    _, kept = await before.change("x", Versioned(0, None), b"kept", durable=True)
    await before.aclose()
    shutil.copytree(tmp_path / "locks", tmp_path / "on disk")
    again = await open_at(tmp_path / "locks")
    assert await again.read("x") == kept, "the machine has not failed"
    _, lost = await again.change("x", kept, b"lost", durable=False)
    await again.aclose()
    monkeypatch.setattr(one_machine, "_find_boot", lambda: b"two")
    after = [await open_at(tmp_path / "on disk") for _ in range(2)]
    for each in after:
        found = await each.read("x")
        assert found.value == b"kept"
        assert lost.version < found.version == (await after[0].read("x")).version
        assert (await each.read("new")).version > lost.version
    for each in after:
        await each.aclose()


async def test_registers_with_a_value_are_listed(registers: OneMachine) -> None:
    for key, value in {"a/1": b"", "a/2": None, "b/1": b"", "a/3": b""}.items():
        await registers.change(key, Versioned(0, None), value, durable=False)
    assert (await registers.keys("a/", 9), await registers.keys("a/", 1)) == (["a/1", "a/3"], ["a/1"])


async def test_lock_files_are_private(registers: OneMachine, tmp_path: Path) -> None:
    files = [path for path in (tmp_path / "locks").iterdir() if path.is_file()]
    assert files
    assert all(stat.S_IMODE(path.stat().st_mode) == 0o600 for path in files)


async def test_session_of_an_ended_process_is_detected(registers: OneMachine, tmp_path: Path) -> None:
    await registers.begin("a/1")
    other = await open_at(tmp_path / "locks")
    try:
        assert not other.has_ended("a/1")
        assert not other.has_ended("b/1")  # unknown
        registers._sessions._own["a/1"].close()  # as the system does when the process ends
        assert other.has_ended("a/1")
    finally:
        await other.aclose()
    await registers.end("a/1")
    await registers.end("a/1")
    assert not list((tmp_path / "locks" / "sessions").iterdir())


async def test_sessions_of_ended_processes_are_freed_at_the_start(registers: OneMachine, tmp_path: Path) -> None:
    await registers.begin("a/1")
    await registers.change("session/a/1", Versioned(0, None), b"lease", durable=False)
    registers._sessions._own["a/1"].close()
    await (await open_at(tmp_path / "locks")).aclose()
    assert (await registers.read("session/a/1")).value is None


async def test_read_after_close_raises_state_error(tmp_path: Path) -> None:
    registers = await open_at(tmp_path / "locks")
    await registers.aclose()
    with pytest.raises(StateError, match="is closed"):
        await registers.read("x")


@pytest.mark.stored
async def test_format_1_sample_can_be_read(tmp_path: Path) -> None:
    (tmp_path / "locks").mkdir(mode=0o700)
    shutil.copy(SAMPLE, tmp_path / "locks" / "locks.sqlite")
    registers = await open_at(tmp_path / "locks")
    try:
        assert registers.id == "5a"
        assert await registers.read("lock/shop/report") == Versioned(3, b"sample")
        assert await registers.read("lock/shop/other") == Versioned(2, None)
    finally:
        await registers.aclose()


@pytest.mark.parametrize(
    ("statement", "says"),
    [("PRAGMA user_version = 9", "format 9"), ("PRAGMA application_id = 1", "not a file of locks")],
)
async def test_other_files_are_refused(statement: str, says: str, tmp_path: Path) -> None:
    folder = tmp_path / "locks"
    await (await open_at(folder)).aclose()
    with sqlite3.connect(folder / "locks.sqlite") as db:
        db.execute(statement)
    db.close()
    with pytest.raises(StateError, match=says):
        await open_at(folder)


async def test_damaged_file_raises_state_error(tmp_path: Path) -> None:
    folder = tmp_path / "locks"
    await (await open_at(folder)).aclose()
    (folder / "locks.sqlite").write_bytes(b"no database at all" * 100)
    with pytest.raises(StateError, match="is damaged"):
        await open_at(folder)


async def test_a_folder_that_others_may_enter_is_refused(tmp_path: Path) -> None:
    (tmp_path / "locks").mkdir()
    (tmp_path / "locks").chmod(0o755)
    with pytest.raises(StateError, match="closed to others"):
        await open_at(tmp_path / "locks")


async def test_a_folder_that_cannot_be_made_is_an_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="a folder that this user can write"):
        await open_at(tmp_path / "file" / "locks")


def test_lock_folder_does_not_depend_on_the_home_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    found = one_machine.find_folder({})
    monkeypatch.setenv("HOME", "/elsewhere")
    assert one_machine.find_folder({"HOME": "/elsewhere"}) == found
    assert str(found).endswith("/.local/state/clusterkit")
    monkeypatch.setenv("CLUSTERKIT_LOCAL_DIR", "/srv/shop")
    assert str(one_machine.find_folder()) == "/srv/shop/@locks"


async def test_user_without_a_passwd_entry_gets_a_fixed_lock_folder(monkeypatch, tmp_path):
    monkeypatch.setattr("pwd.getpwuid", {}.__getitem__)
    monkeypatch.setattr(one_machine, "_WITHOUT_HOME", tmp_path / "file")
    monkeypatch.setenv("HOME", "/elsewhere")
    assert one_machine.find_folder({}).parent == tmp_path / "file"
    (tmp_path / "file").touch()
    with pytest.raises(StateError, match="CLUSTERKIT_LOCAL_DIR"):
        await open_at(one_machine.find_folder({}))
