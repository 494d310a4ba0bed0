"""``locks.txt`` lets a member notice that its file of locks is lost, and keeps the versions rising."""

import errno
import logging
import shutil
from contextlib import aclosing
from pathlib import Path

import pytest

from clusterkit.runtime import Threads
from clusterkit.services.locks import finished_file, machine_history
from clusterkit.services.locks.machine_history import MachineRegisters
from clusterkit.services.locks.record import LockRecord, LockRequest
from clusterkit.services.locks.token_note import NOTE, TokenNote, read_note, write_note

SAMPLE = Path(__file__).parent / "samples" / "locks-1.txt"
LOCK = "lock/shop/report"
HELD = LockRecord().join(LockRequest(1, "script/5f", 1, 0.0), 1).pack()


@pytest.fixture
def state(tmp_path):
    (tmp_path / "state").mkdir()
    return tmp_path / "state"


async def opened(folder, state):
    return aclosing(await MachineRegisters.open(Threads(1, "test"), folder, storage=state or "", store=None))


async def change(registers, key=LOCK, value=None):
    is_changed, new = await registers.change(key, await registers.read(key), value, durable=False)
    assert is_changed
    return new.version


async def use(folder, state, times=1):
    """Open the file, change a lock some times, and return its last version."""
    async with await opened(folder, state) as registers:
        return [await change(registers) for _ in range(times)][-1]


def levels(caplog):
    return [record.levelno for record in caplog.records if record.name == "clusterkit.locks"]


@pytest.mark.stored
async def test_the_sample_is_read_and_written_unchanged(state, tmp_path):
    write_note(state, TokenNote("3f9c0a17d2b45e68", 1_000_042))
    assert (state / NOTE).read_bytes() == SAMPLE.read_bytes()
    assert await use(tmp_path / "new", state) == 2_000_043


def test_further_fields_are_ignored(state):
    (state / NOTE).write_text("5a 7 later\nmore\n")
    assert read_note(state) == TokenNote("5a", 7)


async def test_a_file_that_lasts_keeps_its_small_versions_in_silence(state, tmp_path, caplog):
    assert [await use(tmp_path / "locks", state) for _ in range(3)] == [1, 2, 3]
    assert levels(caplog) == []


async def test_a_loss_without_a_copy_of_the_finished_jobs_is_logged_once(state, tmp_path, caplog):
    before = await use(tmp_path / "lost", state, 5)
    (state / finished_file.FILE).unlink()
    assert before < await use(tmp_path / "new", state) < await use(tmp_path / "new", state)
    assert levels(caplog) == [logging.ERROR]
    assert all(part in caplog.text for part in (str(state), "once"))


async def test_the_note_follows_a_long_run(state, tmp_path, monkeypatch):
    monkeypatch.setattr(machine_history, "SKIPPED", 10)
    async with await opened(tmp_path / "lost", state) as registers:
        for _ in range(40):
            assert await change(registers) < read_note(state).version + 10
    assert await use(tmp_path / "new", state) > 40


async def test_a_copy_from_before_the_note_counts_as_a_loss(state, tmp_path, caplog):
    await use(tmp_path / "locks", state)
    shutil.copytree(tmp_path / "locks", tmp_path / "copy")
    await use(tmp_path / "locks", state, 5)
    highest = await use(tmp_path / "locks", state)
    assert await use(tmp_path / "copy", state) > highest
    assert levels(caplog) == []


async def test_a_lock_that_a_script_already_holds_is_raised_but_not_its_session(state, tmp_path):
    before = await use(tmp_path / "lost", state, 5)
    async with await opened(tmp_path / "new", None) as script:
        await change(script, LOCK, HELD)
        session = await change(script, "session/script", b"alive")
        async with await opened(tmp_path / "new", state):
            assert (await script.read(LOCK)).version > before
            assert (await script.read(LOCK)).value == HELD
            assert (await script.read("session/script")).version == session


async def test_the_notes_of_two_members_do_not_add_up(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
        write_note(tmp_path / name, TokenNote("5a", 7))
    assert [await use(tmp_path / "new", tmp_path / name) for name in "ab"] == [1_000_008, 1_000_009]


@pytest.mark.parametrize("content", [b"", b"5a", b"5a 12", b"5a -1\n", b"\xff\xfe 1\n", b"5a " + b"9" * 19 + b"\n"])
async def test_a_damaged_note_is_reported_and_replaced(state, tmp_path, caplog, content):
    (state / NOTE).write_bytes(content)
    assert [await use(tmp_path / "locks", state) for _ in range(2)] == [1, 2]
    assert levels(caplog) == [logging.WARNING]


async def test_locks_work_if_the_note_can_be_neither_read_nor_replaced(state, tmp_path, caplog):
    (state / NOTE).mkdir()
    assert await use(tmp_path / "locks", state, 3) == 3
    assert levels(caplog) == [logging.WARNING] * 2
    assert [path.name for path in state.glob(f"*{NOTE}*")] == [NOTE]


def test_a_full_disk_leaves_the_former_note(state, monkeypatch):
    def fail(descriptor):
        raise OSError(errno.ENOSPC, "No space left on device")

    write_note(state, TokenNote("5a", 7))
    monkeypatch.setattr("os.fsync", fail)
    write_note(state, TokenNote("5a", 8))
    assert read_note(state) == TokenNote("5a", 7)
