"""Runs the handlers of an actor by key, and holds back each reply until the state that it depends on is saved.

The next handler does not wait for the save. Its reply is held back too, even if it changed nothing, so no caller ever
sees a state that can still be lost. A cast arrives as a call (`clusterkit.keyed.sender`) and is answered in the same
way.
"""

from collections.abc import Callable, Coroutine
from copy import copy
from functools import partial
from typing import TYPE_CHECKING, Any

from clusterkit.actors.dispatch import Dispatcher, Outcome
from clusterkit.actors.gen_server import Stop, _NotHandled
from clusterkit.actors.signals import reason_text
from clusterkit.errors import CallError, ClusterError, UsageError
from clusterkit.kernel.request import CALL, SIGNAL, Request
from clusterkit.keyed.running.copies import as_received
from clusterkit.values.codecs.base import SCALARS
from clusterkit.values.payload import UNLIMITED
from clusterkit.values.signatures import UNTYPED
from clusterkit.wire.messages import Code

if TYPE_CHECKING:
    from clusterkit.keyed.running.activation import Activation

ALARM = "clusterkit.alarm"
"""The handler name in the signal for a due alarm."""
ALARM_SIGNAL = "alarm"
"""The handler name in the signal that takes that alarm to its handler."""


class ReplyGate:
    """Sends the replies of one actor once its state is saved."""

    def __init__(self, process: "Activation") -> None:
        self._process = process

    def reply(self, request: Request, value: Any) -> None:
        """Answer a call. Raises `UnsupportedPayload` and `MessageTooLarge`."""
        process = self._process
        if process.saver.machine.is_guarded:
            barrier = process.saver.barrier_for(request, is_error=False)
        else:
            barrier = None if process.commit() else process.state.when_saved
        if type(value) not in SCALARS and (request.link is None or barrier):  # it may change with the state
            handler = type(process.actor).__handlers__.get(request.handler)
            codec = (handler.signature if handler else UNTYPED).result
            maximum = UNLIMITED if request.link is None else process.kernel.max_message
            value = as_received(value, "reply", codec, process.kernel, maximum)
        if barrier is None:
            process.kernel.reply(request, value)
        elif request.expects_reply:
            request.expects_reply = False  # so that nothing else answers it meanwhile
            barrier(partial(self._release, process.kernel.reply, request, value))

    def fail(self, request: Request, code: Code, error: BaseException | str, *, maybe: bool) -> None:
        """Answer a call with an error. Changes that a handler made before a crash are not saved."""
        process = self._process
        send = partial(process.kernel.fail, error=error, maybe=maybe)
        if issubclass(type(error), type(process.actor).crash_on):
            barrier = None
        elif process.saver.machine.is_guarded:
            barrier = process.saver.barrier_for(request, is_error=True)
        else:
            barrier = None if process.commit() else process.state.when_saved
        if barrier is None:
            send(request, code)
        elif request.expects_reply:
            request.expects_reply = False
            barrier(partial(self._release, send, request, code))

    def _release(
        self, send: Callable[[Request, Any], None], request: Request, answer: Any, failure: CallError | None
    ) -> None:
        request.expects_reply = True
        try:
            if failure is not None:
                raise copy(failure)  # each caller adds its own traceback
            send(request, answer)
        except Exception as error:  # noqa: BLE001 - packing runs the code of the user's types
            self._process.kernel.fail(request, Code.RAISED, error, maybe=True)


class KeyedDispatcher(Dispatcher):
    """Passes a request to its handler, provided that the actor's state still matches the store."""

    _process: "Activation"

    def __init__(self, process: "Activation") -> None:
        super().__init__(process)
        self._replies = ReplyGate(process)

    def call(self, request: Request) -> Coroutine[Any, Any, Outcome]:  # not `async`, which saves a coroutine
        """Answer a call, or handle a cast that arrived as a call."""
        if not self._process.is_verified:
            return self._verify_and_call(request)
        saving = self._process.saver.machine
        if saving.tasks or saving.in_alarm:  # most messages need not even make this call
            self._process.saver.before_handler(request)
        if (handler := self._actor.__handlers__.get(request.handler)) is not None and handler.kind == "cast":
            return self._cast(request)
        return Dispatcher.call(self, request)

    async def _verify_and_call(self, request: Request) -> Outcome:
        return await self.call(request) if await self._admit(request) else ("cancelled", None)

    async def _cast(self, request: Request) -> Outcome:
        if self._nobody_waits(request):
            return "cancelled", None
        request.result = UNTYPED.result
        try:
            await Dispatcher.other(self, request)
        except Stop:
            self.reply(request, None)
            raise
        except Exception as error:  # a crash: its sender reports the cause
            self._process.kernel.fail(request, Code.SERVER_DOWN, f"it crashed: {reason_text(error)}", maybe=True)
            raise
        self.reply(request, None)
        return "ok", None

    async def other(self, request: Request) -> None:
        """Handle an alarm, a signal, or a message to this activation."""
        if self._process.is_verified or await self._admit(request):
            await self._other(request)

    async def _other(self, request: Request) -> None:
        self._process.saver.before_handler(request)
        is_alarm = request.kind == SIGNAL and request.handler == ALARM
        await (self._process.handle_alarm() if is_alarm else Dispatcher.other(self, request))
        if not self._process.saver.machine.is_guarded:
            self._process.commit()

    def _raised(self, request: Request, error: BaseException) -> Outcome:
        try:
            return super()._raised(request, error)
        except BaseException:
            self._process.saver.machine.crashed()  # a concurrent handler's task reports it only in the next iteration
            raise

    def leave_open(self, request: Request) -> None:
        """Keep a call that will be answered later, perhaps by an alarm that its handler has set."""
        super().leave_open(request)
        self._process.saver.save_alarms_soon()

    def _not_taken(self, error: Exception, request: Request, *call: Any) -> None:
        """Fail an alarm that ``handle_info`` passes on to `GenServer`, so that it is kept. Other signals may be ignored."""
        if type(error) is _NotHandled and request.kind == SIGNAL and request.handler == ALARM_SIGNAL:
            raise UsageError(f"{type(self._actor).__name__}.handle_info does not accept this alarm") from None
        super()._not_taken(error, request, *call)

    async def _admit(self, request: Request) -> bool:
        """Return True if a request may be handled. Otherwise refuse it."""
        kernel, shown = self._process.kernel, self._process.mailbox.shown
        text = f"{shown} stopped before it handled {request.handler!r}"
        try:
            if not self._process.retire_if_moving() and await self._process.verify():
                return True
            kernel.fail(request, Code.SERVER_DOWN, text, maybe=False)  # its sender finds the next activation
        except ClusterError as error:
            kernel.fail(request, Code.RAISED, error, maybe=False)
        if request.kind not in (CALL, SIGNAL):
            kernel.dead(kernel.id, f"{shown}.{request.handler}", text, "no", Code.SERVER_DOWN)
        return False
