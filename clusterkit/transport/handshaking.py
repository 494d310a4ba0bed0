"""Runs the state machines of `clusterkit.wire.handshake` over a stream."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable

from clusterkit.runtime import now
from clusterkit.transport.base import Stream
from clusterkit.wire.admission import refusal
from clusterkit.wire.handshake import (
    Admit,
    Admitted,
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
    Received,
    Rejected,
    Responder,
    Write,
)
from clusterkit.wire.proof import Party


async def initiate(stream: Stream, machine: Initiator, me: Party, challenged: Callable[[], None]) -> Proven:
    """Authenticate to the node at the other end. If it refuses, raise the error that gives its reason.

    ``challenged`` is called when the other end has answered our HELLO.
    """
    effects = machine.start()
    while True:
        for effect in effects:
            match effect:
                case Write(data=data):
                    stream.write(data)
                case Challenged():
                    challenged()
                case Proven():
                    return effect
                case Rejected(status=status, responder=responder):
                    raise refusal(status, responder, me)
                case Failed(error=error):
                    raise error
        effects = _step(machine, await _next_event(stream, machine))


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
    effects: list[Effect] = []
    while True:
        answer: Event | None = None
        for effect in effects:
            match effect:
                case Write(data=data):
                    stream.write(data)
                case Admit():
                    answer = await admit(stream, machine)
                case Judge(caller=caller):
                    answer = await judge(caller)
                case Proven():
                    return effect
                case Failed(error=error):
                    raise error
        effects = _step(machine, answer or await _next_event(stream, machine))


def _step(machine: Initiator | Responder, event: Event) -> list[Effect]:
    """Step a machine. A `HandshakeTick` counts as at the deadline, because some loops fire timers up to 1 ms early."""
    at = max(now(), machine.next_deadline or 0.0) if isinstance(event, HandshakeTick) else now()
    return machine.step(event, at)


async def until_admitted(stream: Stream, machine: Responder, wait: float) -> Event:
    """Wait for ``wait`` seconds, or until the deadline, the end of the stream, or an unexpected byte."""
    admitted_at, deadline = now() + wait, machine.next_deadline or 0.0
    try:
        async with asyncio.timeout_at(min(admitted_at, deadline)):
            data = await stream.read(1)
    except TimeoutError:
        # Compare the two times with each other, not with the clock.
        return Admitted() if admitted_at <= deadline else HandshakeTick()
    except OSError:
        return PeerClosed()
    return Received(data) if data else PeerClosed()


async def _next_event(stream: Stream, machine: Initiator | Responder) -> Event:
    try:
        async with asyncio.timeout_at(machine.next_deadline):
            data = await stream.read(machine.wants)
    except TimeoutError:
        return HandshakeTick()
    except OSError as error:
        if isinstance(error, ssl.SSLError) and isinstance(machine, Initiator):
            raise  # it carries the other end's reason, such as a rejected certificate
        return PeerClosed()
    return Received(data) if data else PeerClosed()
