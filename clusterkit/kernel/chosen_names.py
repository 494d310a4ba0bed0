"""Lets a sender choose the name of its receiver, and use it without waiting for an answer.

A notice tells a function on the other node about the name. That function gives the name to an actor before the sender's next
message is delivered.
"""

from typing import Any

from clusterkit.kernel.kernel import Kernel
from clusterkit.kernel.mailbox import Inbox
from clusterkit.kernel.request import CALL
from clusterkit.transport.link import Link
from clusterkit.values.payload import encode
from clusterkit.wire.messages import pack
from clusterkit.wire.session import Lane, Notice


def notify_before_next(link: Link, to: str, handler: str, args: tuple[Any, ...]) -> None:
    """Queue a call that expects no reply, for a function in the peer's `Inbound.handlers`.

    It is written together with the caller's next message. It does not wait for room in the outbox, and its loss is not reported.
    """
    link.session.put_always(Notice(pack((CALL, 0, to, handler, 0, encode(args, "args"))), Lane.REQUEST))


def add_alias(kernel: Kernel, name: str, inbox: Inbox) -> None:
    """Deliver the messages for an unused name to an inbox, until `remove_alias`."""
    kernel._boxes[name] = inbox


def remove_alias(kernel: Kernel, name: str) -> None:
    """Release a name that `add_alias` has taken."""
    del kernel._boxes[name]
