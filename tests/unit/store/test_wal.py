"""A write-ahead log that has lost commits is refused and left alone; one that a crash has torn opens."""

import shutil
from contextlib import closing

import pytest

from clusterkit import StoreError
from clusterkit.services.store.file import StoreFile
from clusterkit.services.store.protocol.entries import NO_TERM, StoreEntry
from clusterkit.services.store.protocol.events import Header
from clusterkit.services.store.protocol.replica import Replica
from clusterkit.services.store.replication.replica_file import FILE, ReplicaFile
from clusterkit.services.store.table import Record

WAL, WITNESS = f"{FILE}-wal", f"{FILE}-commits"
HEADER = Header((1, "a"), Replica().status, Replica().last, ())
FRAME = 24 + 4_096


def opened(directory, new_id="d0badcafe"):
    return closing(ReplicaFile.open(directory, "a", new_id, lambda: 1_000.0))


def put(file, number, size=6_000):
    file.write({(1, f"key{number}"): StoreEntry(bytes([number]) * size, NO_TERM, number)}, {1: HEADER}, 1.0)


def keys(directory, new_id="d0badcafe"):
    with opened(directory, new_id) as file:
        return sum(len(replica.entries) for replica in file.load().values())


def contents(directory):
    return {path.name: path.read_bytes() for path in directory.iterdir()}


def flip(path, offset):
    content = bytearray(path.read_bytes())
    content[offset] ^= 1
    path.write_bytes(content)


def assert_refused(directory):
    before = contents(directory)
    for _ in range(2):
        with pytest.raises(StoreError, match=WAL) as caught:
            keys(directory)
        assert caught.value.reason == "damaged"
        assert contents(directory) == before


@pytest.fixture
def crashed(tmp_path):
    """The directory after five commits and a crash. ``earlier`` beside it is the same after four."""
    (live := tmp_path / "live").mkdir()
    with opened(live) as file:
        for number in range(4):
            put(file, number)
        shutil.copytree(live, tmp_path / "earlier")
        put(file, 4)
        return shutil.copytree(live, tmp_path / "crashed?#%")


def test_an_intact_log_opens_and_a_clean_close_leaves_one_file(crashed):
    assert keys(crashed) == 5
    assert list(contents(crashed)) == [FILE]


@pytest.mark.parametrize("offset", [0, 9, 17, 30, 32 + 9, 32 + 3 * FRAME + 99, -FRAME - 7, -1])
def test_a_flipped_bit_is_refused(crashed, offset):
    flip(crashed / WAL, offset)
    assert_refused(crashed)


@pytest.mark.parametrize("offset", [0, 17, 32 + 9, 32 + 3 * FRAME + 99])
def test_damage_before_the_last_commit_is_found_without_a_witness(crashed, offset):
    (crashed / WITNESS).unlink()
    flip(crashed / WAL, offset)
    assert_refused(crashed)


@pytest.mark.parametrize("size", [None, 0, 20, 32 + 4 * FRAME, -1])
def test_a_missing_or_truncated_log_is_refused(crashed, size):
    if size is None:
        (crashed / WAL).unlink()
    else:
        (crashed / WAL).write_bytes((crashed / WAL).read_bytes()[:size])
    assert_refused(crashed)


@pytest.mark.parametrize("tear", ["end", "middle"])
def test_a_torn_last_write_opens(crashed, tear):
    shutil.copy(crashed.with_name("earlier") / WITNESS, crashed)  # the commit had not returned
    if tear == "end":
        (crashed / WAL).write_bytes((crashed / WAL).read_bytes()[:-100])
    else:
        flip(crashed / WAL, -FRAME - 7)
    assert keys(crashed) == 4


@pytest.mark.parametrize("witness", [b"", bytes(16), b"\xff" * 16, "earlier"])
def test_a_torn_or_lagging_witness_does_no_harm(crashed, witness):
    lagging = (crashed.with_name("earlier") / WITNESS).read_bytes()
    (crashed / WITNESS).write_bytes(lagging if witness == "earlier" else witness)
    assert keys(crashed) == 5


def test_a_new_file_ignores_the_witness_of_one_that_was_moved_away(crashed):
    (crashed / FILE).unlink()
    (crashed / WAL).unlink()
    assert keys(crashed, "d12345678") == 0


def test_old_frames_at_the_end_of_a_reused_log_are_no_damage(tmp_path):
    (live := tmp_path / "live").mkdir()
    with opened(live) as file:
        for number in range(10):
            put(file, number)
        file._database._db.execute("PRAGMA wal_checkpoint(RESTART)")
        put(file, 10)
        shutil.copytree(live, tmp_path / "crashed")
    assert keys(tmp_path / "crashed") == 11


def test_a_local_store_with_a_damaged_log_is_refused_until_it_is_replaced_by_a_copy(tmp_path):
    (live := tmp_path / "live").mkdir()
    StoreFile.open(live / FILE).close()
    backup = (live / FILE).read_bytes()
    with closing(StoreFile.open(live / FILE)) as file:
        for number in range(1, 4):
            file.write({f"key{number}": Record(b"\x01", number, None)}, number, 0.0)
        crashed = shutil.copytree(live, tmp_path / "crashed")
    flip(crashed / WAL, 32 + FRAME + 99)
    before = contents(crashed)
    with pytest.raises(StoreError, match="committed writes after an invalid frame"):
        StoreFile.open(crashed / FILE)
    assert contents(crashed) == before
    (crashed / WAL).unlink()
    (crashed / FILE).write_bytes(backup)
    with closing(StoreFile.open(crashed / FILE)) as file:
        assert file.records == []
