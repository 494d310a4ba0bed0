"""Scopes and spans of the real Sentry and OpenTelemetry SDKs, which report to memory and are never set up globally."""

import pickle
import sys
from contextvars import Context, ContextVar, copy_context

import pytest
import sentry_sdk
from opentelemetry import trace
from opentelemetry.instrumentation.utils import is_instrumentation_enabled
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from sentry_sdk.scope import use_isolation_scope, use_scope
from sentry_sdk.transport import Transport

from clusterkit.base.trackers import (
    OwnScope,
    Tracked,
    active_sentry,
    adopt,
    detach,
    isolate,
    isolated,
    set_tag,
    starting_tags,
    untraced,
)


class Memory(Transport):
    def __init__(self):
        super().__init__()
        self.events = []

    def capture_envelope(self, envelope):
        self.events.append(envelope.get_event())


@pytest.fixture(autouse=True)
def own_scopes():
    with use_isolation_scope(sentry_sdk.Scope()), use_scope(sentry_sdk.Scope()):
        yield


@pytest.fixture
def report(own_scopes):
    """Set Sentry up. Return a function that sends an event, and returns its tags, user and breadcrumbs."""
    memory = Memory()
    client = sentry_sdk.Client(transport=memory, default_integrations=False, release="1", auto_session_tracking=False)
    sentry_sdk.get_isolation_scope().client = client

    def report():
        sentry_sdk.capture_message("report")
        event = memory.events.pop()
        crumbs = [crumb["message"] for crumb in event.get("breadcrumbs", {}).get("values", ())]
        return event.get("tags", {}), event.get("user"), crumbs

    yield report
    client.close()


@pytest.fixture
def spans():
    return InMemorySpanExporter()


@pytest.fixture
def tracer(spans):
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(spans))
    yield provider.get_tracer("test")
    provider.shutdown()


def scopes():
    return sentry_sdk.get_isolation_scope(), sentry_sdk.get_current_scope()


def detached():
    node = copy_context()
    node.run(detach)
    return node


def test_sentry_that_is_only_imported_is_left_alone():
    before = scopes()
    assert active_sentry() is None
    assert detached().run(scopes) == isolated(copy_context()).run(scopes) == before
    with OwnScope(), untraced():
        assert scopes() == before
    assert Tracked.here() == (None, {})


def test_a_program_without_the_sdks_does_not_import_them(monkeypatch):
    names = {"sentry_sdk", "opentelemetry.trace", "opentelemetry.instrumentation.utils"}
    for name in names:
        monkeypatch.delitem(sys.modules, name)
    context = isolated(Context())
    context.run(Tracked((1, 2, 1), {"tags": {"a": "b"}, "breadcrumbs": []}).restore)
    with untraced():
        assert Tracked.here() == (None, {})
    assert not context
    assert not names & sys.modules.keys()


def test_work_begins_with_the_tags_of_the_start_and_shares_nothing_else(report):
    sentry_sdk.set_tag("region", "north")
    sentry_sdk.add_breadcrumb(message="starting")
    node = detached()
    node.run(sentry_sdk.set_tag, "node", "later")
    first = isolated(node)
    first.run(sentry_sdk.set_tag, "job", "first")
    assert first.run(report) == ({"region": "north", "job": "first"}, None, [])
    assert isolated(node).run(report) == ({"region": "north"}, None, [])
    assert report() == ({"region": "north"}, None, ["starting"])


def test_a_node_that_opens_during_a_request_takes_nothing_from_it(report):
    sentry_sdk.set_user({"id": "7"})
    sentry_sdk.set_tag("path", "/cart")
    assert isolated(detached()).run(report) == ({}, None, [])
    assert report() == ({"path": "/cart"}, {"id": "7"}, [])


def test_work_of_a_node_that_opened_before_sentry_begins_with_empty_scopes(report):
    sentry_sdk.set_tag("path", "/cart")
    context = copy_context()
    context.run(isolate)
    assert context.run(report) == ({}, None, [])


def test_a_block_with_its_own_scope_shares_other_variables(report):
    shared = ContextVar("shared")

    def work():
        with OwnScope():
            sentry_sdk.set_tag("inner", "2")
            shared.set("changed")
            assert report()[0] == {"outer": "1", "inner": "2"}
        return report()[0], shared.get()

    sentry_sdk.set_tag("outer", "1")
    assert copy_context().run(work) == ({"outer": "1"}, "changed")


def test_a_block_that_is_closed_from_another_context_leaves_its_scopes_alone(report):
    def work():
        with OwnScope():
            yield

    generator, other = work(), isolated(copy_context())
    copy_context().run(next, generator)
    before = other.run(scopes)
    other.run(generator.close)
    assert other.run(scopes) == before


def test_the_span_and_the_scope_travel_as_plain_data(report, tracer):
    elsewhere = copy_context()
    with OwnScope(), tracer.start_as_current_span("parent") as parent:
        sentry_sdk.set_user({"id": "7"})
        sentry_sdk.get_current_scope().set_tag("job", "mail")
        sentry_sdk.add_breadcrumb(message="queued")
        tracked = pickle.loads(pickle.dumps(Tracked.here()))
        assert Tracked.here(with_sentry=False) == (tracked.span, {})
    elsewhere.run(tracked.restore)
    assert elsewhere.run(report) == ({"job": "mail"}, {"id": "7"}, ["queued"])
    child, expected = elsewhere.run(tracer.start_span, "child"), parent.get_span_context()
    assert (child.parent.trace_id, child.parent.span_id) == (expected.trace_id, expected.span_id)
    assert child.is_recording()
    assert report() == ({}, None, [])
    assert not trace.get_current_span().get_span_context().is_valid


def test_an_untraced_block_makes_no_spans(tracer, spans):
    with untraced():
        assert not is_instrumentation_enabled()
        tracer.start_span("inside").end()
    assert is_instrumentation_enabled()
    tracer.start_span("after").end()
    assert [span.name for span in spans.get_finished_spans()] == ["after"]


def test_an_untraced_block_hides_the_sentry_client_without_opentelemetry(report, monkeypatch):
    monkeypatch.delitem(sys.modules, "opentelemetry.instrumentation.utils")
    client = sentry_sdk.get_client()
    with untraced():
        assert isinstance(sentry_sdk.get_client(), sentry_sdk.client.NonRecordingClient)
    assert sentry_sdk.get_client() is client


def test_a_fresh_interpreter_starts_its_work_with_the_tags_of_the_worker_and_not_of_a_job(report):
    def worker():
        sentry_sdk.set_tag("region", "north")
        detach()
        set_tag("task", "mail")
        return report()[0], starting_tags()

    def child(tags):
        adopt(tags)
        isolate()
        return report()[0]

    with use_isolation_scope(sentry_sdk.get_isolation_scope().fork()):
        of_job, tags = copy_context().run(worker)
    assert (of_job, tags) == ({"region": "north", "task": "mail"}, {"region": "north"})
    assert copy_context().run(child, tags) == {"region": "north"}


def test_there_are_no_tags_while_sentry_is_not_set_up():
    set_tag("task", "mail")
    copy_context().run(adopt, None)
    assert (starting_tags(), sentry_sdk.get_isolation_scope()._tags) == (None, {})
