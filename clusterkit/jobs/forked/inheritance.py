"""Finds the unfinished work that a nursery has inherited from the threads of its worker, and makes it harmless.

This runs in the nursery, right after the fork. The threads do not exist there, so nothing changes while it looks, and
nothing would ever finish their work: a lock stays held, and SQLite's record of its file locks stays wrong
(`clusterkit.disk.inherited`). The worker prefers a nursery in which nothing is found; see `clusterkit.jobs.forked.forking`.
docs/contributing/design/jobs.md says what is found, and what is not.
"""

import asyncio
import fcntl
import gc
import logging
import os
import signal
import sqlite3
import sys
import threading
import weakref
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from pathlib import Path
from types import CellType, CoroutineType, FunctionType, GeneratorType
from typing import Any, NamedTuple

from clusterkit.disk.inherited import FileId, id_of, is_own, open_files
from clusterkit.jobs.forked.heap import instances
from clusterkit.jobs.forked.refusal import header_of, refusal

_DATABASE = b"SQLite format 3\0"
_IS_WAL = slice(19, 20), b"\2"  # see "The Database Header" in https://sqlite.org/fileformat.html
_STUCK = 3  # seconds after which a library is taken to wait for a thread that does not exist
_MAX_DEPTH = 6  # containers between a lock and its owner
_LOCK: type = type(threading.Lock())
_RLOCK: type = type(threading.RLock())
_CONTAINERS = (dict, list, tuple, CellType, threading.Condition, threading.Event)
_RESET_ANYWAY = ("clusterkit", "threading", "_thread", "concurrent", "asyncio")  # packages whose locks no job waits for
_OF_THREADS = ("_threads", "_work_queue", "_idle_semaphore", "_shutdown_lock")  # attributes of a thread pool
_KEPT: list[object] = []  # so that no finalizer touches what the worker uses


class Unfinished(NamedTuple):
    """The names of the SQLite files that were in use, and of the locks that were held."""

    files: tuple[str, ...] = ()
    locks: tuple[str, ...] = ()

    def __str__(self) -> str:
        parts = [f"the SQLite file {name} was in use" for name in self.files]
        return ", and ".join([*parts, *(f"{name} was held" for name in self.locks)][:5])


def disinherit() -> Unfinished:
    """Release the locks that were held, and refuse the SQLite files that were in use. Return what they were.

    SIGALRM ends the process if a lock inside a C library was held, which nothing can release.
    """
    _forget_event_loop()
    _renew_thread_pools()
    _drop_file_locks()
    locks = (*_release_locks(), *_release_imports())
    handler = signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(_STUCK)
    _enter_libraries()
    files = _databases_in_use()
    signal.alarm(0)
    signal.signal(signal.SIGALRM, handler or signal.SIG_DFL)
    if files:
        refusal.begin(files, instances(sqlite3.Connection))
    return Unfinished(tuple(files.values()), tuple(dict.fromkeys(locks)))


def _forget_event_loop() -> None:
    """Leave the thread without an event loop, as Python itself does from version 3.12."""
    asyncio._set_running_loop(None)  # noqa: SLF001 - it is in `asyncio.__all__`
    sys.set_asyncgen_hooks(None, None)
    policy = getattr(asyncio.events, "_event_loop_policy", None)
    if policy is not None and (local := getattr(policy, "_local", None)) is not None:
        _KEPT.append(vars(local).copy())
        vars(local).clear()


def _renew_thread_pools() -> None:
    """Let each ``ThreadPoolExecutor`` start new threads. It would give its work to those that only the worker has."""
    if (module := sys.modules.get("concurrent.futures.thread")) is not None:
        kind = vars(module)["ThreadPoolExecutor"]
        for pool in instances(kind):
            if (state := vars(pool)).get("_threads"):
                _KEPT.append(state.copy())
                fresh = vars(kind())
                state.update({name: fresh[name] for name in _OF_THREADS if name in fresh})


def _drop_file_locks() -> None:
    """Replace the descriptors that share a lock with the worker, which could otherwise never release it by closing."""
    for descriptor, _ in open_files():
        with suppress(OSError):  # only Linux shows them
            if "\nlock:" in Path(f"/proc/self/fdinfo/{descriptor}").read_text():
                own = os.open(f"/proc/self/fd/{descriptor}", fcntl.fcntl(descriptor, fcntl.F_GETFL) & ~os.O_NOFOLLOW)
                os.lseek(own, os.lseek(descriptor, 0, os.SEEK_CUR), os.SEEK_SET)
                os.dup2(own, descriptor, inheritable=False)
                os.close(own)


# -- locks


def _release_locks() -> Iterator[str]:
    """Release the locks that a job could reach. Those that threads wait on in a condition have no such owner."""
    kinds = (_LOCK, _RLOCK, asyncio.Lock, threading.Semaphore, threading.BoundedSemaphore)
    alive = {id(getattr(thread, "_tstate_lock", None)) for thread in threading.enumerate()}  # held while they run
    found = gc.get_referrers(*kinds)  # objects refer to their class
    held = tuple(lock for lock in found if type(lock) in kinds and id(lock) not in alive and _is_held(lock))
    found.clear()
    for lock, name in _owned(held):
        if isinstance(lock, asyncio.Lock):
            lock.__init__()  # type: ignore[misc]
        elif isinstance(lock, threading.Semaphore):
            lock.__init__(getattr(lock, "_initial_value", 1))  # type: ignore[misc]
        else:
            lock._at_fork_reinit()  # noqa: SLF001 - as the standard library does with its own
        yield name


def _is_held(lock: Any) -> bool:
    if isinstance(lock, threading.Semaphore):
        return bool(vars(lock).get("_value", 1) < vars(lock).get("_initial_value", 1))
    if not hasattr(lock, "_is_owned"):
        return bool(vars(lock).get("_locked") if isinstance(lock, asyncio.Lock) else lock.locked())
    if lock._is_owned() or not lock.acquire(blocking=False):  # noqa: SLF001 - `threading.Condition` uses it too
        return True
    lock.release()
    return False


def _owned(locks: tuple[Any, ...]) -> Iterator[tuple[Any, str]]:
    """Yield the locks that belong to a module, class, function or object of the program, each with a description."""
    for lock in locks:
        if type(lock) in (_LOCK, _RLOCK) and weakref.KeyedRef in map(type, weakref.getweakrefs(lock)):
            yield lock, "a lock in a weak dictionary"
    objects = locks
    level = {id(lock): {place} for place, lock in enumerate(locks)}  # the locks that each object leads to
    for _ in range(_MAX_DEPTH):
        found = gc.get_referrers(*objects) if objects else []
        above: dict[int, set[int]] = {}
        for referrer in found:
            if referrer is not objects and referrer is not locks:
                inside = {place for part in gc.get_referents(referrer) for place in level.get(id(part), ())}
                if (owner := _describe(referrer, level)) is None:
                    above |= {id(referrer): inside} if _is_container(referrer) else {}
                elif owner.partition(".")[0] not in _RESET_ANYWAY:
                    yield from ((locks[place], f"the lock of {owner}") for place in inside)
        level, objects = above, tuple(referrer for referrer in found if id(referrer) in above)
        found.clear()


def _is_container(value: object) -> bool:
    return issubclass(type(value), _CONTAINERS) or type(value).__module__ == "queue"


def _describe(holder: Any, parts: Collection[int]) -> str | None:
    """Return the dotted name of something that owns locks, given their ids. Return None for a container, or for part of a running call."""
    kind = type(holder)
    if kind is dict and "__spec__" in holder:
        names = [name for name, value in holder.items() if id(value) in parts]
        return ".".join(map(str, [holder.get("__name__"), *names[:1]]))
    if kind is FunctionType or issubclass(kind, type):
        return f"{holder.__module__}.{holder.__qualname__}"
    if (
        _is_container(holder)
        or kind in (CoroutineType, GeneratorType)
        or kind.__module__ in ("builtins", "collections")
    ):
        return None
    return None if kind.__module__ == "functools" else f"{kind.__module__}.{kind.__qualname__}"


def _release_imports() -> Iterator[str]:
    """Forget the imports that other threads have begun. A job that needs such a module would wait for them."""
    locks = vars(sys.modules["_frozen_importlib"]).get("_module_locks", {})
    for name, reference in list(locks.items()):
        if getattr(reference(), "owner", None) not in (None, threading.get_ident()):
            del locks[name]
            yield f"the import lock of {name}"


def _enter_libraries() -> None:
    """Take the process-wide locks of SQLite and the locks of the log's streams, which threads hold without the GIL."""
    with suppress(sqlite3.Error), closing(sqlite3.connect(":memory:")) as db:
        db.execute("SELECT random()").fetchall()
    with suppress(sqlite3.Error):
        sqlite3.connect(f"file:{os.devnull}?mode=ro", uri=True).close()
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    streams = [getattr(handler, "stream", None) for logger in loggers for handler in getattr(logger, "handlers", ())]
    for stream in (sys.stdout, sys.stderr, *streams):
        with suppress(Exception):  # it may be anything
            stream.buffer.write(b"")  # type: ignore[union-attr]


# -- SQLite files


def _databases_in_use() -> dict[FileId, str]:
    """Find the files of which SQLite believes that it has locked them. In WAL mode, even an idle connection has a lock."""
    found = {}
    for file, descriptor in {file: descriptor for descriptor, file in open_files() if not is_own(file)}.items():
        header = header_of(descriptor)
        if header.startswith(_DATABASE) and os.fstat(descriptor).st_nlink:
            path = _path_of(descriptor)
            if header[_IS_WAL[0]] == _IS_WAL[1] or path is None or not _is_unlocked(path):
                found[file] = str(path or f"with the inode {file[1]}")
    return found


def _path_of(descriptor: int) -> Path | None:
    """Ask Linux, macOS, or else the connections that Python knows."""
    paths = []
    with suppress(OSError):
        paths.append(Path(f"/proc/self/fd/{descriptor}").readlink())
    with suppress(OSError, KeyError):
        paths.append(Path(os.fsdecode(fcntl.fcntl(descriptor, vars(fcntl)["F_GETPATH"], bytes(1024)).rstrip(b"\0"))))
    for db in () if paths else instances(sqlite3.Connection):
        with suppress(sqlite3.Error):  # it is closed, or belongs to another thread
            paths += (Path(row[2]) for row in sqlite3.Cursor(db).execute("PRAGMA database_list").fetchall())
    return next((path for path in paths if id_of(path) == id_of(descriptor)), None)


def _is_unlocked(path: Path) -> bool:
    """Ask SQLite for the exclusive lock, which it refuses if any inherited connection has a lock. Nothing is written."""
    for _ in range(5):  # another process may be using the file
        try:
            with closing(sqlite3.connect(f"{path.as_uri()}?mode=rw", timeout=0, isolation_level=None, uri=True)) as db:
                db.execute("BEGIN EXCLUSIVE")
        except sqlite3.Error as error:
            if error.sqlite_errorcode & 0xFF != sqlite3.SQLITE_BUSY:  # nobody can write to it here
                return True
            threading.Event().wait(0.002)
        else:
            return True
    return False
