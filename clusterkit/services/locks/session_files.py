"""Lets the processes of one machine notice immediately that a lock holder has exited.

Each session has a file that its process keeps locked. The operating system releases that file lock when the process
exits, so the session's locks can be taken over immediately. A suspended process keeps the file lock, and loses its
locks only when its lease expires. This needs no process ids, so it also works between containers and without /proc.

A missing file proves nothing. If others may still ask about a session that has ended, its file is therefore renamed and
kept for a day. The methods block, and raise `OSError`.
"""

import os
from contextlib import closing, suppress
from pathlib import Path

from clusterkit.base.system.forks import keep_from_children
from clusterkit.core.disk.local_group import LockedFile
from clusterkit.core.disk.sharing import share_with_writers

_NEW, _ENDED = ".new", ".ended"
_KEPT = 86_400.0  # seconds


class SessionFiles:
    """The files of all sessions, in an existing folder. They are shared with all users who may write ``database``."""

    def __init__(self, folder: Path, database: Path | None = None) -> None:
        self._database = database
        self.folder = folder
        self._own: dict[str, LockedFile] = {}

    def _path(self, session: str) -> Path:
        return self.folder / session.replace("/", "@")

    def begin(self, session: str) -> None:
        """Lock a file for a session, until the session ends or this process exits."""
        path = self._path(session)
        new = path.with_name(f"{path.name}{_NEW}")
        file = LockedFile(new)
        keep_from_children(file)
        if self._database is not None:
            share_with_writers(file.fileno(), new, self._database)
            with closing(LockedFile(self.folder, shared=True)) as folder:
                share_with_writers(folder.fileno(), self.folder, self._database)
        new.rename(path)  # so that other processes never see it unlocked
        self._own[session] = file

    def end(self, session: str) -> None:
        """Release and remove the file of a session of this process."""
        if (file := self._own.pop(session, None)) is not None:
            self.forget(session)
            file.close()

    def has_ended(self, session: str) -> bool:
        """Return whether the process of a session has exited, which is the case if its file is not locked."""
        path = self._path(session)
        try:
            if not path.exists():
                return path.with_name(f"{path.name}{_ENDED}").exists()
            LockedFile(path, shared=True).close()
        except OSError:
            return False
        return True

    def ended(self) -> list[str]:
        """List the sessions whose process has exited."""
        sessions = (path.name.replace("@", "/") for path in self.folder.iterdir() if path.suffix not in (_NEW, _ENDED))
        return [session for session in sessions if self.has_ended(session)]

    def forget(self, session: str) -> None:
        """Remove the file of a session."""
        self._path(session).unlink(missing_ok=True)

    def remember(self, session: str) -> None:
        """Rename the file of an ended session, so that `ended` no longer lists it but `has_ended` still knows it."""
        path = self._path(session)
        with suppress(FileNotFoundError):  # another process was faster
            os.utime(path)
            path.rename(path.with_name(f"{path.name}{_ENDED}"))

    def forget_old(self, time: float) -> None:
        """Remove the files that `remember` renamed more than a day before this Unix time."""
        for path in self.folder.glob(f"*{_ENDED}"):
            with suppress(FileNotFoundError):
                if path.stat().st_mtime < time - _KEPT:
                    path.unlink()

    def close(self) -> None:
        """End all sessions of this process."""
        for session in list(self._own):
            self.end(session)
