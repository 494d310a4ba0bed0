"""Spans, with the real OpenTelemetry SDK."""

import asyncio
import json
from collections import Counter

import httpx
import pytest
from fastapi import FastAPI
from opentelemetry import baggage, context, propagate
from opentelemetry.instrumentation.fastapi import FastAPIInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.trace import SpanKind, StatusCode
from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator

from clusterkit import Config, GenServer, call, cast, current_job, job
from clusterkit.contrib.opentelemetry import instrument, uninstrument
from clusterkit.testing.processes import Processes
from tests.integration.hooks.traced_shop import Orders, provider_for
from tests.support.nodes import eventually

pytestmark = pytest.mark.quick


@pytest.fixture
def provider():
    provider = TracerProvider(shutdown_on_exit=False)
    exporter = InMemorySpanExporter()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    provider.spans = lambda kind=None: [span for span in exporter.get_finished_spans() if kind in (None, span.kind)]
    instrument(tracer_provider=provider)
    instrument(tracer_provider=provider)
    return provider


class Till(GenServer):
    @call
    async def charge(self) -> None:
        raise ValueError("declined")

    @cast
    async def ring(self) -> None: ...

    @call
    async def baggage(self) -> dict:
        return dict(baggage.get_all())


@job(retries=1, backoff=0.01)
async def flaky() -> None:
    if current_job().attempt == 1:
        raise OSError("try again")


@job
def parent() -> None:
    run = current_job()
    run.step("count", len, "abc")
    run.call("child", child)


@job
async def child() -> None: ...


@pytest.mark.slow
async def test_each_request_is_one_trace_through_three_processes(start_node, tmp_path):
    web = await start_node("web", config=Config())
    provider, app = provider_for("web", tmp_path), FastAPI()
    instrument(tracer_provider=provider)

    @app.post("/orders/{order}")
    async def place(order: str) -> None:
        await web.actors(Orders, hold=False).with_(timeout=30)["all"].place(order)

    FastAPIInstrumentor.instrument_app(app, tracer_provider=provider, exclude_spans=["receive", "send"])
    orders = [f"{number:032x}" for number in range(1, 21)]  # each is also the id of its trace

    def spans():
        lines = "".join(path.read_text() for path in tmp_path.glob("*.jsonl")).splitlines()
        return [json.loads(line) for line in lines]

    async with (
        Processes(fork=False) as processes,
        httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop") as client,
    ):
        for name in ("orders", "worker"):
            argument = {"name": name, "folder": str(tmp_path), "seeds": [web.id.address]}
            await (await processes.start(name, "tests.integration.hooks.traced_shop:member", argument)).reported(
                "ready"
            )

        async def request(order):
            headers = {"traceparent": f"00-{order}-{1:016x}-01", "baggage": f"order={order}"}
            (await client.post(f"/orders/{order}", headers=headers)).raise_for_status()
            for name in ("ship", "invoice"):
                assert await web.jobs.handle(f"{name}-{order}").result(timeout=30) == [order, order]

        await asyncio.gather(*map(request, orders))
        await eventually(lambda: len(spans()) >= 9 * len(orders))

    by_id = {span["context"]["span_id"]: span for span in spans()}

    def path(span):
        above = by_id.get(span["parent_id"])
        return (*(path(above) if above else ()), f"{span['resource']['attributes']['service.name']}: {span['name']}")

    to_actor = ("web: POST /orders/{order}", "web: Orders/place", "orders: Orders/place")
    branches = [
        (*to_actor, "orders: send ship", "worker: process ship", "worker: step label"),
        (*to_actor, "orders: send invoice", "worker: process invoice", "worker: render"),
    ]
    expected = {branch[:length] for branch in branches for length in range(1, 7)}
    found = Counter((span["context"]["trace_id"], path(span)) for span in by_id.values())
    assert found == Counter((f"0x{order}", branch) for order in orders for branch in expected)


async def test_calls_are_rpc_and_casts_are_messaging(start_node, provider):
    a = await start_node("a")
    await a.start(Till(), name="till")
    till = (await start_node("b", seeds=(a,))).ref(Till, "till", on="a").proxy
    await till.ring()
    with pytest.raises(ValueError, match="declined"):
        await till.charge()
    producer, consumer, server, client = provider.spans()
    assert [span.kind.name for span in provider.spans()] == ["PRODUCER", "CONSUMER", "SERVER", "CLIENT"]
    assert (consumer.parent.span_id, server.parent.span_id) == (producer.context.span_id, client.context.span_id)
    assert (producer.name, consumer.name, client.name) == ("send Till/ring", "process Till/ring", "Till/charge")
    assert consumer.attributes["messaging.operation.type"] == "process"
    for span in (server, client):
        assert span.attributes == {
            "rpc.system.name": "clusterkit",
            "rpc.method": "Till/charge",
            "clusterkit.actor.id": "till",
            "error.type": "ValueError",
        }
        assert (span.status.status_code, span.events[0].name) == (StatusCode.ERROR, "exception")
    uninstrument()
    await till.baggage()
    assert len(provider.spans()) == 4


async def test_a_retry_starts_a_trace_that_links_to_the_first(start_node, provider):
    node = await start_node("a")
    node.jobs.work(flaky)
    handle = await node.jobs.enqueue(flaky)
    await handle.result(timeout=30)
    sent, first, second = provider.spans()
    assert (first.parent.span_id, first.status.status_code) == (sent.context.span_id, StatusCode.ERROR)
    assert (second.parent, [link.context.span_id for link in second.links]) == (None, [sent.context.span_id])
    assert second.context.trace_id != sent.context.trace_id
    assert (second.attributes["messaging.message.id"], second.attributes["clusterkit.job.attempt"]) == (handle.id, 2)


async def test_steps_and_children_stay_in_the_trace_and_waiting_is_no_error(start_node, provider):
    node = await start_node("a")
    node.jobs.work(parent, child)
    await (await node.jobs.enqueue(parent)).result(timeout=30)
    assert len({span.context.trace_id for span in provider.spans()}) == 1
    assert all(span.status.is_ok for span in provider.spans())
    assert [span.name for span in provider.spans(SpanKind.INTERNAL)] == ["step count"]
    assert "process child" in [span.name for span in provider.spans(SpanKind.CONSUMER)]


async def test_too_much_baggage_is_left_out_and_the_trace_continues(start_node, provider):
    till = (await (await start_node("a")).start(Till())).proxy
    for size, expected in [(10, {"note": "x" * 10}), (3_000, {})]:
        token = context.attach(baggage.set_baggage("note", "x" * size))
        assert await till.baggage() == expected
        context.detach(token)
    assert all(span.parent for span in provider.spans(SpanKind.SERVER))


class HeaderForEachItem(TraceContextTextMapPropagator):
    """Sends baggage as Jaeger's propagator does."""

    def inject(self, carrier, *args, **kwargs):
        carrier.update({f"item-{number}": "x" for number in range(20)})
        super().inject(carrier, *args, **kwargs)


async def test_too_many_headers_of_baggage_are_left_out_and_the_trace_continues(start_node, provider, monkeypatch):
    monkeypatch.setattr(propagate, "get_global_textmap", HeaderForEachItem)
    till = (await (await start_node("a")).start(Till())).proxy
    await till.baggage()
    assert [bool(span.parent) for span in provider.spans(SpanKind.SERVER)] == [True]


async def test_unique_jobs_are_not_kept_apart_by_their_traces_or_baggage(start_node, provider):
    node, duplicates = await start_node("a"), []
    for session in "abc":
        token = context.attach(baggage.set_baggage("session.id", session))
        duplicates.append((await node.jobs.submit(flaky, unique=True)).is_duplicate)
        context.detach(token)
    assert duplicates == [False, True, True]
