"""An actor and jobs for processes of their own, which write their spans to a file."""

import asyncio
from pathlib import Path

from opentelemetry import baggage, trace
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SimpleSpanProcessor

from clusterkit import GenServer, Node, call, current_job, job
from clusterkit.contrib.opentelemetry import instrument
from clusterkit.testing.child import report
from tests.support.nodes import COOKIE


def provider_for(name: str, folder: str) -> TracerProvider:
    file = Path(folder, f"{name}.jsonl").open("a")  # noqa: SIM115 - until the process ends
    exporter = ConsoleSpanExporter(out=file, formatter=lambda span: span.to_json(indent=None) + "\n")
    provider = TracerProvider(resource=Resource({"service.name": name}))
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    return provider


@job
async def ship(order: str) -> list:
    await current_job().step("label", asyncio.sleep, 0.01)
    return [order, baggage.get_baggage("order")]


@job(process=True)
def invoice(order: str) -> list:
    with trace.get_tracer("shop").start_as_current_span("render"):
        return [order, baggage.get_baggage("order")]


class Orders(GenServer):
    @call(concurrent=True)
    async def place(self, order: str) -> None:
        await asyncio.sleep(0.01)  # so that requests overlap
        await self.node.jobs.enqueue(ship, order, id=f"ship-{order}")
        await self.node.jobs.enqueue(invoice, order, id=f"invoice-{order}")


async def member(argument: dict) -> None:
    name = argument["name"]
    trace.set_tracer_provider(provider_for(name, argument["folder"]))
    instrument()
    async with Node(f"{name}@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("test", argument["seeds"])
        if name == "orders":
            node.actors(Orders)
        else:
            node.jobs.work(ship, invoice)
        report(ready=True)
        await node.run_until_signal()
