"""Keeps a forked child from using a SQLite file that its parent had open at the moment of the fork.

SQLite records its file locks, and the shared index of a write-ahead log, in tables that belong to the whole process. A
child gets a copy of the tables but none of the locks. Even a new connection in the child then believes that it holds them,
and other processes may delete the log that it writes to. Closing the inherited connection is not safe either. See sections
2.2 and 2.7 of https://sqlite.org/howtocorrupt.html.

Our own shared files are therefore closed for each fork (`clusterkit.base.system.forks.close_for_forks`). This module
covers the rest: a connection that was in use, or a connection that the program itself has opened.
"""

import os
import stat
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TypeAlias

from clusterkit.base.system.forks import notice_fork, open_descriptors, run_in_children

FileId: TypeAlias = tuple[int, int]
"""The device and the inode, by which SQLite also recognises a file."""

_descriptors: dict[int, FileId] = {}  # of the regular files that were open when this process was forked
_connected: set[FileId] = set()  # files with an inherited connection of ours, whether or not a descriptor is left
_without_locks: set[FileId] = set()  # files whose inherited connection has no entry in SQLite's tables


class InheritedFileError(Exception):
    """This process cannot safely open a file. The message says why, and what to do."""


def id_of(file: Path | int) -> FileId | None:
    """Identify the regular file at a path or behind a descriptor. Return None if there is none."""
    with suppress(OSError, ValueError):
        if stat.S_ISREG((status := os.stat(file)).st_mode):  # noqa: PTH116 - it may be a descriptor
            return status.st_dev, status.st_ino
    return None


def open_files() -> Iterator[tuple[int, FileId]]:
    """Yield the descriptors of this process that lead to regular files."""
    return ((descriptor, file) for descriptor in open_descriptors() if (file := id_of(descriptor)) is not None)


def note_connection(file: FileId | None, *, has_locks: bool = True) -> None:
    """In a forked child, record that an inherited connection to ``file`` stays open.

    ``has_locks`` is False if SQLite takes no locks for that connection.
    """
    if file is not None:
        (_connected if has_locks else _without_locks).add(file)


def is_own(file: FileId) -> bool:
    """Return whether clusterkit itself opened the inherited connection to ``file``.

    `check_not_inherited` handles such connections.
    """
    return file in _connected or file in _without_locks


def check_not_inherited(path: Path) -> None:
    """Raise `InheritedFileError` if this process has inherited a connection to a file."""
    notice_fork()
    if not (_descriptors or _connected) or (file := id_of(path)) is None:
        return
    for descriptor, inherited in list(_descriptors.items()):
        if inherited == file != id_of(descriptor):  # it was closed, and another file may have got the inode
            _descriptors.pop(descriptor, None)
    if file in _connected or (file in _descriptors.values() and file not in _without_locks):
        raise InheritedFileError(
            f"this process was forked while its parent had a connection to {path} open, so SQLite's locks do not work here"
            " and writes could be lost. Close that connection or its node before the fork, or start this process with"
            ' multiprocessing.get_context("spawn"), or with @job(process="spawn") if it runs a job'
        )


def _note_descriptors() -> None:
    _descriptors.clear()
    _descriptors.update(open_files())


run_in_children(_note_descriptors)
