"""Makes Linux look like macOS, a sandbox or another build of Python, for the step ``other_systems`` of ``.ci/run``.

That step moves /proc to ``proc`` in the virtual environment, where only the tests' psutil looks. It calls `imitate` at the
start of each process, and loads this file as a plugin of pytest.
"""

import errno
import fcntl
import os
import socket
import sqlite3
import sys
import termios
import weakref
from contextlib import suppress
from pathlib import Path

LINUX_ONLY = {
    "test_a_store_stays_locked_after_its_process_has_copied_it": "descriptor locks, or the flock of macOS",
    "test_a_state_directory_stays_locked_after_its_process_has_copied_it": "descriptor locks, or the flock of macOS",
    "test_a_worker_that_copies_the_files_loses_no_later_write": "descriptor locks; test_forks.py has the fallback",
    "test_children_are_recycled_by_count_and_by_memory": "/proc/self/statm",
    "test_a_file_lock_ends_when_the_request_closes_its_file": "/proc/self/fdinfo",
    "test_a_connection_that_was_in_a_call_at_the_fork_holds_up_no_job": "/proc/self/fd, or the F_GETPATH of macOS",
    "test_log_claims.py": "descriptor locks",
}
"""The tests and files that check what only Linux promises, with the facility that they need."""

_CLOSED, _SEGMENTS_IN = 7, slice(140, 144)  # a state of TCP, and a field of Linux's struct tcp_info


def accept_without_protocol(self, plain=socket.socket.accept):
    """Accept as Python does on macOS, which cannot tell it the protocol. asyncio then does not set TCP_NODELAY."""
    connection, address = plain(self)
    return socket.socket(connection.family, connection.type, 0, connection.detach()), address


def setsockopt_unless_reset(self, *arguments, plain=socket.socket.setsockopt):
    """Refuse every option for a connection that was reset, as macOS does."""
    if self.family in (socket.AF_INET, socket.AF_INET6) and self.type == socket.SOCK_STREAM:
        info = self.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _SEGMENTS_IN.stop)
        if info[0] == _CLOSED and any(info[_SEGMENTS_IN]):  # a new socket is closed too, but has received nothing
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
    plain(self, *arguments)


def collecting_sent_sockets():
    """Return a ``send_fds`` and a ``close`` that shut a socket down when only an unread message refers to it.

    macOS does so whenever any program frees a Unix socket, so this is its worst timing. Linux says only how much of
    a sender's data is unread, so it is exact if all messages take the same room.
    """
    sent = {}  # by inode: the socket that has carried it, and the number of its message
    counts = weakref.WeakKeyDictionary()
    first, second = socket.socketpair()
    with first, second:
        first.send(b"+")
        room = _unread(first)

    def send_fds(sock, buffers, fds, *options, plain=socket.send_fds):
        size = plain(sock, buffers, fds, *options)
        counts[sock] = counts.get(sock, 0) + 1
        sent.update({os.fstat(descriptor).st_ino: (sock, counts[sock]) for descriptor in fds})
        return size

    def close(self, plain=socket.socket.close):
        with suppress(KeyError, OSError, ValueError):  # it was not sent, or one of the two is closed
            carrier, number = sent.pop(os.fstat(self.fileno()).st_ino)
            if number > counts[carrier] - _unread(carrier) // room:
                self.shutdown(socket.SHUT_RD)
        plain(self)

    return send_fds, close


def _unread(sender):
    return int.from_bytes(fcntl.ioctl(sender, termios.TIOCOUTQ, bytes(4)), sys.byteorder)


def imitate():
    """Apply all differences to this process."""
    _imitate_sandbox()
    vars(socket).pop("TCP_NOTSENT_LOWAT", None)  # as conda-forge builds Python
    socket.socket.accept, socket.socket.setsockopt = accept_without_protocol, setsockopt_unless_reset
    socket.send_fds, socket.socket.close = collecting_sent_sockets()
    os.strerror = lambda code, plain=os.strerror: plain(code).replace("Cannot assign", "Can't assign")


def _imitate_sandbox():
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
    items[:] = [item for item in items if not LINUX_ONLY.keys() & {item.name, item.path.name}]
