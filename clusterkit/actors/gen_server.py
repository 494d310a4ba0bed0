"""`GenServer`: the base class of actors, after Erlang's gen_server.

Rules: an actor handles one message at a time; only methods exported with `call`, `cast` and `on` can be called; an
error in a handler of a call goes to the caller, an error anywhere else stops the actor; an actor object runs once at
a time and may be started again after it has stopped.
"""

from __future__ import annotations

import asyncio
from asyncio import _get_running_loop
from collections.abc import Coroutine
from datetime import datetime, timedelta
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeVar, cast

from clusterkit.actors.handlers import Handler, Target, check_timeout, table_of, targets_of
from clusterkit.actors.ref import UNKNOWN, Ref
from clusterkit.actors.signals import AlarmInfo
from clusterkit.actors.timers import Timer
from clusterkit.errors import UsageError
from clusterkit.kernel.exceptions import ControlFlow
from clusterkit.kernel.mailbox import From, Mailbox

if TYPE_CHECKING:
    from clusterkit.kernel.monitors import Monitor

R = TypeVar("R")


class _NoReplyValue:
    def __repr__(self) -> str:
        return "NOREPLY"


NOREPLY: Final[Any] = _NoReplyValue()
"""Return this from ``handle_call`` to reply later, with `GenServer.reply`. An exported method raises `NoReply` instead."""


class NoReply(ControlFlow):
    """Raise this in the handler of a call to reply later, with `GenServer.reply`."""


class Stop(ControlFlow):
    """Raise this in any handler or callback to stop the actor: ``raise Stop("shutdown")``.

    ``reason`` is given to ``terminate``, to monitors and to the supervisor. "normal" and "shutdown" are ordinary
    reasons, every other one is a failure. ``reply`` answers the call that is being handled; without it the caller
    gets `ServerDown`.
    """

    def __init__(self, reason: object = "normal", *, reply: Any = NOREPLY) -> None:
        super().__init__(reason)
        self.reason = reason
        self.reply = reply


class GenServer:
    """The base class of actors: derive from it, export methods, and start an object of the class on a node.

    ::

        class Counter(GenServer):
            def __init__(self) -> None:
                self.total = 0

            @call
            async def add(self, amount: int) -> int:
                self.total += amount
                return self.total

        ref = await node.start(Counter(), name="counter")
        await ref.call(Counter.add, 5)

    An actor handles one message at a time, in a task of its own. An error in the handler of a call is raised for the
    caller, and the actor keeps running; an error in any other handler stops the actor.

    The callbacks `init`, `handle_continue`, `handle_call`, `handle_cast`, `handle_info` and `terminate` may be
    overridden; ``handle_*`` may be plain functions. ``super().__init__()`` need not be called. A context variable set
    by one handler may or may not be seen by the next: reset it before the handler ends.
    """

    mailbox: ClassVar[Mailbox | None] = None
    """The limits of the queue. None: `Config.mailbox` messages and 64 MiB; senders above that get `MailboxFull`."""

    crash_on: ClassVar[tuple[type[Exception], ...]] = ()
    """Exceptions that stop the actor when the handler of a call raises them. The caller gets them too."""

    trap_exit: bool = False
    """Whether the end of a linked actor is passed to ``handle_info`` as an `Exit`, instead of stopping this actor."""

    key: Any
    """The key of an actor of ``node.actors``, a str. It is set after ``__init__``."""

    __handlers__: ClassVar[dict[str, Handler]] = UNKNOWN
    __concurrent__: ClassVar[frozenset[str]] = frozenset()
    __cancellable__: ClassVar[frozenset[str]] = frozenset()
    __calls__: ClassVar[dict[Any, Target]] = {}
    __casts__: ClassVar[dict[Any, Target]] = {}
    _clusterkit_table: ClassVar[Any]  # the functions of its handlers, shared by its dispatchers
    _clusterkit_process: Any = None  # the `Process` that runs it; that is built on this class, as the node is

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        if cls.mailbox is not None and not isinstance(cls.mailbox, Mailbox):
            raise TypeError(f"{cls.__qualname__}.mailbox is {cls.mailbox!r}: it must be a Mailbox, as Mailbox(10)")
        if not isinstance(cls.crash_on, tuple):
            raise TypeError(f"{cls.__qualname__}.crash_on is {cls.crash_on!r}: it must be a tuple of exceptions")
        cls.__handlers__ = table_of(cls, _RESERVED)
        cls.__calls__ = targets_of(cls, cls.__handlers__, "call")
        cls.__casts__ = targets_of(cls, cls.__handlers__, "cast")
        cls.__concurrent__ = frozenset(name for name, each in cls.__handlers__.items() if each.concurrent)
        cls.__cancellable__ = frozenset(name for name, each in cls.__handlers__.items() if each.cancellable)

    # -- context

    @property
    def node(self) -> Any:
        """The `Node` on which this actor runs. Raises `UsageError` if it has not been started."""
        return running(self).node

    @property
    def ref(self) -> Ref[Self]:
        """A reference to this run of the actor. Raises `UsageError` if it has not been started."""
        ref: Ref[Self] = running(self).ref
        return ref

    @property
    def caller(self) -> From:
        """The request that is being handled, with the node that sent it. Raises `UsageError` outside of a handler."""
        caller: From = running(self).caller
        return caller

    # -- replies and tasks

    async def reply(self, frm: From, value: Any) -> None:
        """Answer a call whose handler raised `NoReply` or returned `NOREPLY`.

        Does nothing if the caller no longer waits. Raises `UsageError` if this actor has stopped: its callers got
        `ServerDown`.
        """
        running(self).handlers.reply(frm, value)

    async def reply_error(self, frm: From, error: Exception) -> None:
        """Answer such a call with an error, which is raised for the caller as if the handler had raised it."""
        running(self).handlers.fail(frm, error)

    def defer(self, frm: From, work: Coroutine[Any, Any, R]) -> R:
        """Answer the current call with the result of ``work``, and handle other messages in the meantime.

        Write ``return self.defer(self.caller, self._fetch(url))``. An error in ``work`` is raised for the caller.
        ``work`` runs until the caller's deadline, and is cancelled when the caller gives up or the actor stops. In
        the handler of a cast there is no caller: an error in ``work`` then stops the actor.
        """
        on_its_loop(self).side.defer(frm, work)
        return cast("R", NOREPLY)

    def create_task(self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Run a coroutine beside the handlers, and return its task.

        The task is cancelled before ``terminate`` runs. If it fails, the actor stops. In an actor by key it is also
        cancelled when the key moves, which is reported as a `DeadLetter`: use an alarm for work that must be finished.
        """
        task: asyncio.Task[R] = on_its_loop(self).side.spawn(work, getattr(work, "__name__", "task"))
        return task

    def continue_with(self, arg: Any) -> None:
        """Run ``handle_continue(arg)`` after the current handler or callback, before any other message.

        Called in `init`, it does slow work without delaying ``node.start``, which returns first.
        """
        running(self).continues += (arg,)

    # -- timers

    def send_after(self, delay: float, tag: object) -> Timer:
        """Pass ``TimerFired(tag)`` to ``handle_info`` after ``delay`` seconds, unless the actor has stopped.

        Raises `ConfigError` for an invalid delay.
        """
        timer: Timer = on_its_loop(self).timers.after(delay, tag)
        return timer

    def every(self, period: float, tag: object) -> Timer:
        """Pass ``TimerFired(tag)`` to ``handle_info`` every ``period`` seconds, the first time after one period.

        At most one is queued: periods that pass before it is handled are skipped. Raises `ConfigError` for a period
        below a millisecond.
        """
        timer: Timer = on_its_loop(self).timers.every(period, tag)
        return timer

    def cancel_timer(self, timer: Timer) -> bool:
        """Cancel a timer, even if its `TimerFired` is queued. Returns False if it was handled or cancelled before."""
        return timer.cancel()

    # -- actors by key

    def remind_at(self, when: datetime | timedelta | float, tag: str) -> None:
        """Pass ``TimerFired(tag)`` to ``handle_info`` at a time, and start the actor for it if necessary.

        ``when`` is a datetime with a time zone, a timedelta from now, or Unix time. The alarm is saved with the state,
        and replaces one with the same tag, except that `init` never replaces one that is due. If its handler fails, it
        is tried again later. Raises `ConfigError` for invalid arguments, and `UsageError` in an actor that is not one
        of ``node.actors``.
        """
        _by_key(self).remind(tag, when, None)

    def remind_every(self, period: timedelta | float, tag: str) -> None:
        """Set an alarm as `remind_at` does, which repeats every ``period`` seconds; missed times are skipped.

        Setting it again with the same period changes nothing, so `init` may do it.
        """
        seconds = check_timeout(period.total_seconds() if isinstance(period, timedelta) else period, "period", 0.001)
        _by_key(self).remind(tag, timedelta(seconds=seconds), seconds)

    def cancel_reminder(self, tag: str) -> bool:
        """Remove an alarm. Returns False if there is none with this tag."""
        return _by_key(self).alarms.pop(tag, None) is not None

    def list_alarms(self) -> dict[str, AlarmInfo]:
        """Return the alarms of this actor by their tags, the next one first. One that is being handled is included."""
        alarms: dict[str, AlarmInfo] = _by_key(self).list_alarms()
        return alarms

    def delete_state(self) -> None:
        """End this actor by key after the current handler, and delete its saved state and alarms."""
        _by_key(self).delete_state()

    # -- monitors and links

    def monitor(self, ref: Ref[Any]) -> Monitor:
        """Pass a `Down` to ``handle_info`` when an actor ends, on this node or another one.

        If the actor does not exist, `Down` comes at once, with the reason "noproc". A monitor on another node costs a
        message each way. Raises `UsageError` above 65,536 monitors of actors on one other node.
        """
        monitor: Monitor = on_its_loop(self).watching.monitor(ref)
        return monitor

    def demonitor(self, monitor: Monitor) -> None:
        """Cancel a monitor. Its `Down` is not handled any more, even if it is queued."""
        on_its_loop(self).watching.demonitor(monitor)

    def link(self, ref: Ref[Any]) -> None:
        """Link this actor to another one: when either fails, the other is stopped with the same reason.

        An actor with `trap_exit` is not stopped: it gets an `Exit` in ``handle_info``, for ordinary ends too. Linking
        twice has no effect. If the other actor does not exist, it counts as ended with the reason "noproc"; if its
        node cannot be reached, with "noconnection".
        """
        on_its_loop(self).watching.link(ref)

    def unlink(self, ref: Ref[Any]) -> None:
        """Remove the link to an actor, whichever side made it.

        For an actor on another node, pass a reference equal to the one that was linked, or the reference to the run
        of the actor that linked to this one.
        """
        on_its_loop(self).watching.unlink(ref)

    def monitor_nodes(self) -> None:
        """Pass `MemberUp` and `MemberDown` to ``handle_info`` when members of the ring join, fail or return.

        At most 1,024 are queued; then a `Lagged` has the number of those that were left out.
        """
        on_its_loop(self).watching.monitor_nodes()

    # -- for supervisors

    async def _clusterkit_begin(self) -> None:
        """Run after ``init``; supervisors start their children here."""

    async def _clusterkit_end(self) -> None:
        """Run before ``terminate``; supervisors stop their children here."""

    # -- callbacks

    async def init(self) -> None:
        """Prepare the actor. This runs in the actor's own task, before any message.

        An error here is raised by ``node.start``, and `terminate` does not run.
        """

    def handle_continue(self, arg: Any) -> Any:  # noqa: ARG002
        """Continue after a handler or callback that called `continue_with`."""
        raise _NotHandled

    def handle_call(self, request: Any, frm: From) -> Any:  # noqa: ARG002
        """Handle a call for which there is no exported method. Return the reply, or `NOREPLY` to reply later.

        ``request`` is the name that was called, or ``(name, data)`` if data was sent. By default the caller gets
        `NoSuchMethod`.
        """
        raise _NotHandled

    def handle_cast(self, request: Any) -> Any:  # noqa: ARG002
        """Handle a cast for which there is no exported method. By default it is reported as a `DeadLetter`."""
        raise _NotHandled

    def handle_info(self, info: Any) -> Any:  # noqa: ARG002
        """Handle any other message: `Down`, `Exit`, `TimerFired`, and values sent with `Ref.send`.

        By default it is reported as a `DeadLetter`.
        """
        raise _NotHandled

    async def terminate(self, reason: object) -> None:
        """Clean up when the actor stops. Nothing else runs after this.

        ``reason`` is "normal", "shutdown", the reason of `Stop` or ``node.stop``, or the error that stopped the
        actor. This does not run if the actor was cancelled, for example because it took too long to stop.
        """


def running(actor: GenServer) -> Any:
    """Return the `Process` that runs an actor. Raises `UsageError` if it has not been started."""
    if actor._clusterkit_process is None:  # noqa: SLF001 - of this module
        raise UsageError(f"{type(actor).__name__} is not started: `await node.start(actor)` first")
    return actor._clusterkit_process  # noqa: SLF001


def on_its_loop(actor: GenServer) -> Any:
    """Return the `Process` that runs an actor. Raises `UsageError` outside of its event loop, as in a thread."""
    process = running(actor)
    if _get_running_loop() is not process.kernel.loop:
        raise UsageError("this is for the node's event loop: in a handler with thread=True use on_loop(lambda: ...)")
    return process


def _by_key(actor: GenServer) -> Any:
    process = on_its_loop(actor)
    if not hasattr(process, "key"):
        raise UsageError(f"only actors of node.actors({type(actor).__name__}) have saved state and alarms")
    return process


class _NotHandled(ControlFlow):
    """Raised by the default callbacks: there is no handler for this message."""


# Programs may export handlers with these names.
_BY_KEY = {"remind_at", "remind_every", "cancel_reminder", "list_alarms", "delete_state"}
_RESERVED = frozenset(name for name in dir(GenServer) if not name.startswith("__")) - _BY_KEY
