"""Child processes that end together with everything they have started.

A nursery is a fork of this process, or a fresh interpreter. It runs none of the program's code: it forks a child for
each request, and cleans up after that child. So the program, which has threads, is forked at a moment that it chooses
or not at all, and a child that is stuck in C code can still be killed when the program is gone.

Rules:

- A child has two sockets: its channel to the program, and a control socket between the program and the nursery. When
  the program's end of the control socket closes, even through ``kill -9``, the nursery kills the child.
- macOS shuts down a socket that only an unread message refers to. So the program keeps its copies of the sockets
  that it sends, until the nursery closes a pipe that was sent with them. That pipe also ends if the nursery dies.
- When a child has ended, the nursery kills its descendants, and only then reports the exit code. On Linux that includes
  daemons, because orphans are adopted. Elsewhere it is the child's process group.
- That group gets SIGTERM first, and a second to disappear. Resource trackers, such as joblib's, ignore that signal, and
  free their files once the processes that use them are gone.
- Children share the program's resource tracker of `multiprocessing` (`clusterkit.core.processes.tracker`).
- A fresh interpreter exits as usual. A fork cannot, because the finalizers of the program's objects must not run in it.
- SIGINT, SIGTERM and SIGHUP do nothing to the nursery and its children, because the program decides when they end.

The pools of `concurrent.futures`, `multiprocessing` and loky cannot kill one task, and the first and last fail all
tasks when one crashes. Pebble and billiard can kill one task, but they signal only the child itself, and rely on
threads in the program.
"""

import asyncio
import gc
import io
import os
import select
import signal
import socket
import stat
import subprocess
import sys
import traceback
from collections.abc import Callable, Container
from contextlib import ExitStack, closing, suppress
from functools import partial
from importlib import import_module
from itertools import chain
from pathlib import Path
from typing import NamedTuple, NoReturn

from clusterkit.base.introspection.forks import fork
from clusterkit.base.introspection.heap import instances
from clusterkit.base.introspection.interpreter import (
    interpreter_flags,
    join_threads,
    reset_exit,
    run_exit_functions,
    use_resource_tracker,
)
from clusterkit.base.system.forks import keep_from_children, no_fork, open_descriptors
from clusterkit.base.system.keeper import adopt_orphans, arm, signal_group
from clusterkit.core.processes.program import python
from clusterkit.core.processes.tracker import TrackerPipe
from clusterkit.errors import ConfigError
from clusterkit.runtime import Tasks, in_thread, machine_time

_IGNORED = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
_LAST_PAUSE = 0.5  # seconds between two looks at a nursery that is exiting
_GRACE = 1.0  # seconds for the group of an ended child to disappear after SIGTERM, and again after SIGKILL
_REPORT_TIMEOUT = 30.0  # seconds; the fork hook of another library may hang


class ChildSockets(NamedTuple):
    """The program's ends of the sockets of one child. The owner closes all three fields."""

    channel: socket.socket
    control: socket.socket
    sent: ExitStack  # the program's copies of the other ends; it closes by itself when the nursery has them

    def end(self) -> None:
        """Kill the child unless it has ended, without waiting."""
        with suppress(OSError):
            self.control.shutdown(socket.SHUT_WR)

    async def kill(self) -> int | None:
        """Kill the child unless it has ended, and wait for its descendants to be gone too.

        Returns its exit code, which is negative for a signal, or None if the nursery was killed.
        """
        self.end()
        with suppress(OSError, ValueError):
            return int(await asyncio.get_running_loop().sock_recv(self.control, 16))
        return None


def describe_exit(code: int | None) -> str:
    """Say how a child with the result ``code`` of `ChildSockets.kill` has ended, as text that follows its name."""
    if code is None:
        return "could not be started, or was killed together with its parent"
    if code >= 0:
        return f"exited with code {code}"
    hint = ", as when the machine runs out of memory" if code == -signal.SIGKILL else ""
    return f"was killed by signal {-code} ({signal.strsignal(-code)}){hint}"


class Nursery:
    """The program's side of a nursery. Create it with `Nurseries`."""

    def __init__(self, requests: socket.socket, pid: int, has_exited: Callable[[], bool]) -> None:
        self._requests, self._pid, self._has_exited = requests, pid, has_exited
        self._tracker = TrackerPipe()

    async def report(self) -> bytes | None:
        """Return what ``prepare`` has returned in a forked nursery, or None if the nursery has died or hangs."""
        with suppress(OSError):  # it is closed
            return await in_thread(self._read_report)
        return None

    def _read_report(self) -> bytes | None:
        poll = select.poll()
        with no_fork:
            own = self._requests.dup()
            keep_from_children(own)
        with own:
            poll.register(own, select.POLLIN)
            if not poll.poll(1000 * _REPORT_TIMEOUT):
                os.kill(self._pid, signal.SIGKILL)
                return None
            size = int.from_bytes(own.recv(4, socket.MSG_WAITALL))
            return own.recv(size, socket.MSG_WAITALL) if size else None

    def start(self) -> ChildSockets:
        """Start a child, without waiting for it. Raises `OSError`."""
        loop, sent = asyncio.get_running_loop(), ExitStack()
        with ExitStack() as on_failure:
            channel, their_channel = map(on_failure.enter_context, _socket_pair())
            control, their_control = map(on_failure.enter_context, _socket_pair())
            on_failure.enter_context(sent)
            for theirs in (their_channel, their_control):
                keep_from_children(sent.enter_context(theirs))
            receipt, their_receipt = os.pipe()
            sent.callback(os.close, receipt)
            with os.fdopen(their_receipt, "wb"):  # only the message keeps this end open afterwards
                descriptors = [
                    their_channel.fileno(),
                    their_control.fileno(),
                    their_receipt,
                    *self._tracker.for_child(),
                ]
                socket.send_fds(self._requests, [b"+"], descriptors)
            loop.add_reader(receipt, sent.close)
            sent.callback(loop.remove_reader, receipt)
            on_failure.pop_all()
        control.setblocking(False)
        return ChildSockets(channel, control, sent)

    def close(self) -> None:
        """Let the nursery exit after its last child."""
        self._requests.close()

    async def wait(self) -> None:
        """Wait until the nursery has exited.

        This polls instead of blocking a thread, since a child may run for days.
        """
        pause = 0.002
        with suppress(ChildProcessError):  # the program reaps all its children
            while not self._has_exited():
                await asyncio.sleep(pause)
                pause = min(1.5 * pause, _LAST_PAUSE)
        self._tracker.close()


class Nurseries:
    """Starts nurseries, and collects them when they have exited. The methods that start one raise `OSError`."""

    def __init__(self, tasks: Tasks) -> None:
        self._tasks = tasks
        self._open: set[Nursery] = set()
        self._exiting: dict[asyncio.Task[None], Nursery] = {}

    def fork(self, prepare: Callable[[], bytes], main: Callable[[int], None], keep: Callable[[], object]) -> Nursery:
        """Fork a nursery, which calls ``prepare``. Each child calls ``main`` with the descriptor of its channel.

        ``prepare`` must call `gc.freeze`, or each child would flush the program's files.
        ``keep`` is called at the last moment, and returns objects whose finalizers must never run in the nursery.
        """
        ours, theirs = _socket_pair()
        with theirs, ExitStack() as on_failure:
            on_failure.enter_context(ours)
            flush_output()  # or each child would write it again
            no_fork.hold()  # the slow part of a fork
            try:
                _kept = keep()
                pid = fork() or _run_and_exit(
                    lambda: _Server(theirs, partial(_run_fork, main)).serve(partial(_prepare_fork, theirs, prepare))
                )
            finally:
                no_fork.release()
            on_failure.pop_all()
        return self._add(Nursery(ours, pid, lambda: bool(os.waitpid(pid, os.WNOHANG)[0])))

    def spawn(self, module: str) -> Nursery:
        """Start a nursery in a fresh interpreter. Each child is another one, and calls ``run_child`` of ``module``.

        Raises `ConfigError` in a frozen program.
        """
        if getattr(sys, "frozen", False):
            raise ConfigError(
                f"{sys.executable} is a frozen program, which has no interpreter for a child of start_processes or for a"
                " spawned job: run the program with Python, or do that work in a thread"
            )
        ours, theirs = _socket_pair()
        with theirs, ExitStack() as on_failure:
            on_failure.enter_context(ours)
            descriptor = theirs.fileno()
            command = _command(f"run_nursery({descriptor}, {module!r})")
            process = subprocess.Popen(command, pass_fds=[descriptor], start_new_session=True)  # noqa: S603
            on_failure.pop_all()
        return self._add(Nursery(ours, process.pid, lambda: process.poll() is not None))

    def _add(self, nursery: Nursery) -> Nursery:
        self._open.add(nursery)
        return nursery

    def close(self, nursery: Nursery) -> None:
        """Let a nursery exit after its last child."""
        if nursery in self._open:
            self._open.remove(nursery)
            nursery.close()
            task = self._tasks.spawn(nursery.wait(), "nursery")
            self._exiting[task] = nursery
            task.add_done_callback(self._exiting.pop)

    async def aclose(self) -> None:
        """Close all nurseries, and wait until they have exited."""
        for nursery in list(self._open):
            self.close(nursery)
        exiting = dict(self._exiting)
        for task in exiting:
            task.cancel()  # it may have reached its longest pause
        for nursery in exiting.values():
            await nursery.wait()


class Spawning:
    """A nursery that is started when it is needed, and whose children are fresh interpreters.

    Each child calls ``run_child`` of ``module``. The nursery is replaced when the result of ``version`` changes.
    """

    def __init__(self, module: str, nurseries: Nurseries, version: Callable[[], object] = lambda: None) -> None:
        self.nursery: Nursery | None = None
        self._version, self._nurseries, self._module = version, nurseries, module
        self._started_with: object = None

    async def wait(self) -> Nursery:
        """Return the nursery, or a new one if the version has changed. Raises `OSError`.

        Requests to a new nursery wait until it has started.
        """
        if self.nursery is not None and self._started_with != self._version():
            self.discard(self.nursery)
        if self.nursery is None:
            self.nursery = self._nurseries.spawn(self._module)
            self._started_with = self._version()
        return self.nursery

    def discard(self, nursery: Nursery) -> None:
        """Start no more children from a nursery."""
        if self.nursery is nursery:
            self._nurseries.close(nursery)
            self.nursery = None


def _prepare_fork(requests: socket.socket, prepare: Callable[[], bytes]) -> None:
    os.setsid()  # a signal for the program's process group must not reach it
    _disconnect_inherited_sockets(requests.fileno())
    report = prepare()
    reset_exit()
    import_module("multiprocessing.resource_tracker")  # or each child would spend milliseconds on that
    with suppress(OSError):  # the program has closed it meanwhile
        requests.sendall(len(report).to_bytes(4) + report)


def _command(call: str) -> list[str]:
    """Return the command of an interpreter that calls a function of this module."""
    boot = f"import sys; sys.path[:] = sys.argv[1:]; import {__name__} as m; m.{call}"
    return [python(), *interpreter_flags(), "-c", boot, *map(str, sys.path)]


def run_nursery(descriptor: int, module: str) -> None:
    """Be the nursery of `Nurseries.spawn`."""

    def execute(channel: int, tracker: list[int]) -> None:
        for kept in (channel, *tracker):
            os.set_inheritable(kept, True)
        signal.pthread_sigmask(signal.SIG_BLOCK, _IGNORED)  # until the new program has its handlers
        arguments = _command(f"run_executed({channel}, {tracker}, {module!r})")
        os.execv(arguments[0], arguments)  # noqa: S606 - this interpreter

    _Server(socket.socket(fileno=descriptor), execute).serve(lambda: None)


def run_executed(channel: int, tracker: list[int], module: str) -> None:
    """Be a child that `run_nursery` has started."""
    _ignore(*_IGNORED)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _IGNORED)
    _run_child(channel, tracker, import_module(module).run_child)


def _run_child(channel: int, tracker: list[int], main: Callable[[int], None]) -> None:
    os.register_at_fork(after_in_child=_obey_signals)
    os.set_inheritable(channel, False)
    for descriptor in tracker:
        use_resource_tracker(descriptor)
    main(channel)


def _run_fork(main: Callable[[int], None], channel: int, tracker: list[int]) -> None:
    """Be a forked child. Then do what the exit of an interpreter does, but only for its own threads and files.

    An inherited file is left alone, because its buffer may hold data that the program writes too. The search
    does not find such a file, since the nursery has frozen its objects.
    """
    _run_child(channel, tracker, main)
    join_threads()
    run_exit_functions()
    flush_output()

    if not gc.get_freeze_count():  # a job has called `gc.unfreeze`, so the search would find inherited files too
        return
    for kind in (io.TextIOWrapper, io.BufferedIOBase, io.BufferedWriter, io.BufferedRandom):  # outer layers first
        for file in instances(kind):
            with suppress(Exception):  # it is closed already, or its disk is full
                if file.writable():  # a thread may be blocked in a reader
                    file.close()


def _ignore(*numbers: int) -> None:
    for number in numbers:
        signal.signal(number, lambda *_: None)  # SIG_IGN would be passed on to the commands that a child runs


def _socket_pair() -> tuple[socket.socket, socket.socket]:
    ours, theirs = socket.socketpair()
    ours.settimeout(None)
    theirs.settimeout(None)  # whatever default the program has set
    keep_from_children(ours)
    return ours, theirs


def flush_output() -> None:
    """Write what the standard streams have buffered."""
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):  # the program may have closed or replaced it
            stream.flush()


def _run_and_exit(work: Callable[[], None]) -> NoReturn:
    """Run a forked process, which must never return into the code of its parent."""
    try:
        work()
        os._exit(0)
    except BaseException:  # noqa: BLE001 - as the interpreter does
        traceback.print_exc()
    finally:
        os._exit(1)


class _Server:
    """The nursery's own process."""

    def __init__(self, requests: socket.socket, main: Callable[[int, list[int]], None]) -> None:
        self._requests = requests
        self._main = main
        self._running: dict[int, tuple[int, ...]] = {}  # by pid: the control socket, then the descriptors of `arm`
        # The children that have ended, until their groups are gone: the exit code, the time for SIGKILL, and as above.
        self._dying: dict[int, tuple[int, float, tuple[int, ...]]] = {}
        self._ended: list[tuple[int, int]] = []  # the control socket and the exit code, until it is reported
        self._watched = select.poll()
        self._woken, self._wake = os.pipe()

    def serve(self, prepare: Callable[[], None]) -> None:
        _ignore(*_IGNORED)
        prepare()
        adopt_orphans()
        os.set_blocking(self._wake, False)
        signal.set_wakeup_fd(self._wake)
        _ignore(signal.SIGCHLD)
        for descriptor in (self._woken, self._requests.fileno()):
            self._watched.register(descriptor, select.POLLIN)
        while self._requests.fileno() >= 0 or self._running or self._dying or self._ended:
            events = self._watched.poll(10 if self._dying else None)  # no signal tells that a group has disappeared
            if not events:
                self._reap()
            elif (descriptor := events[0][0]) == self._woken:
                os.read(descriptor, 4096)
                self._reap()
            elif descriptor == self._requests.fileno():
                self._take_request()
            else:
                self._watched.unregister(descriptor)
                pid = next(pid for pid, (control, *_) in self._running.items() if control == descriptor)
                with suppress(OSError):
                    os.kill(pid, signal.SIGKILL)  # its group follows in `_reap`

    def _take_request(self) -> None:
        """Fork a child for the program's next request, or stop taking requests if the program has closed the socket."""
        descriptors: list[int] = []
        with suppress(ConnectionError):  # the program has closed it without reading the report
            _, descriptors, *_ = socket.recv_fds(self._requests, 1, 4)
        if not descriptors:
            self._watched.unregister(self._requests)
            self._requests.close()
            return

        # Closing the receipt tells the program that the sockets have arrived, so that it can close its copies.
        channel, control, receipt, *tracker = descriptors
        os.close(receipt)

        try:
            pid = fork() or _run_and_exit(partial(self._become_child, channel, control, tracker))
        except OSError:  # out of memory or processes: only this request fails
            os.close(control)
        else:
            with suppress(OSError):
                os.setpgid(pid, pid)  # the child does so too, since either may run first
            self._running[pid] = (control, *arm(pid))
            self._watched.register(control, select.POLLIN)
        for descriptor in (channel, *tracker):
            os.close(descriptor)

    def _become_child(self, channel: int, control: int, tracker: list[int]) -> None:
        os.setpgid(0, 0)
        signal.set_wakeup_fd(-1)
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        others = chain(*self._running.values(), *(descriptors for *_, descriptors in self._dying.values()))
        for descriptor in (control, self._woken, self._wake, self._requests.detach(), *others, *dict(self._ended)):
            os.close(descriptor)
        adopt_orphans()  # so that whatever the nursery adopts belongs to a child that has ended
        self._main(channel, tracker)

    def _reap(self) -> None:
        for pid, code in reap_children():
            if pid in self._running:
                with suppress(KeyError):
                    self._watched.unregister(self._running[pid][0])
                self._dying[pid] = (code, machine_time() + _GRACE, self._running.pop(pid))
                signal_group(pid, signal.SIGTERM)

        for group, (code, kill_at, (control, *armed)) in list(self._dying.items()):
            late = machine_time() - kill_at
            if not signal_group(group, signal.SIGKILL if late > 0 else 0) or late > _GRACE:
                del self._dying[group]
                for descriptor in armed:
                    os.close(descriptor)
                self._ended.append((control, code))

        if self._ended and sum(_kill(pid) for pid in _own_children(but_in=self._dying) if pid not in self._running):
            return  # their ends lead here again, and their own children are then adopted
        while self._ended:
            control, code = self._ended.pop()
            with suppress(OSError):  # the program is no longer waiting
                os.write(control, b"%d" % code)
            os.close(control)


def reap_children() -> list[tuple[int, int]]:
    """Collect the children of this process that have ended, and return their pids and exit codes."""
    found = []
    with suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            found.append((ended[0], os.waitstatus_to_exitcode(ended[1])))
    return found


def _own_children(but_in: Container[int]) -> list[int]:
    """List the children of this process, except for those in some process groups."""
    found = []
    for path in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, ValueError):  # it has ended
            parent, group = map(int, (path / "stat").read_bytes().rpartition(b")")[2].split()[1:3])
            if parent == os.getpid() and group not in but_in:
                found.append(int(path.name))
    return found


def _kill(pid: int) -> bool:
    """Kill the group that a process leads, and the process itself. Return whether that was allowed."""
    signal_group(pid, signal.SIGKILL)
    with suppress(OSError):
        os.kill(pid, signal.SIGKILL)
        return True
    return False


def _obey_signals() -> None:
    """Let the forks of a child be terminated as usual, which `multiprocessing` relies on."""
    for number in _IGNORED:
        signal.signal(number, signal.SIG_DFL)


def _disconnect_inherited_sockets(kept: int) -> None:
    """Put unconnected sockets in the place of the program's connections, which two processes must not share."""
    timeout = socket.getdefaulttimeout()
    socket.setdefaulttimeout(None)  # or looking at a socket would make it non-blocking, for the program too
    with socket.socket() as unconnected:
        for descriptor in open_descriptors():
            with suppress(OSError):  # the descriptor of the listing is closed by now
                if descriptor > 2 and descriptor != kept and stat.S_ISSOCK(os.fstat(descriptor).st_mode):
                    with closing(socket.SocketType(fileno=os.dup(descriptor))) as inherited:
                        if inherited.type == socket.SOCK_STREAM:  # datagrams, as for syslog, can be shared
                            os.dup2(unconnected.fileno(), descriptor, inheritable=False)
    socket.setdefaulttimeout(timeout)
