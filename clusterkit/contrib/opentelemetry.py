"""OpenTelemetry spans for calls, casts, jobs and steps, with the extra ``opentelemetry`` (docs/operations/tracing.md).

This is a pair of `clusterkit.hooks`. Calls follow the semantic conventions for RPC, and casts and jobs those for
messaging.
"""

import asyncio
import atexit
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from contextvars import ContextVar
from typing import Any

from opentelemetry import context, propagate, trace
from opentelemetry.trace import SpanKind

from clusterkit import hooks
from clusterkit.base.contexts import contextmanager
from clusterkit.base.foreign_errors import name_of, printable, text_of
from clusterkit.base.system.forks import run_in_children
from clusterkit.base.trackers import EXPORTERS
from clusterkit.jobs.declaring.control import asks_for_retry

__all__ = ["instrument", "uninstrument"]

_MAX_COUNT, _MAX_BYTES = hooks.MAX_HEADERS // 2, hooks.MAX_HEADER_BYTES // 2  # the rest is for the program's headers


class _Tracing:
    """The process's tracer. Without a provider, it uses the global one, even if that is set later."""

    provider: trace.TracerProvider | None = None
    tracer = trace.get_tracer("clusterkit")  # for a spawned child, which gets the hooks without a call of `instrument`


class _Span:
    """A span that ends once: with its work, or when the worker gives up on an attempt whose function keeps running."""

    def __init__(self, span: trace.Span) -> None:
        self.span = span
        self.started = time.time_ns()
        self.has_failed = False
        self._open = [span]  # only one thread can take it out

    def end(self, error: BaseException | None = None) -> None:
        try:
            span = self._open.pop()
        except IndexError:
            return
        if error is not None:
            self.has_failed = True
            span.set_attribute("error.type", name_of(error))
            span.set_status(trace.StatusCode.ERROR, text_of(error))
            span.record_exception(printable(error))
        span.end()

    def __getstate__(self) -> tuple[trace.SpanContext, int, bool]:
        """Return what a job's child process sends to its worker: the span's context, start time and failure flag."""
        return self.span.get_span_context(), self.started, self.has_failed

    def __setstate__(self, state: tuple[trace.SpanContext, int, bool]) -> None:
        self.span, self._open = trace.NonRecordingSpan(state[0]), []
        self.started, self.has_failed = state[1:]


_ATTEMPT: ContextVar[_Span | None] = ContextVar("clusterkit_attempt_span", default=None)


def instrument(*, tracer_provider: trace.TracerProvider | None = None) -> None:
    """Turn on spans for the calls, casts, jobs and steps of this process. Calling it again changes only the provider.

    ``tracer_provider`` replaces the global provider.

    Every attempt that fails has a span with the status ERROR. The span of an attempt that times out ends then, even if
    its thread keeps running. If an attempt's own span cannot show the failure, as when its process is killed, the
    worker adds a span to the same trace. Only the attempts of a worker that is itself killed have no such span.

    A job's child process exports its own spans after each attempt. After a failure, its next attempt waits up to two
    seconds for the exporter. After a success it waits only if that costs little, so a process that crashes in a run of
    very short jobs can also lose the spans of the jobs that succeeded just before.
    """
    _Tracing.provider = tracer_provider
    _Tracing.tracer = trace.get_tracer("clusterkit", tracer_provider=tracer_provider)
    hooks.mark_tracing(*propagate.get_global_textmap().fields)
    hooks.on_send(_sending)
    hooks.around(_running, kinds=["call", "cast", "job", "step"], on_wait="raise")
    hooks.FAILING.add(_failing)


def uninstrument() -> None:
    """Turn the spans off again."""
    hooks.remove(_sending)
    hooks.remove(_running)
    hooks.FAILING.discard(_failing)


@contextmanager
def _sending(work: hooks.Work) -> Iterator[None]:
    with _span(work, "send", SpanKind.CLIENT if work.kind == "call" else SpanKind.PRODUCER):
        headers: dict[str, str] = {}
        propagate.inject(headers)
        fields = propagate.get_global_textmap().fields
        if work.kind == "job":
            hooks.mark_tracing(*fields)  # they may have been set after `instrument`

        # Baggage comes from outside, and too much of it must not fail a request. Some propagators give each item a
        # header, which is none of their `fields`.
        room, ranked = _MAX_BYTES, sorted(headers.items(), key=lambda header: (header[0] not in fields, len(header[1])))
        for name, value in ranked[:_MAX_COUNT]:
            if (room := room - len(f"{name}{value}".encode())) >= 0:
                work.headers[name] = value
        yield


def _running(work: hooks.Work) -> AbstractContextManager[None]:
    if work.kind == "step":
        return _span(work, "step", SpanKind.INTERNAL)
    return _span(work, "process", SpanKind.SERVER if work.kind == "call" else SpanKind.CONSUMER, *_origin(work))


def _origin(work: hooks.Work) -> tuple[context.Context, list[trace.Link]]:
    """Return the parent and the links of the span of a handler or an attempt."""
    parent = propagate.extract(work.headers, context.Context())
    if work.attempt > 1 and (sender := trace.get_current_span(parent).get_span_context()).is_valid:
        return trace.set_span_in_context(trace.INVALID_SPAN, parent), [trace.Link(sender)]
    return parent, []


@contextmanager
def _span(
    work: hooks.Work, operation: str, kind: SpanKind, parent: context.Context | None = None, links: Any = None
) -> Iterator[None]:
    name, attributes = _describe(work, operation)
    own = _Span(_Tracing.tracer.start_span(name, parent, kind, attributes, links))
    if work.kind == "job" and kind is SpanKind.CONSUMER:
        _ATTEMPT.set(own)
    token = context.attach(trace.set_span_in_context(own.span, parent))
    try:
        yield
    except (Exception, asyncio.CancelledError, SystemExit) as error:  # a job that suspends itself has not failed
        if not asks_for_retry(error):
            own.end(error)
        raise
    finally:
        context.detach(token)
        own.end()


@contextmanager
def _failing(work: hooks.Work, error: BaseException) -> Iterator[None]:
    """Make sure that a failed attempt has a span with the status ERROR.

    If the attempt's own span has ended without that status, or was lost with its process, a new span covers the same
    time in the same trace.
    """
    own = _ATTEMPT.get()
    if own is None or not (own.has_failed or own.span.is_recording()):
        (parent, links), (name, attributes) = _origin(work), _describe(work, "process")
        if own is not None and not trace.get_current_span(parent).get_span_context().is_valid:
            parent = trace.set_span_in_context(own.span, parent)
        started = None if own is None else own.started
        span = _Tracing.tracer.start_span(name, parent, SpanKind.CONSUMER, attributes, links, start_time=started)
        own = _Span(span)
    token = context.attach(trace.set_span_in_context(own.span))
    try:
        yield
    finally:
        context.detach(token)
        own.end(error)


def _describe(work: hooks.Work, operation: str) -> tuple[str, dict[str, Any]]:
    """Return the name and the attributes of a span."""
    if work.kind == "step":
        return f"step {work.name}", {"clusterkit.job.name": work.owner, "clusterkit.job.id": work.id}
    if work.kind == "job":
        target, own = work.name, {"messaging.message.id": work.id, "clusterkit.job.attempt": work.attempt}
        own["clusterkit.job.task"] = work.task
    else:
        target, own = f"{work.owner}/{work.name}", {"clusterkit.actor.id": work.id}
    attributes = {name: value for name, value in own.items() if value}
    if work.kind == "call":
        return target, attributes | {"rpc.system.name": "clusterkit", "rpc.method": target}
    return f"{operation} {target}", attributes | {
        "messaging.system": "clusterkit",
        "messaging.operation.name": operation,
        "messaging.operation.type": operation,
        "messaging.destination.name": target,
    }


def _flush() -> None:
    """Export the remaining spans. The process of a job does not run the exit functions that it has inherited."""
    getattr(_Tracing.provider or trace.get_tracer_provider(), "force_flush", bool)()


EXPORTERS.add(_flush)
run_in_children(lambda: atexit.register(_flush))
