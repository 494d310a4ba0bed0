"""How long a process claims its log of a database. Another descriptor stands for another process."""

import fcntl
import os
import struct
import sys
from contextlib import ExitStack, contextmanager
from zlib import crc32

import pytest

from clusterkit import StoreError
from clusterkit.core.disk.wal_pin import WalPin, claim_log

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="only Linux has descriptor locks")

FIRST = 1 << 40  # processes of later releases must agree on these bytes
BYTES = {None: FIRST, b"a": FIRST + 1 + crc32(b"a"), b"b": FIRST + 1 + crc32(b"b")}


@pytest.fixture
def path(tmp_path):
    (tmp_path / "shop.db-shm").touch()
    (path := tmp_path / "shop.db").touch()
    yield path
    with WalPin(path).released():  # closes the descriptor of a claim that has led to no pin
        pass


def flock(kind, first, length):
    return struct.pack("hhqqi4x", kind, os.SEEK_SET, first, length, 0)


@contextmanager
def locked_elsewhere(path, first, length=1):
    with path.open("rb") as file:
        fcntl.fcntl(file, fcntl.F_OFD_SETLK, flock(fcntl.F_RDLCK, first, length))
        yield


def is_locked(path, first=FIRST, length=0):
    with path.open("rb") as file:
        found = fcntl.fcntl(file, fcntl.F_OFD_GETLK, flock(fcntl.F_WRLCK, first, length))
    return struct.unpack_from("h", found) != (fcntl.F_UNLCK,)


@pytest.mark.parametrize("theirs", BYTES)
@pytest.mark.parametrize("ours", BYTES)
def test_only_another_log_is_refused(path, ours, theirs):
    with locked_elsewhere(path, BYTES[theirs]), ExitStack() as stack:
        if ours != theirs:
            stack.enter_context(
                pytest.raises(StoreError, match="mount the folder", check=lambda e: e.reason == "in use")
            )
        with claim_log(path, ours):
            pass
    assert not is_locked(path)


def test_a_program_that_locks_the_whole_file_is_not_taken_for_a_container(path):
    with locked_elsewhere(path, 0, 0), claim_log(path, None) as descriptor:
        assert os.path.samestat(os.fstat(descriptor), path.stat())


def test_a_claim_outlasts_the_pin_until_the_connections_are_closed(path):
    with claim_log(path, b"a"):
        assert is_locked(path, BYTES[b"a"], 1)
        pin = WalPin(path)
    with pin.released():
        assert not is_locked(path, 0, FIRST)
        assert is_locked(path)
    assert not is_locked(path)


def test_a_node_that_closes_or_fails_leaves_the_claim_to_one_that_opens(path):
    with claim_log(path, b"a"):
        first = WalPin(path)
    with claim_log(path, b"a"):
        with first.released():
            pass
        assert is_locked(path)
        with claim_log(path, b"a"):  # an open that fails
            pass
        assert is_locked(path)
        second = WalPin(path)
    with claim_log(path, b"a"):
        pass
    assert is_locked(path)
    with second.released():
        pass
    assert not is_locked(path)
