"""Makes Linux look like macOS or a sandbox with an old SQLite, for the step ``other_systems`` of ``.ci/run``.

That step moves /proc to ``proc`` in the virtual environment, where only the tests' psutil looks. It calls `imitate` at the
start of each process, and loads this file as a plugin of pytest.
"""

import errno
import fcntl
import socket
import sqlite3
import sys
from pathlib import Path

LINUX_ONLY = {
    "test_a_store_stays_locked_after_its_process_has_copied_it": "descriptor locks, or the flock of macOS",
    "test_a_state_directory_stays_locked_after_its_process_has_copied_it": "descriptor locks, or the flock of macOS",
    "test_a_worker_that_copies_the_files_loses_no_later_write": "descriptor locks; test_forks.py has the fallback",
    "test_children_are_recycled_by_count_and_by_memory": "/proc/self/statm",
    "test_a_file_lock_ends_when_the_request_closes_its_file": "/proc/self/fdinfo",
    "test_a_connection_that_was_in_a_call_at_the_fork_holds_up_no_job": "/proc/self/fd, or the F_GETPATH of macOS",
}
"""The tests that check what only Linux promises, with the facility that they need."""


def imitate():
    """Hide descriptor locks and abstract sockets, and give SQLite the limit that it had before version 3.32."""
    for name in ("F_OFD_GETLK", "F_OFD_SETLK", "F_OFD_SETLKW"):
        vars(fcntl).pop(name, None)

    def bind(self, address, plain=socket.socket.bind):
        if isinstance(address, str | bytes) and address[:1] in ("\0", b"\0"):
            raise OSError(errno.ENOENT, "there are no abstract sockets")
        plain(self, address)

    def connect(*arguments, plain=sqlite3.connect, **options):
        db = plain(*arguments, **options)
        db.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 999)
        return db

    socket.socket.bind, sqlite3.connect = bind, connect


def pytest_configure():
    """Refuse to run on a system that hides nothing."""
    import psutil  # noqa: PLC0415 - the other processes do not need it

    psutil.PROCFS_PATH = str(Path(sys.prefix, "proc"))
    assert not Path("/proc/self").exists()
    assert not hasattr(fcntl, "F_OFD_SETLK")


def pytest_collection_modifyitems(items):
    """Leave out `LINUX_ONLY`."""
    items[:] = [item for item in items if item.name not in LINUX_ONLY]
