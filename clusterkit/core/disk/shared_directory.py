"""A state directory that the workers of one group on one machine share. Only one of them holds it at a time.

The holder is the worker that has the lock of `clusterkit.core.disk.state_file`. The operating system releases that lock
when the process exits, but never while it is merely suspended. Two more files inform the workers about each other:

======================  ===================================================================================
``clusterkit.group``    a `Note` in JSON, written by the holder. It is only a hint, and is not synced.
``clusterkit.workers``  locked in shared mode by each worker that intends to keep running. It is empty
                        until a worker has had to wait for the directory.
======================  ===================================================================================

All functions block. Any thread may call them, one at a time.

A change of the holder changes no replica set. A holder that leaves its ring or is removed, but keeps running, releases
the directory if another worker is waiting. If the last worker on a machine exits, or all of them exit within half a
second, the replicas stay in the directory. With ``leave_on_close=True``, the holder hands them over to the other
machines instead.
"""

import hashlib
import json
import logging
import os
import re
import threading
from contextlib import suppress
from typing import NamedTuple

from clusterkit.base.system.forks import keep_from_children, no_fork
from clusterkit.core.disk.local_group import LockedFile
from clusterkit.core.disk.replacing import replace_file
from clusterkit.core.disk.state_file import StateFile, is_in_use, locate
from clusterkit.errors import StateError
from clusterkit.runtime import machine_time

logger = logging.getLogger("clusterkit.ring")

_NOTE, _WORKERS = "clusterkit.group", "clusterkit.workers"
_NOTE_TIMEOUT = 5.0  # seconds for a worker that has just locked the directory to write its note
_PAUSE = threading.Event()  # never set: threads sleep on it between two attempts


class Note(NamedTuple):
    """The latest holder's message to the waiting workers."""

    group: str = ""
    key: str = ""
    """The `SharedDirectory.key` of the holder."""
    name: str = ""
    """The name of the directory, taken from the worker that created it."""
    holder: str = ""
    replica: str = ""
    """The id of the store's replica in the directory; empty while there is none."""


class SharedDirectory:
    """One worker's access to the directory. All workers of the group that can find each other know ``secret``."""

    def __init__(self, directory: str | os.PathLike[str], group: str, worker: str, secret: bytes) -> None:
        self.path = locate(directory)
        self.group = group
        self.note = Note()
        self.key = ""
        """The same for all workers that share this directory, and for no other member of the ring."""
        self.has_one_user = True
        """Whether, at the time this worker opened it, no worker with another name had used the directory."""
        self._worker = worker
        self._secret = secret
        self._staying: LockedFile | None = None

    def open(self) -> StateFile | None:
        """Lock the directory and return its `StateFile`, or return None if another worker of this group holds it.

        Raises `StateError`.
        """
        deadline = machine_time() + _NOTE_TIMEOUT
        while True:
            try:
                file = self._take()
            except StateError as error:
                if not is_in_use(error):
                    raise
                # The directory is locked. Only a worker of this group can have written our key into the note.
                if self.note.key == self._find_key():
                    self._mark_shared()
                    self.stay()
                    return None

                # Unless the note names another group, the holder may not have written its note yet.
                if self.note.group not in ("", self.group) or machine_time() > deadline:
                    raise StateError(
                        f"{error}. Only the workers of one group can share it, on one machine and with the same"
                        " CLUSTERKIT_LOCAL_DIR"
                    ) from error
                _PAUSE.wait(0.01)
            else:
                with suppress(OSError):
                    self.has_one_user = file.name == self._worker and not (self.path / _WORKERS).stat().st_size
                self.stay()
                return file

    def take_over(self) -> StateFile | None:
        """Lock the directory and return its `StateFile`, if no other worker holds the directory. Raises `StateError`.

        Otherwise, refresh `note` from the disk and return None.
        """
        if self._find_key() != self.key:  # a new directory would be empty, while the holder still uses the old one
            raise StateError(f"the state directory {self.path} was replaced while the group was running")
        try:
            return self._take()
        except StateError as error:
            if not is_in_use(error):
                raise
            return None

    def _take(self) -> StateFile:
        self.note = self._read_note()
        file = StateFile.open(self.path, self._worker, accepts=self._is_of_group, wait=False)
        try:
            self.note = self._read_note()  # the last holder may have changed it in the meantime
            self._write_note(Note(self.group, self._find_key(), file.name, self._worker, self.note.replica))
            if file.name != self._worker:
                self._mark_shared()
        except BaseException:
            file.close()
            raise
        return file

    def _is_of_group(self, name: str) -> bool:
        """Return whether a worker of this group created the directory. The directory may have no note."""
        if self.note.name == name:
            return self.note.group == self.group
        return re.fullmatch(rf"{re.escape(self.group[:56])}(-.*|(?<=.{{56}}).*)?-\d+", name) is not None

    def _find_key(self) -> str:
        try:
            status = self.path.stat()
        except OSError as error:
            raise StateError(f"cannot use the state directory {self.path}: {error.strerror or error}") from error
        key = hashlib.sha256(self._secret + f" {status.st_dev} {status.st_ino}".encode()).hexdigest()[:12]
        self.key = self.key or key
        return key

    # -- the note

    def note_replica(self, replica: str) -> None:
        """As the holder, publish the id of the directory's replica to the other workers."""
        if replica != self.note.replica:
            try:
                self._write_note(self.note._replace(replica=replica))
            except StateError as error:
                logger.warning("replicas of the store may move when another worker takes over: %s", error)

    def _read_note(self) -> Note:
        try:
            fields = json.loads((self.path / _NOTE).read_bytes())
            return Note(*(str(fields.get(name, "")) for name in Note._fields))
        except FileNotFoundError, ValueError, AttributeError:
            return Note()
        except OSError:  # such as a lack of descriptors, which says nothing about the note
            return self.note

    def _write_note(self, note: Note) -> None:
        try:
            with replace_file(self.path / _NOTE) as file:
                file.write(json.dumps(note._asdict()).encode())
        except OSError as error:
            raise StateError(f"cannot write {self.path / _NOTE}: {error.strerror or error}") from error
        self.note = note

    # -- the workers that keep running

    def stay(self) -> None:
        """Announce to the other workers that this worker keeps running, and so can take over the directory.

        This has no effect while any worker is executing `others_stay`.
        """
        with suppress(OSError), no_fork:
            self._staying = self._staying or LockedFile(self.path / _WORKERS, shared=True)
            keep_from_children(self._staying)

    def withdraw(self) -> None:
        """Undo `stay`."""
        staying, self._staying = self._staying, None
        if staying is not None:
            staying.close()

    def others_stay(self) -> bool:
        """Call `withdraw`, and return whether another worker intends to keep running.

        If all workers call this method, at least one worker gets False.
        """
        self.withdraw()
        try:
            with no_fork:
                LockedFile(self.path / _WORKERS).close()
        except OSError as error:
            return isinstance(error, BlockingIOError)
        return False

    def _mark_shared(self) -> None:
        with suppress(OSError):
            (self.path / _WORKERS).write_text("shared\n")
