"""The message loop of an actor that has concurrent or cancellable handlers, which need a task for each request.

One task at a time has the turn. Concurrent handlers take no turn, and may start while another handler awaits.
"""

import asyncio
from collections.abc import Coroutine
from functools import partial
from typing import TYPE_CHECKING, Any

from clusterkit.kernel.cancellation import TaskBody
from clusterkit.kernel.request import CALL, STOP, Request
from clusterkit.kernel.turns import AMBIENT

if TYPE_CHECKING:
    from clusterkit.actors.process import Process


async def handle_in_tasks(process: "Process") -> None:
    """Handle each request in its own task."""
    inbox = process.mailbox
    AMBIENT.set(None)
    while True:
        if process.continues and process._turn_task is None:
            _take_turn(process, process._go_on(), "handle_continue")
        request = _next(process)
        if request is None:
            process._stop_if_done()
            await inbox.arrival
        elif request.kind >= STOP:
            process._take_control(request)
        else:
            _run(process, request, concurrent=process.handlers.is_concurrent(request))


def _next(process: "Process") -> Request | None:
    """Take the next request that may run now. While a handler has the turn, only concurrent handlers may start."""
    inbox = process.mailbox
    if process._control is not None and (stop := process._control.stop_request) is not None and not stop.drain:
        return None
    if process._turn_task is None and len(process._running) < inbox.limit:
        return inbox.take()
    request = inbox.next()
    if request is None or request.kind >= STOP:
        return inbox.take()
    if len(process._running) >= inbox.limit:
        return None
    if process.handlers.is_concurrent(request):
        return inbox.take()
    # A turn gets its name with its first call. Until then no request can come from it, which saves an O(n) search.
    return inbox.take_reentrant() if process.current is not None and process._turn[0] is process.current else None


def _take_turn(process: "Process", work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
    task = process._turn_task = process.side.tasks.spawn(TaskBody(work, process.kernel.loop), name)
    task.add_done_callback(partial(_turn_over, process))
    return task


def _turn_over(process: "Process", task: "asyncio.Task[None]") -> None:
    process._turn_task = None
    if process.current is not None:
        process._end(process.current)
    process.control.confirm()
    process.side.note_failure(task)


def _run(process: "Process", request: Request, *, concurrent: bool) -> None:
    """Run a handler in a task. A cancellable handler is cancelled at its caller's deadline."""
    request.holder = process
    if concurrent:
        process._turns += 1
        if process.current is None:
            process.since = process.kernel.now()
        task = process.side.spawn(_handle(process, request, concurrent=True), request.handler)
    else:
        task = _take_turn(process, _handle(process, request), request.handler)
    process.side.hold(request, task, cancellable=process.handlers.is_cancellable(request))


async def _handle(process: "Process", request: Request, *, concurrent: bool = False) -> None:
    if concurrent:
        AMBIENT.set(request)
    else:
        process._begin(request)
    try:
        if request.kind != CALL:
            await process.handlers.other(request)
        elif process.kernel.telemetry.calls:
            await process.handlers.observed(request)
        else:
            await process.handlers.call(request)
    finally:
        if not concurrent:
            process._end(request)
