"""System messages that stop, suspend or resume an actor, or crash it because one of its tasks failed.

They travel in the mailbox's system lane, which the actor reads first. They take effect when no handler has the turn.
"""

from asyncio import AbstractEventLoop, Future
from typing import NamedTuple

from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.kernel.request import FAILED, RESUME, STOP, SUSPEND, Request


class StopRequest(NamedTuple):
    """How an actor was asked to stop."""

    reason: object
    drain: bool  # handle all queued messages first, instead of stopping after the current handler


class Control:
    """The system messages of one actor. A request to stop is first `asked`, and then taken as `stop_request`."""

    def __init__(self, mailbox: Inbox, node: NodeId, loop: AbstractEventLoop) -> None:
        self.asked: StopRequest | None = None
        """The last stop request that was sent. From the first request on, the mailbox is shut."""
        self.stop_request: StopRequest | None = None
        """The last stop request that the actor has taken from its mailbox. After that it is never suspended."""
        self.own: set[Request] = set()
        """The messages that the actor has sent to itself since it was asked to stop."""
        self._mailbox = mailbox
        self._node = node
        self._loop = loop
        self._unconfirmed: list[Future[None]] = []  # of `hold`: taken, but waiting for the end of a turn

    # -- the sender's side

    def stop(self, reason: object, *, drain: bool) -> None:
        """Accept no new messages, and stop."""
        self._mailbox.shut()
        self.asked = StopRequest(reason, drain)
        self._send(STOP, "stop", self.asked)

    def hold(self, *, held: bool) -> Future[None]:
        """Suspend the actor if ``held`` is true, and otherwise resume it.

        Return a future that completes when the change has taken effect.
        """
        done: Future[None] = self._loop.create_future()
        self._send(SUSPEND if held else RESUME, "suspend" if held else "resume", done)
        return done

    def fail(self, error: BaseException) -> None:
        """Crash the actor with an error."""
        self._send(FAILED, "fail", error)

    def _send(self, kind: int, name: str, argument: object) -> None:
        self._mailbox.put_system(Request(kind, name, argument, None, self._node))

    # -- the actor's side

    def take(self, request: Request) -> None:
        """Carry out a request to stop, suspend or resume.

        If ``request`` reports a failed task, raise the task's error.
        """
        mailbox = self._mailbox
        if request.kind == FAILED:
            raise request.args
        if request.kind == STOP:
            self.stop_request = request.args
            mailbox.held = False
            mailbox.shut()
        else:
            mailbox.held = request.kind == SUSPEND and self.stop_request is None
            self._unconfirmed.append(request.args)

    def confirm(self) -> None:
        """Complete the pending `suspend` and `resume` calls. Call this only when no handler has the turn."""
        unconfirmed, self._unconfirmed = self._unconfirmed, []
        for done in unconfirmed:
            if not done.done():
                done.set_result(None)
