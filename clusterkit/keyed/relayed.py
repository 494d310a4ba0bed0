"""`Relayed`: a client's message to a key, which a member can withdraw when the client moves to another member."""

import asyncio
from dataclasses import dataclass
from typing import Any

from clusterkit.kernel.calls import Call
from clusterkit.wire.outgoing import Fate


@dataclass(eq=False, slots=True)
class Relayed:
    """A call or a cast of a client, from its arrival until an actor has answered it."""

    client: str
    task: asyncio.Task[Any]
    """The task that sends the message: the request's task at first, and a background task once a cast has returned."""
    call: Call | None = None
    """The latest attempt to deliver the message."""
    cast: list[Any] | None = None
    """Once a cast has returned to the client: its class, key, handler, args, kwargs and headers."""
    is_withdrawn: bool = False
    is_final: bool = False
    """Whether a refusal is final, because another attempt would arrive after the client's later messages."""

    def attempted(self, call: Call) -> None:
        """Note the latest attempt to deliver the message, so that `withdraw` can take it back."""
        self.call = call
        if call.link is not None:
            call.link.detour.serves_clients = True

    def withdraw(self) -> bool:
        """Take the message back and cancel its task, if no handler can have begun. Return whether it was taken back."""
        call = self.call
        if self.task.done() or self.task.cancelling():
            return False
        if call is None:
            self.is_withdrawn = True
        elif call.is_done:
            self.is_withdrawn = getattr(call.outcome[2], "executed", None) == "no"  # it waits for another activation
        elif call.link is None or call.fate <= Fate.QUEUED:  # withdrawing a written call would abandon it
            self.is_withdrawn = call.withdraw()
        if self.is_withdrawn:
            self.task.cancel()
        return self.is_withdrawn
