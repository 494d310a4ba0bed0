"""Remote calls that complete in a callback, so that a service driven by a state machine needs no task per call."""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from clusterkit.errors import ClusterError
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Call
from clusterkit.kernel.kernel import Kernel
from clusterkit.runtime import Tasks, now
from clusterkit.values.payload import PayloadError, decode
from clusterkit.values.signatures import UNTYPED

OnResult = Callable[[Any], object]
"""Receives the result of a call, or its exception."""


def call_directly(
    kernel: Kernel, tasks: Tasks, address: Address, handler: str, args: tuple[Any, ...], timeout: float, done: OnResult
) -> None:
    """Send an untyped call now, ignoring any inherited deadline. ``done`` runs later, in the context of ``tasks``."""
    assert address.node is not None
    call, sent_at = Call(kernel.loop, address, handler), now()
    call.add_done_callback(partial(_ended, done), context=tasks.context.copy())
    try:
        rest = kernel._call_there(call, address.node, args, {}, sent_at, sent_at + timeout, UNTYPED)
    except ClusterError as error:
        call.fail(error)
        return
    if rest is not None:
        tasks.spawn(_send_rest(kernel, call, rest, sent_at + timeout), handler)
    elif not call.is_done:
        call.slot = kernel._deadlines.add(call, sent_at + timeout)


async def _send_rest(kernel: Kernel, call: Call, rest: Awaitable[None], deadline: float) -> None:
    """Wait for room in the outbox, or send a large message."""
    try:
        await rest
    except ClusterError as error:
        call.fail(error)
    if not call.is_done:
        call.slot = kernel._deadlines.add(call, deadline)


def _ended(done: OnResult, call: Any) -> None:
    is_packed, is_ok, value = call.outcome
    call._step = None
    if is_ok and is_packed:
        try:
            value = decode(value, "reply", UNTYPED.result)
        except PayloadError as error:
            value = error
    done(value)
