"""Events, spans and log records belong to the attempt or handler that caused them, with the real SDKs."""

import asyncio
import json
import logging
import os
import signal
import threading
import time
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal

import pytest
import sentry_sdk
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter

from clusterkit import GenServer, JobFailed, RetryJob, call, cast, current_job, hooks, job
from clusterkit.contrib.opentelemetry import instrument, uninstrument
from clusterkit.jobs.forked import exporting
from tests.integration.hooks.sentry_support import breadcrumbs, sentry
from tests.support.nodes import eventually

WAIT = 30
tenant = ContextVar("tenant", default="nobody")
released = threading.Event()


@pytest.fixture
def events():
    with sentry() as captured:
        yield captured


def identify(user):
    sentry_sdk.set_user({"id": user})
    sentry_sdk.set_tag(user, "yes")
    sentry_sdk.get_current_scope().set_tag(f"{user} now", "yes")
    sentry_sdk.add_breadcrumb(message=user)


def identity_of(event):
    return event.get("user"), sorted(event.get("tags", {})), breadcrumbs(event)


def only(user, *tags):
    return {"id": user}, sorted([user, f"{user} now", *tags]), [user]


def charge(user):
    if user:
        identify(user)
    if user != "bob":
        raise ValueError("declined")


@job(retries=0)
def charge_in_thread(user: str) -> None:
    charge(user)


@job(retries=0)
async def charge_on_loop(user: str) -> None:
    charge(user)


@job(retries=0, process=True)
def charge_in_process(user: str) -> None:
    charge(user)


@job(retries=0, process=True)
async def charge_on_loop_of_process(user: str) -> None:
    charge(user)


async def run(node, function, *args):
    with suppress(JobFailed):
        await (await node.jobs.enqueue(function, *args)).result(timeout=WAIT)


@pytest.mark.parametrize(
    "function",
    [charge_in_thread, charge_on_loop, charge_in_process, charge_on_loop_of_process],
    ids=lambda f: f.__name__,
)
async def test_an_attempt_has_its_own_scope_with_the_tags_of_the_start(start_node, events, function):
    sentry_sdk.set_tag("region", "eu")
    node = await start_node("a")
    node.jobs.work(function, concurrency=1)
    identify("the producer")
    for user in ("bob", "ada", ""):
        await run(node, function, user)
    await eventually(lambda: len(events) == 2, WAIT)
    sentry_sdk.capture_message("afterwards")
    assert [*map(identity_of, events)] == [
        only("ada", "region"),
        (None, ["region"], []),
        only("the producer", "region"),
    ]


@pytest.mark.parametrize("when", ["in a request", "before Sentry is set up"])
async def test_nothing_is_kept_from_the_moment_at_which_the_node_opened(start_node, when):
    node = None if when == "in a request" else await start_node("a")
    with sentry() as events:
        with sentry_sdk.isolation_scope():
            identify("the first visitor")
            node = node or await start_node("a")
            node.jobs.work(charge_in_thread)
            till = await node.start(Till())
        await run(node, charge_in_thread, "bob")
        await run(node, charge_in_thread, "")
        await till.proxy.serve("bob")
        await till.proxy.crash("")
        await eventually(lambda: len(events) == 2, WAIT)
    assert [*map(identity_of, events)] == [(None, [], [])] * 2


class PlainTill(GenServer):
    @call
    async def serve(self, user: str) -> str:
        identify(user)
        former = tenant.get()
        tenant.set(user)
        return former

    @cast
    async def crash(self, user: str) -> None:
        charge(user)


class Till(PlainTill):
    @call(concurrent=True)
    async def report_later(self, user: str, delay: float) -> None:
        identify(user)
        await asyncio.sleep(delay)
        sentry_sdk.capture_message(user)

    @call(thread=True)
    def report_in_thread(self, user: str) -> None:
        identify(user)
        sentry_sdk.capture_message(user)

    @call
    async def report_in_task(self, user: str) -> None:
        async def report():
            identify(user)
            sentry_sdk.capture_message(user)

        await self.create_task(report())

    @call
    async def fail_soon(self) -> None:
        self.set_alarm("charge", delay=timedelta(0))

    async def handle_info(self, info):
        charge("the alarm")


@pytest.mark.parametrize("has_hooks", [False, True])
async def test_a_handler_has_its_own_scope_and_so_does_its_crash(start_node, events, has_hooks):
    if has_hooks:
        hooks.around(lambda _: None)
    node = await start_node("a")
    till = (await node.start(Till())).proxy
    await till.serve("bob")
    plain = (await node.start(PlainTill())).proxy
    await plain.serve("bob")
    assert await plain.serve("eve") == ("nobody" if has_hooks else "bob")  # only hooks end the other context variables
    await plain.crash("ada")
    await asyncio.gather(till.report_later("cy", 0.05), till.report_later("di", 0))
    await till.report_in_thread("flo")
    await till.report_in_task("gus")
    await till.report_in_task("hal")
    await eventually(lambda: len(events) == 6, WAIT)
    await node.actors(Till, alarm_attempts=1)["till"].fail_soon()
    await eventually(lambda: len(events) == 7, WAIT)
    found = sorted(map(identity_of, events), key=lambda identity: identity[2])
    assert found == [*map(only, ("ada", "cy", "di", "flo", "gus", "hal", "the alarm"))]


# -- spans and the record of a failure


@job(retries=0)
def raises() -> None:
    raise ValueError("declined")


@job(retries=0)
async def exits() -> None:
    raise SystemExit(3)


@job(retries=0, process=True)
def exits_in_process() -> None:
    raise SystemExit(3)


@job(retries=0)
def asks_too_often() -> None:
    raise RetryJob(0.01, use_attempt=True)


@job(retries=0)
def returns_an_object():
    return object()


@job(retries=0, timeout=0.5)
def outlives_its_timeout() -> None:
    released.wait(WAIT)


@job(retries=0, timeout=0.5)
async def ignores_its_timeout() -> None:
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(WAIT)


@job(retries=0, process=True)
def raises_in_process() -> None:
    raise ValueError("declined")


@job(retries=0, process=True, timeout=1.5)
def hangs_in_process() -> None:
    time.sleep(WAIT)


@job(retries=1, backoff=0.01, process=True)
def is_killed() -> None:
    os.kill(os.getpid(), signal.SIGKILL)


class SpanFile(SpanProcessor):
    """Appends each span to a file, which child processes share."""

    def __init__(self, path):
        self.path = path

    def on_end(self, span):
        fields = span.name, span.context.trace_id, span.status.status_code.name, span.attributes.get("error.type")
        with self.path.open("a") as file:
            print(json.dumps(fields), file=file)

    def attempts(self):
        spans = map(json.loads, self.path.read_text().splitlines())
        return [tuple(span[1:]) for span in spans if span[0].startswith("process ")]


@pytest.fixture
def spans(tmp_path):
    provider, spans = TracerProvider(shutdown_on_exit=False), SpanFile(tmp_path / "spans")
    provider.add_span_processor(spans)
    spans.tracer = provider.get_tracer("shop")
    instrument(tracer_provider=provider)
    released.clear()
    yield spans
    released.set()
    uninstrument()


class Recorder(logging.Handler):
    """Keeps each record with what the context says when it is emitted."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def emit(self, record):
        trace_id = trace.get_current_span().get_span_context().trace_id
        self.seen.append((record, self.format(record), tenant.get(), trace_id, current_job().id))


@contextmanager
def recording(name):
    logging.getLogger(name).addHandler(recorder := Recorder())
    try:
        yield recorder
    finally:
        logging.getLogger(name).removeHandler(recorder)


@pytest.mark.parametrize(
    ("function", "error"),
    [
        (raises, "ValueError"),
        (exits, "SystemExit"),
        (exits_in_process, "SystemExit"),
        (asks_too_often, "RetryJob"),
        (returns_an_object, "UnsupportedPayload"),
        (outlives_its_timeout, "TimeoutError"),
        (ignores_its_timeout, "TimeoutError"),
        (raises_in_process, "ValueError"),
        pytest.param(hangs_in_process, "TimeoutError", marks=pytest.mark.slow),
        (is_killed, "ProcessDied"),
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
async def test_a_failed_attempt_has_a_failed_span_and_is_logged_in_its_context(
    start_node, events, spans, function, error
):
    @hooks.around
    @contextmanager
    def use_tenant(_):
        token = tenant.set("ada")
        identify("ada")
        try:
            yield
        finally:
            tenant.reset(token)

    with recording("clusterkit.jobs") as recorder:
        node = await start_node("a")
        node.jobs.work(function)
        with spans.tracer.start_as_current_span("request") as request:
            handle = await node.jobs.enqueue(function)
        with pytest.raises(JobFailed):
            await handle.result(timeout=WAIT)
        await eventually(lambda: events, WAIT)
        attempts = 2 if function is is_killed else 1
        await eventually(lambda: [span[1] for span in spans.attempts()].count("ERROR") == attempts, WAIT)
        released.set()
        await node.aclose()
    failed = [(trace_id, kind) for trace_id, status, kind in spans.attempts() if status == "ERROR"]
    assert failed[0][0] == request.get_span_context().trace_id
    assert [kind for _, kind in failed] == [error] * attempts
    assert len(spans.attempts()) == attempts + (function is asks_too_often)  # the worker adds one for that
    logged = [seen[2:] for seen in recorder.seen if seen[0].exc_info]
    assert logged == [("ada", trace_id, handle.id) for trace_id, _ in failed]
    assert [*map(identity_of, events)] == [only("ada")]


@pytest.mark.parametrize("function", [raises, exits, returns_an_object, outlives_its_timeout], ids=lambda f: f.__name__)
async def test_a_failure_is_logged_once_before_the_hooks_are_left(start_node, function):
    @hooks.around
    @contextmanager
    def count_records(_):
        try:
            yield
        finally:
            counts.append(len(recorder.seen))

    counts = []
    released.clear()
    with recording("clusterkit.jobs") as recorder:
        recorder.setLevel(logging.ERROR)
        node = await start_node("a")
        node.jobs.work(function)
        await run(node, function)
        released.set()
        await node.aclose()
    assert (counts, len(recorder.seen)) == ([1], 1)


@pytest.mark.parametrize("stage", ["before", "after"])
async def test_the_failure_of_an_outer_hook_has_a_failed_span_too(start_node, spans, stage):
    @contextmanager
    def fails(_):
        if stage == "after":
            yield
        raise LookupError("no such tenant")

    uninstrument()
    hooks.around(fails)
    instrument(tracer_provider=(provider := TracerProvider(shutdown_on_exit=False)))
    provider.add_span_processor(spans)
    node = await start_node("a")
    node.jobs.work(charge_in_thread)
    await run(node, charge_in_thread, "bob")
    await node.aclose()
    assert [kind for _, status, kind in spans.attempts() if status == "ERROR"] == ["LookupError"]


# -- the log records of a process


@dataclass
class Price:
    amount: Decimal


class Connection:
    """Something that cannot be pickled."""

    def __init__(self):
        self.lock, self.name = threading.Lock(), "primary"

    def __repr__(self):
        return "<connection>"


async def test_the_records_of_a_process_arrive_as_those_of_a_thread_do(start_node, spans):
    connection = ContextVar("connection")  # it is in no module, and neither is its value in the worker

    class Formatter(logging.Formatter):
        def format(self, record):
            return f"{record.getMessage()} via {connection.get().name}"

    def log():
        tenant.set("ada")
        connection.set(Connection())
        logger = logging.getLogger("shop")
        logger.warning({"event": "charged", "price": Price(Decimal("2.50"))}, extra={"cart": {"pear": (2, None)}})
        logger.warning("%d of %s", 2, Decimal("2.50"), extra={"cart": {"via": [Connection()], "pear": 2}})
        logger.warning("%r is open", Connection(), extra={"cart": None})

    functions = job(name="thread")(lambda: log()), job(name="process", process=True)(lambda: log())  # noqa: PLW0108
    with recording("shop") as recorder:
        recorder.setFormatter(formatter := Formatter())
        node = await start_node("a")
        node.jobs.work(*functions)
        with spans.tracer.start_as_current_span("request") as request:
            for function in functions:
                await (await node.jobs.enqueue(function)).result(timeout=WAIT)
    records = [seen[0] for seen in recorder.seen]
    assert [seen[1:4] for seen in recorder.seen[3:]] == [seen[1:4] for seen in recorder.seen[:3]]
    assert recorder.seen[5][1:4] == ("<connection> is open via primary", "ada", request.get_span_context().trace_id)
    assert [(record.msg, record.args) for record in records[3:5]] == [
        (record.msg, record.args) for record in records[:2]
    ]
    assert [record.cart for record in records[3:]] == [{"pear": (2, None)}, {"via": ["<connection>"], "pear": 2}, None]
    assert records[5].getMessage() == "<connection> is open"
    assert recorder.formatter is formatter


class SlowExporter(SpanExporter):
    """Takes some time for each batch of a child process."""

    def __init__(self, path, seconds):
        self.file, self.seconds, self.worker = SpanFile(path), seconds, os.getpid()

    def export(self, spans):
        time.sleep(0 if os.getpid() == self.worker else self.seconds)
        for span in spans:
            self.file.on_end(span)


@job(process=True, retries=0, timeout=5)
def end_by(how: str) -> None:
    if how == "raising":
        raise ValueError(how)
    if how == "dying":
        os.kill(os.getpid(), signal.SIGKILL)


@contextmanager
def batched(exporter):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(BatchSpanProcessor(exporter, schedule_delay_millis=600_000))
    instrument(tracer_provider=provider)
    try:
        yield
    finally:
        uninstrument()
        provider.shutdown()


@pytest.mark.slow
async def test_a_killed_child_has_exported_the_spans_of_its_earlier_attempts(start_node, tmp_path, monkeypatch):
    monkeypatch.setattr(exporting, "_TIMEOUT", WAIT)
    with batched(exporter := SlowExporter(tmp_path / "spans", 0.3)):
        node = await start_node("a")
        node.jobs.work(end_by, concurrency=1)
        for how in ("returning", "dying", "returning", "raising", "dying"):
            await run(node, end_by, how)
    errors = sorted(str(error).rpartition(".")[2] for _, _, error in exporter.file.attempts())
    assert errors == ["None", "None", "ProcessDied", "ProcessDied", "ValueError"]


@pytest.mark.slow
async def test_an_exporter_that_hangs_fails_no_job(start_node, tmp_path, monkeypatch):
    monkeypatch.setattr(exporting, "_TIMEOUT", 5.5)  # longer than the timeout of the job
    with batched(SlowExporter(tmp_path / "spans", 600)):
        node = await start_node("a")
        node.jobs.work(end_by, concurrency=1)
        async with asyncio.timeout(WAIT):  # a wait after each attempt would take longer
            for _ in range(20):
                await run(node, end_by, "raising")
                assert await (await node.jobs.enqueue(end_by, "returning")).result() is None
