"""Runs the state machines of `clusterkit.core.wire.handshake` over a stream."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import replace

from clusterkit.core.transport.base import Stream
from clusterkit.core.wire.admission import refusal
from clusterkit.core.wire.handshake import (
    Admit,
    Admitted,
    BytesReceived,
    Challenged,
    Effect,
    Event,
    Failed,
    HandshakeTick,
    Initiator,
    Judge,
    Judged,
    PeerClosed,
    Proven,
    Rejected,
    Responder,
    WriteBytes,
)
from clusterkit.core.wire.proof import Party
from clusterkit.runtime import now


async def initiate(stream: Stream, machine: Initiator, me: Party, challenged: Callable[[], None]) -> Proven:
    """Authenticate to the node at the other end. If it refuses, raise the error that gives its reason.

    ``challenged`` is called when the other end has answered our HELLO.
    """
    _carry_out(stream, machine.start())
    outcome = await _exchange(stream, machine, challenged)
    if isinstance(outcome, Failed):
        raise outcome.error
    if isinstance(outcome, Rejected):
        raise refusal(outcome.status, outcome.responder, replace(me, version=machine.me.version))
    assert isinstance(outcome, Proven)
    return outcome


async def respond(
    stream: Stream,
    machine: Responder,
    admit: Callable[[Stream, Responder], Awaitable[Event]],
    judge: Callable[[Party], Awaitable[Judged]],
) -> Proven:
    """Authenticate the caller. If this raises an error, the connection must be closed.

    ``admit`` waits until the proof may be checked or another event occurs. ``judge`` decides whether the caller is
    accepted.
    """
    outcome: Effect | None = None
    while not isinstance(outcome, Proven):
        match outcome:
            case Admit():
                outcome = _carry_out(stream, _step(machine, await admit(stream, machine)))
            case Judge(caller=caller):
                outcome = _carry_out(stream, _step(machine, await judge(caller)))
            case Failed(error=error):
                raise error
            case _:
                outcome = await _exchange(stream, machine)
    return outcome


async def _exchange(
    stream: Stream, machine: Initiator | Responder, challenged: Callable[[], None] = lambda: None
) -> Effect | None:
    """Read and write handshake messages until ``machine`` produces an outcome or a request, and return that effect."""
    event: Event
    try:
        async with asyncio.timeout_at(machine.next_deadline):
            while data := await stream.read(machine.wants):
                outcome = _carry_out(stream, _step(machine, BytesReceived(data)))
                if isinstance(outcome, Challenged):
                    challenged()
                elif outcome is not None:
                    return outcome
        event = PeerClosed()
    except TimeoutError:
        event = HandshakeTick()
    except OSError as error:
        if isinstance(error, ssl.SSLError) and isinstance(machine, Initiator):
            raise  # it carries the other end's reason, such as a rejected certificate
        event = PeerClosed()
    return _carry_out(stream, _step(machine, event))


def _carry_out(stream: Stream, effects: list[Effect]) -> Effect | None:
    """Carry out the `WriteBytes` effects of one step, and return its other effect, of which there is at most one."""
    other = None
    for effect in effects:
        if isinstance(effect, WriteBytes):
            stream.write(effect.data)
        else:
            other = effect
    return other


def _step(machine: Initiator | Responder, event: Event) -> list[Effect]:
    """Pass ``event`` to the handshake's state machine, and return the effects.

    A `HandshakeTick` is dated no earlier than the deadline, because some loops fire timers up to 1 ms early.
    """
    at = max(now(), machine.next_deadline or 0.0) if isinstance(event, HandshakeTick) else now()
    return machine.step(event, at)


async def until_admitted(stream: Stream, machine: Responder, wait: float) -> Event:
    """Wait for ``wait`` seconds, and return the event to pass to ``machine`` next.

    The event is `Admitted`, unless the handshake's deadline, the end of the stream or an unexpected byte comes first.
    """
    admitted_at, deadline = now() + wait, machine.next_deadline or 0.0
    try:
        async with asyncio.timeout_at(min(admitted_at, deadline)):
            data = await stream.read(1)
    except TimeoutError:
        # Compare the two times with each other, not with the clock.
        return Admitted() if admitted_at <= deadline else HandshakeTick()
    except OSError:
        return PeerClosed()
    return BytesReceived(data) if data else PeerClosed()


async def close_stream(stream: Stream) -> None:
    """Close a stream, with up to a second to send its last bytes, such as a refusal or a goodbye."""
    try:
        async with asyncio.timeout(1.0):
            await stream.aclose()
    except TimeoutError:
        stream.abort()
