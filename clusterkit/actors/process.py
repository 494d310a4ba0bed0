"""A running actor: one task that takes requests from a mailbox and dispatches them one at a time.

A *turn* is the time during which one handler or callback has exclusive use of the actor.

An error in a call handler goes to the caller, and an error in any other handler stops the actor. `SystemExit` and
similar exceptions never reach a caller. See "When a handler raises" in docs/guides/actors.md.

When an actor exits, ``terminate`` runs, open calls fail, the name is released, the supervisor acts, and finally
monitors are notified.

A node may run 100,000 actors, so the parts that most actors never need are created on first use.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable, Coroutine, Mapping
from functools import cache, cached_property
from math import inf
from typing import TYPE_CHECKING, Any, ClassVar, TypeVar

from clusterkit.actors.background import BackgroundTasks
from clusterkit.actors.control import Control
from clusterkit.actors.dispatch import Dispatcher, own_cancellation
from clusterkit.actors.gen_server import GenServer, Stop
from clusterkit.actors.ref import Ref
from clusterkit.actors.signals import ENDS_ALL, KILLED, NORMAL, SHUTDOWN, Exit, TimerFired, reason_text
from clusterkit.actors.stop_policy import Phase, Progress
from clusterkit.actors.timers import ActorTimers, Timer
from clusterkit.actors.watching import ActorMonitors
from clusterkit.core.foreign_errors import printable
from clusterkit.core.text import one_line
from clusterkit.core.trackers import isolate
from clusterkit.errors import ServerDown, UsageError
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Call
from clusterkit.kernel.cancellation import TaskBody, settle
from clusterkit.kernel.events import ActorStopped
from clusterkit.kernel.exceptions import ALWAYS_REMOTE
from clusterkit.kernel.kernel import Kernel
from clusterkit.kernel.mailbox import Inbox, Mailbox
from clusterkit.kernel.request import CALL, CALLBACK, SIGNAL, STOP, Request
from clusterkit.kernel.telemetry import ACTOR_STOP
from clusterkit.kernel.turns import AMBIENT, OWN_INBOX, current_turn
from clusterkit.runtime import Tasks, now
from clusterkit.transport.link import Link
from clusterkit.wire.messages import Code

if TYPE_CHECKING:
    from clusterkit.actors.host import Host

logger = logging.getLogger("clusterkit.actors")

R = TypeVar("R")
_default_mailbox = cache(Mailbox)
_set_ambient = AMBIENT.set  # Python 3.11 would create a bound method for each message
_NO_TASKS: Mapping[Request, object] = {}


class Process:
    """One run of an actor, from its start to its exit."""

    dispatcher: ClassVar[type[Dispatcher]] = Dispatcher
    copies_replies: ClassVar[bool] = False  # whether a caller on the same node gets copies too
    restarts_after: Callable[[str], bool] | None = None  # whether its supervisor restarts it immediately, by reason

    # These change only while the actor stops.
    phase = Phase.RUNNING
    was_overdue = False  # it has been through `Phase.OVERDUE`, and so has not finished its work
    terminating_since: float | None = None  # when its ``terminate`` began, in loop time
    started_late: tuple["Process", ...] = ()  # what it or its descendants started while the node was closing

    # Beyond 30 attributes Python gives each object a dict of 1.5 KiB.
    __slots__ = (
        "__dict__",
        "__weakref__",
        "_background",
        "_callbacks",
        "_control",
        "_ended",
        "_error",
        "_failed",
        "_has_begun",
        "_is_released",
        "_on_end",
        "_reason",
        "_running",
        "_tasks",
        "_turn",
        "_turn_task",
        "_turns",
        "actor",
        "born",
        "continues",
        "current",
        "fault",
        "handlers",
        "kernel",
        "mailbox",
        "node",
        "parent",
        "since",
        "started",
        "stop_timeout",
        "task",
    )  # fmt: skip

    def __init__(
        self,
        actor: GenServer,
        kernel: Kernel,
        node: "Host",
        name: str | None,
        *,
        tasks: Tasks,
        ended: Callable[["Process"], None],
        parent: "Process | None" = None,
        on_end: Callable[["Process", object], bool] | None = None,
    ) -> None:
        self.actor = actor
        self.node = node
        self.current: Request | None = None  # the request that has the turn
        self.since = 0.0  # when that turn began, or else when the last handler did, in loop time
        self.continues: tuple[Any, ...] = ()
        self.mailbox: Inbox = kernel.register(name, type(actor).mailbox or _default_mailbox(kernel.config.mailbox))
        self.mailbox.holder = self
        self.kernel = kernel
        self._control: Control | None = None
        try:
            _claim(actor, self)
            self.handlers = self.dispatcher(self)
        except BaseException:
            kernel.unregister(self.mailbox)
            if actor._clusterkit_process is self:
                actor._clusterkit_process = None
            raise
        self.started: asyncio.Future[None] = kernel.loop.create_future()  # done when ``init`` has run
        self.born = kernel.loop.time()
        self.task: asyncio.Task[None] | None = None
        self.parent = parent
        self._on_end = on_end
        self._ended = ended
        self._tasks = tasks
        self._background: BackgroundTasks | None = None
        self._running = _NO_TASKS  # the running tasks of `background`
        self._turn_task: asyncio.Task[None] | None = None
        self._turn: tuple[Request | None, str] = (None, "")  # a request, and the name of its turn
        self._failed: object = None  # why ``init`` failed
        self._has_begun = False
        self.stop_timeout = inf  # the seconds that its supervisor allows
        self._turns = self._callbacks = 0
        self.fault = ""  # why the actor stops, if it is a failure other than its own exception
        self._reason = ""
        self._error: BaseException | None = None
        self._is_released = False
        if parent is not None:
            parent.children[self] = None

    @property
    def ref(self) -> Ref[Any]:
        """A reference to this run."""
        return Ref(self.kernel, type(self.actor), Address(None, self.mailbox.serial))

    @property
    def control(self) -> Control:
        """The actor's system messages."""
        if self._control is None:
            self._control = Control(self.mailbox, self.kernel.id, self.kernel.loop)
        return self._control

    @property
    def background(self) -> BackgroundTasks:
        """The actor's background tasks."""
        if self._background is None:
            self._background = BackgroundTasks(
                self.kernel, self.mailbox, self.handlers, self._tasks, self.watch, self.fail, self.kill
            )
            self._running = self._background.running
        return self._background

    @cached_property
    def children(self) -> "dict[Process, None]":
        """The processes that are killed when this one exits."""
        return {}

    @property
    def has_children(self) -> bool:
        """Whether it has `children`, without creating that dict."""
        return bool(vars(self).get("children"))

    @cached_property
    def timers(self) -> ActorTimers:
        """The actor's timers."""
        return ActorTimers(self.kernel.loop, self._timer_fired)

    @cached_property
    def watching(self) -> ActorMonitors:
        """The actor's monitors and links."""
        return ActorMonitors(self.kernel, self.mailbox, self.signal, self._linked_exited)

    def __repr__(self) -> str:
        return f"<Process {self.mailbox.shown} of {self.kernel.id.name}>"

    # -- lifecycle

    async def run(self) -> None:
        """Run `init`, handle requests one by one, run `terminate`."""
        reason: object = SHUTDOWN
        self._has_begun = True
        try:
            isolate()
            OWN_INBOX.set(self.mailbox)
            if self.phase is Phase.KILLED:
                raise asyncio.CancelledError
            await self._init()
            if self._failed is not None:
                reason = self._failed
                return
            try:  # inline, because each idle actor would keep an extra coroutine in memory
                await self._run_continues()
                await (self._handle_in_tasks() if self.handlers.needs_tasks else self._handle_in_turn())
            except Stop as stop:
                reason = stop.reason
            except asyncio.CancelledError:
                if self.phase is not Phase.CANCELLED:
                    raise
                reason = self._after_cancelled_handlers()
            except ENDS_ALL:
                raise
            except BaseException as error:  # noqa: BLE001 - the actor crashed; this is logged
                self._log_crash(error)
                reason = error
            self._enter(Phase.TERMINATING)
            await self._terminate(reason)
            if self.was_overdue and not isinstance(reason, BaseException):
                reason = KILLED  # monitors and links learn that it did not finish its work
        except asyncio.CancelledError:
            reason = KILLED
            raise
        except BaseException as error:
            reason = error
            self._log_crash(error)
            raise
        finally:
            try:
                await self._end_tasks()
            finally:
                self._close(reason)

    def _after_cancelled_handlers(self) -> object:
        """Fail the call that had the turn, and return the reason for ``terminate``."""
        assert self.task is not None
        assert self.control.asked is not None
        self.task.uncancel()
        if self.current is not None and self._turn_task is None:
            text = f"{self.mailbox.shown} did not stop in time, and its handler was cancelled"
            self.kernel.fail(self.current, Code.SERVER_DOWN, text, maybe=True)
            self._end(self.current)
        return self.control.asked.reason

    async def _init(self) -> None:
        try:
            await self._callback("init", self.actor.init)
            if type(self.actor)._clusterkit_begin is not GenServer._clusterkit_begin:
                await self._callback("init", self.actor._clusterkit_begin)
        except BaseException as error:
            if not self.started.done():
                self.started.set_exception(_init_error(error))
                self.started.exception()  # the caller of `Node.start` may have given up
            if issubclass(type(error), ENDS_ALL):
                raise
            self._failed = error.reason if issubclass(type(error), Stop) else error  # type: ignore[attr-defined]
            return
        if not self.started.done():
            self.started.set_result(None)
            self.started = self.kernel.done

    def _shut_mailbox(self, reason: object) -> None:
        """Accept no more messages. If nobody has asked the actor to stop, senders may wait for its successor."""
        if self.restarts_after is not None and not self.mailbox.closing:
            self.mailbox.expects_successor = self.restarts_after(reason_text(reason))
        self.mailbox.shut()

    async def _terminate(self, reason: object) -> None:
        self._shut_mailbox(reason)
        self._stop_timers()
        await self._end_tasks()
        try:
            if type(self.actor)._clusterkit_end is not GenServer._clusterkit_end:
                await self._callback("terminate", self.actor._clusterkit_end)
            self.terminating_since = self.kernel.now()
            await self._callback("terminate", self.actor.terminate, reason)
        except ENDS_ALL:
            raise
        except BaseException as error:
            text, shown = "terminate of %s failed: %s", self.mailbox.shown
            logger.error(text, shown, reason_text(error), exc_info=printable(error), extra=self.log_fields)

    async def _callback(self, name: str, callback: Callable[..., Any], *args: Any) -> None:
        """Run a callback of the actor in its own turn."""
        request = Request(CALLBACK, name, (), None, self.kernel.id)
        self._callbacks += 1
        self._begin(request)
        try:
            if inspect.isawaitable(done := callback(*args)):
                await done
        except asyncio.CancelledError as error:
            if self.handlers.is_interrupted(error):
                raise
            raise own_cancellation() from None
        self._end(request)

    async def _run_continues(self) -> None:
        """Run ``handle_continue`` for each `GenServer.continue_with`."""
        while self.continues:
            argument, self.continues = self.continues[0], self.continues[1:]
            await self._callback("handle_continue", self.actor.handle_continue, argument)

    def _begin(self, request: Request) -> None:
        """Start a turn. Until it finishes, only concurrent handlers may handle other requests."""
        self.current = request
        self.since = self.kernel.now()
        self._turns += 1
        request.holder = self
        AMBIENT.set(request)

    def _end(self, request: Request) -> None:
        if request not in self._running:  # deferred work still answers it
            request.holder = None
        self.current = None

    # -- sequential requests

    async def _handle_in_turn(self) -> None:
        """Handle requests one by one. Used for actors without concurrent or cancellable handlers."""
        inbox, handlers, telemetry, time = self.mailbox, self.handlers, self.kernel.telemetry, self.kernel.now
        task: Any = self.task
        while True:
            too_many = self._running and len(self._running) >= inbox.limit and not inbox.has_system
            if too_many or (request := inbox.take()) is None:
                if self._control is not None:
                    self._stop_if_done()
                _set_ambient(None)  # an idle actor does not keep its last request and reply
                await inbox.arrival
                continue
            if request.kind >= STOP:
                self._take_control(request)
                continue
            # `_begin` and `_end` are inlined here, because the two calls make a cast 3 % slower.
            self.current, self.since, request.holder = request, time(), self
            self._turns += 1
            _set_ambient(request)
            if task.cancelling():
                settle(task)
            if request.kind != CALL:
                await handlers.other(request)
            elif telemetry.calls:
                await handlers.observed(request)
            else:
                await handlers.call(request)
            if request not in self._running:
                request.holder = None
            self.current = None
            if self.continues:
                await self._run_continues()

    def _take_control(self, request: Request) -> None:
        """Carry out a system message. Raises `Stop`, or the error of a failed task."""
        self.control.take(request)
        if self._turn_task is None:
            self.control.confirm()
        self._stop_if_done()

    def _stop_if_done(self) -> None:
        """Raise `Stop` if the actor was asked to stop and has nothing left to finish."""
        stop = self._control.stop_request if self._control is not None else None
        if stop is None or self._turn_task is not None:
            return
        if not stop.drain or not (self._running or len(self.mailbox)):
            raise Stop(stop.reason)

    # -- concurrent and cancellable requests: one task at a time has the turn, and concurrent handlers take none

    async def _handle_in_tasks(self) -> None:
        """Handle each request in its own task."""
        inbox = self.mailbox
        AMBIENT.set(None)
        while True:
            if self.continues and self._turn_task is None:
                self._take_turn(self._run_continues(), "handle_continue")
            request = self._next_request()
            if request is None:
                self._stop_if_done()
                await inbox.arrival
            elif request.kind >= STOP:
                self._take_control(request)
            else:
                self._start_handler(request, concurrent=self.handlers.is_concurrent(request))

    def _next_request(self) -> Request | None:
        """Take the next request that may run now. While a handler has the turn, only concurrent handlers may start."""
        inbox = self.mailbox
        if self._control is not None and (stop := self._control.stop_request) is not None and not stop.drain:
            return None
        if self._turn_task is None and len(self._running) < inbox.limit:
            return inbox.take()
        request = inbox.next()
        if request is None or request.kind >= STOP:
            return inbox.take()
        if len(self._running) >= inbox.limit:
            return None
        if self.handlers.is_concurrent(request):
            return inbox.take()
        # A turn gets its name with its first call. Until then no request can come from it, which saves an O(n) search.
        return inbox.take_reentrant() if self.current is not None and self._turn[0] is self.current else None

    def _take_turn(self, work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        task = self._turn_task = self.background.tasks.spawn(TaskBody(work, self.kernel.loop), name)
        task.add_done_callback(self._turn_over)
        return task

    def _turn_over(self, task: "asyncio.Task[None]") -> None:
        self._turn_task = None
        if self.current is not None:
            self._end(self.current)
        self.control.confirm()
        self.background.note_failure(task)

    def _start_handler(self, request: Request, *, concurrent: bool) -> None:
        """Run a handler in a task. A cancellable handler is cancelled at its caller's deadline."""
        request.holder = self
        if concurrent:
            self._turns += 1
            if self.current is None:
                self.since = self.kernel.now()
            task = self.background.spawn(self._run_handler(request, concurrent=True), request.handler)
        else:
            task = self._take_turn(self._run_handler(request), request.handler)
        self.background.hold(request, task, cancellable=self.handlers.is_cancellable(request))

    async def _run_handler(self, request: Request, *, concurrent: bool = False) -> None:
        if concurrent:
            AMBIENT.set(request)
        else:
            self._begin(request)
        try:
            if request.kind != CALL:
                await self.handlers.other(request)
            elif self.kernel.telemetry.calls:
                await self.handlers.observed(request)
            else:
                await self.handlers.call(request)
        finally:
            if not concurrent:
                self._end(request)

    # -- for the kernel (`clusterkit.kernel.request.Holder`)

    @property
    def turn(self) -> str | None:
        """The name of the current turn, as it appears in the call chains used for deadlock detection."""
        if self.current is None:
            return None
        if self._turn[0] is not self.current:
            prefix = f"{self.kernel.id.name}/{self.kernel.id.incarnation & 0xFFFF_FFFF:x}"
            self._turn = self.current, f"{prefix}/{self.mailbox.serial}:{self._turns}/{self.mailbox.shown}"
        return self._turn[1]

    @property
    def turn_task(self) -> "asyncio.Task[None] | None":
        """The task that runs the current turn."""
        return self._turn_task or self.task

    def is_held_by(self, request: Request) -> bool:
        """Whether this request has the turn."""
        return request is self.current

    def awaited_by(self) -> list[str]:
        """Return the turn whose call is being handled, or the turn of a supervisor that waits for its child."""
        current, parent = self.current, self.parent
        if current is not None and current.chain and current.expects_reply and current.is_awaited(now()):
            return [current.chain[-1]]
        step = "terminate" if self.mailbox.closing else "init" if not self.started.done() else None
        return [parent.turn] if step and parent is not None and parent.handling == step and parent.turn else []

    def give_up(self, link: Link | None, number: int, call: Call | None) -> None:
        """Cancel the handler of a call whose caller gave up, if it is cancellable. No reply is sent."""
        if link is not None and self.current is not None and self.current.link is link:
            self.current.forget_caller(number)
        self.background.give_up(link, number, call)

    def exited(self, address: Address, reason: str) -> None:
        """Handle the exit of a linked process."""
        self.watching.exited(address, reason)

    def _linked_exited(self, ref: Ref[Any], reason: str) -> None:
        is_fault, is_closing = reason != SHUTDOWN, self.kernel.links.leaving
        if self.actor.trap_exit:
            self.signal(Exit(ref, reason))
        elif reason != NORMAL:
            if is_fault or not is_closing:  # a closing node stops all its actors
                text = "actor %s is stopping because the linked actor %r exited: %s%s"
                logger.warning(text, self.mailbox.shown, ref, reason, self.advice if is_fault else "")
            if is_fault:
                self.fault = f"it was linked to {ref!r}, which exited: {reason}"
                self._shut_mailbox(reason)
            self.stop(reason, drain=is_closing and not is_fault)

    def is_stopping_on(self, kernel: object) -> bool:
        """Whether it still runs on this kernel, but accepts no more messages."""
        return self.mailbox.closing and self.kernel is kernel and self.actor._clusterkit_process is self

    # -- for the actor

    @property
    def caller(self) -> Request:
        """The request that the running task handles; raises `UsageError` when there is none."""
        request = current_turn()
        if request is None or request.holder is not self or request.kind == CALLBACK:
            raise UsageError("self.caller is for handlers: no message is being handled")
        return request

    def create_task(self, work: Coroutine[Any, Any, R]) -> asyncio.Task[R]:
        """Run a task of the actor."""
        return self.background.spawn(work, getattr(work, "__name__", "task"), is_task=True)

    def watch(self, work: Coroutine[Any, Any, R], *, is_task: bool) -> Coroutine[Any, Any, R]:  # noqa: ARG002
        """Return the coroutine that runs ``work`` outside the turns. An actor by key follows its changes."""
        return work

    async def commit_task(self) -> None:
        """Return when a caller may learn that the running task has finished. An actor by key saves its changes."""

    def signal(self, info: object, wanted: Callable[[], bool] | None = None) -> None:
        """Put a runtime message into the mailbox. If ``wanted()`` is false when it is dequeued, it is skipped."""
        request = Request(SIGNAL, type(info).__name__, (info,), None, self.kernel.id)
        request.is_wanted = wanted
        self.mailbox.put_signal(request)

    def _timer_fired(self, timer: Timer) -> None:
        self.signal(TimerFired(timer.tag), timer.taken)

    # -- inspection and stopping

    @property
    def handling(self) -> str | None:
        """The name of the handler or callback that has the turn."""
        return self.current.handler if self.current is not None else None

    @property
    def handled(self) -> int:
        """The number of messages passed to the actor's handlers."""
        return self._turns - self._callbacks

    @property
    def suspended(self) -> bool:
        """Whether the actor is suspended."""
        return self.mailbox.held

    @property
    def concurrent_handlers(self) -> int:
        """The number of running concurrent handlers and deferred replies."""
        return len(self._running) - (self._turn_task is not None)

    @property
    def running_handlers(self) -> int:
        """The number of handlers and deferred replies that have not finished."""
        return len(self._running) + (self.current is not None and self._turn_task is None)

    @property
    def has_backlog(self) -> bool:
        """Whether it has a turn to finish or messages to take. Timers and other signals do not count."""
        if self.current is not None and self.current.kind != SIGNAL:
            return True
        return bool(self.mailbox.messages) and not self.suspended

    @property
    def has_work(self) -> bool:
        """Whether it has a backlog, concurrent handlers or deferred replies."""
        return self.has_backlog or bool(self.concurrent_handlers)

    @property
    def is_current(self) -> bool:
        """Whether the caller runs inside this actor."""
        task = asyncio.current_task()
        return task is not None and (task is self.task or self._has_task(task))

    def _has_task(self, task: "asyncio.Task[Any]") -> bool:
        return self._background is not None and task in self._background.tasks

    def handler_of(self, task: "asyncio.Task[Any]") -> str | None:
        """Return the handler that a task of this actor runs, or None. Callable from any thread."""
        if task is self.task:
            return self.handling
        return task.get_name().rpartition("/")[2] if self._has_task(task) else None

    @property
    def progress(self) -> Progress:
        """The facts on which the decisions of a stop depend."""
        return Progress(
            serial=self.mailbox.serial,
            kind=type(self.actor),
            phase=self.phase,
            handled=self.handled,
            queued=len(self.mailbox),
            has_started=self.started.done(),
            has_terminate=type(self.actor).terminate is not GenServer.terminate,
            has_children=self.has_children,
            has_backlog=self.has_backlog,
            turn_since=None if self.current is None else self.since,
            terminating_since=self.terminating_since,
            stop_timeout=self.stop_timeout,
        )

    def _enter(self, phase: Phase) -> None:
        self.phase = max(self.phase, phase)

    def stop(self, reason: object, *, drain: bool = True) -> None:
        """Accept no new messages, and stop after the current handler; with ``drain`` after all queued messages."""
        self._enter(Phase.DRAINING)
        self.control.stop(reason, drain=drain)
        if self._background is not None:
            self._background.end_streams(drain=drain)

    def stop_draining(self) -> None:
        """Make an actor that was asked to stop drop its queued messages."""
        self._enter(Phase.OVERDUE)
        self.was_overdue = True
        self.stop(self.control.asked.reason if self.control.asked is not None else SHUTDOWN, drain=False)

    def cancel_handlers(self) -> None:
        """Cancel the running handlers of an overdue actor, once. Unlike after `kill`, ``terminate`` runs."""
        if self.task is not None and self.phase < Phase.CANCELLED:
            self._enter(Phase.CANCELLED)
            self.task.cancel()

    @property
    def is_cancelling(self) -> bool:
        """Whether the running handlers or callbacks have been cancelled by `kill` or `cancel_handlers`."""
        return self.phase in (Phase.CANCELLED, Phase.KILLED)

    def hold(self, *, held: bool) -> "asyncio.Future[None]":
        """Suspend or resume the actor; the future is done when that has taken effect."""
        return self.control.hold(held=held)

    def fail(self, error: BaseException) -> None:
        """Crash the actor because one of its tasks failed."""
        self.control.fail(error)

    def kill(self) -> None:
        """Cancel the actor at its next await, without running ``terminate``."""
        self._enter(Phase.KILLED)
        if self.task is not None and self._has_begun:  # a task cancelled before it starts would never run `_close`
            self.task.cancel()

    async def join(self, timeout: float) -> bool:
        """Wait up to ``timeout`` seconds for the actor to exit, and return whether it has."""
        assert self.task is not None
        done, _ = await asyncio.wait([self.task], timeout=timeout)
        return bool(done)

    def _close(self, reason: object) -> None:
        self.actor._clusterkit_process = None
        self._enter(Phase.TERMINATING)
        self._shut_mailbox(reason)
        self._stop_timers()
        if not self.started.done():
            self.started.set_exception(ServerDown(f"{self.mailbox.shown} was killed before it started"))
            self.started.exception()  # mark it as retrieved, in case it is never awaited
        self._fail_started(reason)
        if self.current is not None:
            self._end(self.current)
        for child in list(self.children):
            child.kill()
        if self.parent is not None:
            self.parent.children.pop(self, None)
        if "watching" in vars(self):
            self.watching.close()
        self.kernel.unregister(self.mailbox, logs_losses=not self.was_overdue)  # otherwise they are logged already
        self._reason = reason_text(reason)
        self._error = reason if isinstance(reason, BaseException) else None
        self._ended(self)
        lifetime = {"seconds": self.kernel.loop.time() - self.born}
        self.kernel.telemetry.tell(ACTOR_STOP, lifetime, {"server": self.mailbox.shown, "reason": self._reason})
        if self._on_end is None or not self._on_end(self, reason):
            self.release()

    def _fail_started(self, reason: object) -> None:
        started = [*self._running] if self.current is None else [*self._running, self.current]
        self.handlers.fail_started(started, f"{self.mailbox.shown} stopped ({reason_text(reason)})")

    async def _end_tasks(self) -> None:
        if self._background is not None:
            self._background.end_streams(drain=False)
            await self._background.tasks.aclose()

    def _stop_timers(self) -> None:
        if "timers" in vars(self):
            self.timers.close()

    def release(self, *, restarted: bool = False) -> None:
        """Notify the node's listeners and the monitors of the exit. ``restarted`` means that a successor is running."""
        if not self._is_released:
            self._is_released = True
            error, self._error = self._error, None  # its traceback would keep frames alive
            self._report_end(self._reason, error, restarted=restarted)
            self.kernel.monitors.ended(self.mailbox, self._reason)

    # -- reports

    @property
    def has_started(self) -> bool:
        """Whether the ``init`` of an actor succeeded."""
        started = self.started
        return started.done() and not started.cancelled() and started.exception() is None

    @property
    def log_fields(self) -> dict[str, str]:
        """The ``extra`` of a record about an actor's failure."""
        return {"actor": self.mailbox.shown, "actor_class": type(self.actor).__name__}

    @property
    def advice(self) -> str:
        """A hint to append to a log line if the actor has no supervisor, otherwise an empty string."""
        is_alone = self.parent is None and not self.kernel.links.leaving
        return "; it will not be restarted because it has no Supervisor" if is_alone else ""

    def _log_crash(self, error: BaseException) -> None:
        """Log a crash immediately, because ``terminate`` runs next and may hang."""
        if not self.has_started:
            return  # the caller of `Node.start` gets the error
        text = "actor %s (%s) of %s crashed: %s%s"
        who = self.mailbox.shown, type(self.actor).__name__, self.kernel.id.name
        self.handlers.context_of(error).run(
            logger.error,
            text,
            *who,
            one_line(reason_text(error)),
            self.advice,
            exc_info=printable(error),
            extra=self.log_fields,
        )

    def _report_end(self, reason: str, error: BaseException | None, *, restarted: bool) -> None:
        """Report `ActorStopped` once the supervisor has acted, and count a crash that no restart follows."""
        kernel, kind = self.kernel, type(self.actor).__name__
        fault = self.fault or (reason if error is not None and self.has_started else "")
        if fault and not restarted and not kernel.links.leaving:
            kernel.counters["crashes"] += 1
            if self.parent is not None:
                text = "actor %s (%s) of %s is not restarted by its supervisor %s: %s"
                logger.warning(
                    text, self.mailbox.shown, kind, kernel.id.name, self.parent.mailbox.shown, one_line(fault)
                )
        box = self.mailbox
        kernel.events.notify(ActorStopped(box.name, box.serial, kind, reason, error, restarted, fault))


def _claim(actor: GenServer, process: Process) -> None:
    """Bind an actor object to its process; raises `UsageError`."""
    if actor._clusterkit_process is not None:
        raise UsageError(f"this {type(actor).__name__} is already running: stop it first, or start a new object")
    try:
        actor._clusterkit_process = process
    except AttributeError as error:  # the class is frozen, or its slots lack the attribute
        raise UsageError(f"a {type(actor).__name__} cannot be an actor: {error}") from error


def _init_error(error: BaseException) -> Exception:
    """Return the error that `Node.start` raises for a failed ``init``.

    `StopIteration` is wrapped because a future rejects it, and `SystemExit` because it must not reach the caller.
    """
    kind = type(error)  # `isinstance` could run user code through `__class__`
    if issubclass(kind, Stop):
        reason = reason_text(error.reason)  # type: ignore[attr-defined]
        return ServerDown(f"init stopped the actor: {reason}", executed="maybe")
    if issubclass(kind, Exception) and not issubclass(kind, ALWAYS_REMOTE):
        return error  # type: ignore[return-value]
    if issubclass(kind, asyncio.CancelledError):
        return RuntimeError("init was cancelled: the actor was stopped, or it awaited something that was cancelled")
    return RuntimeError(f"init raised {printable(error)!r}")


async def wait_for_name(kernel: Kernel, name: str) -> None:
    """Wait if an actor still has a name only because its cancelled ``init`` is cleaning up."""
    former = inbox.holder if (inbox := kernel.find(name)) is not None else None
    if isinstance(former, Process) and former.phase is Phase.KILLED and not former.has_started:
        await former.join(kernel.config.call_timeout)
