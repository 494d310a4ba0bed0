"""Keeps the children of a nursery away from the SQLite files that were in use when it was forked.

`clusterkit.jobs.forked.inheritance` finds those files. A child notices that its job is about to use such a file when
the job opens a connection with `sqlite3`, or prepares a statement on an inherited connection, such as a pool keeps.
"""

import os
import sqlite3
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any
from urllib.parse import unquote, urlsplit

from clusterkit.disk.inherited import FileId, id_of, open_files
from clusterkit.errors import UsageError
from clusterkit.runtime import machine_time

_LOG_OR_INDEX = (b"\x37\x7f\x06\x82", b"\x37\x7f\x06\x83", (3_007_000).to_bytes(4, sys.byteorder))  # how they begin
_WATCH_TIMEOUT = 1.0  # seconds


def header_of(descriptor: int) -> bytes:
    """Return the first bytes of an open file, or none if it cannot be read."""
    with suppress(OSError):  # it is only open for writing
        if os.fstat(descriptor).st_size:  # reading from a file of the kernel could block, or consume something
            return os.pread(descriptor, 20, 0)
    return b""


class Refusal:
    """The files that this process must not use."""

    def __init__(self) -> None:
        self._files: dict[FileId, str] = {}
        self._unwatched: list[sqlite3.Connection] = []
        self._on_use: Callable[[str], object] | None = None
        self._pid = 0

    def begin(self, files: dict[FileId, str], inherited: list[sqlite3.Connection]) -> None:
        """In a nursery, make inherited connections to some files fail, and refuse new connections with an explanation.

        The descriptors of the files become read-only, and those of SQLite's write-ahead logs are pointed at a folder.
        Neither can be written or locked for writing. A new connection would take its locks through the inherited
        descriptor of the log's index, so other drivers fail too.
        """
        for descriptor, file in list(open_files()):
            if file in files or header_of(descriptor).startswith(_LOG_OR_INDEX):
                harmless = os.open(files[file] if id_of(Path(files.get(file, "/"))) == file else "/", os.O_RDONLY)
                os.dup2(harmless, descriptor, inheritable=False)
                os.close(harmless)
        self._files |= files
        self._unwatched = inherited
        sys.addaudithook(self._audit)

    def prepare(self, on_use: Callable[[str], object] | None) -> None:
        """Prepare a child for an attempt. ``on_use`` gets the name of a file before a use of it is refused."""
        self._on_use, self._pid = on_use, os.getpid()
        if self._unwatched:
            self._watch_all(self._unwatched)
            self._unwatched = []

    def _watch_all(self, connections: list[sqlite3.Connection]) -> None:
        """Watch the inherited connections, each from a thread of its own.

        A connection that was in a call at the time of the fork blocks any caller forever.
        """
        bound: list[sqlite3.Connection] = []  # those that are closed, or that only their own thread may use

        def watch(db: sqlite3.Connection) -> None:
            if not self._watch(db):
                bound.append(db)

        threads = [threading.Thread(target=watch, args=[db], daemon=True) for db in connections]
        for thread in threads:
            thread.start()
        deadline = machine_time() + _WATCH_TIMEOUT
        for thread in threads:
            thread.join(max(0.0, deadline - machine_time()))
        # A connection that belongs to this thread is not in a call, and any other refuses without blocking.
        for db in bound:
            self._watch(db)

    def _watch(self, db: sqlite3.Connection) -> bool:
        """Watch a connection if it leads to a refused file. Return False if it is closed, or of another thread."""
        with suppress(sqlite3.Error):  # this waits for the connection without the GIL, which a statement would keep
            sqlite3.Connection.serialize(db, name="no such schema")
        try:
            rows = sqlite3.Cursor(db).execute("PRAGMA database_list").fetchall()
        except sqlite3.Error:
            return False
        for _, _, name in rows:
            if id_of(path := Path(os.fsdecode(name or ""))) in self._files:
                db.set_authorizer(partial(self._authorize, path))  # SQLite then prepares cached statements again
        return True

    def _authorize(self, path: Path, action: int, *_: object) -> int:
        """Deny reading, which could return old data from the connection's cache. Writing fails by itself."""
        self._report(path)
        return sqlite3.SQLITE_DENY if action == sqlite3.SQLITE_READ else sqlite3.SQLITE_OK

    def _report(self, path: Path) -> None:
        if self._on_use is not None and self._pid == os.getpid():
            self._on_use(str(path))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        if event == "sqlite3.connect":
            name = os.fsdecode(arguments[0])
            path = Path(unquote(urlsplit(name).path) if name.startswith("file:") else name)
            if id_of(path) in self._files:
                self._report(path)
                raise UsageError(
                    f"this job cannot use {path}, because its process was forked while the worker had a connection to"
                    ' that file, and writes could be lost. Declare it with @job(process="spawn"), or close the'
                    " connection before the worker calls work()"
                )


refusal = Refusal()
