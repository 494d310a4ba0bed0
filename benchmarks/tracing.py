"""Processor time per call and per cast, with hooks and with OpenTelemetry. See docs/operations/tracing.md.

    python -m benchmarks.tracing

Two nodes in one process, over TCP on the loopback, so a figure is the sum of both ends. The SDK's batch processor hands
the spans to an exporter that drops them. Each figure is the best of several rounds. Needs opentelemetry-sdk.
"""

import asyncio
import math
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from functools import partial
from importlib.metadata import version

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider, sampling
from opentelemetry.sdk.trace.export import BatchSpanProcessor, SpanExporter, SpanExportResult

from benchmarks import instructions, report
from clusterkit import hooks
from clusterkit.contrib.opentelemetry import instrument, uninstrument

MESSAGES = 3_200
tenant = ContextVar("tenant", default="shop-17")


class Dropping(SpanExporter):
    """Exports nothing."""

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:  # noqa: ARG002
        """Drop the spans."""
        return SpanExportResult.SUCCESS


def send_tenant(work: hooks.Work) -> None:
    """Fill one header."""
    work.headers["tenant"] = tenant.get()


def set_tenant(work: hooks.Work) -> None:
    """Read it."""
    tenant.set(work.headers["tenant"])


def trace_with(sampler: sampling.Sampler) -> None:
    """Turn OpenTelemetry on."""
    provider = TracerProvider(sampler)
    provider.add_span_processor(BatchSpanProcessor(Dropping(), max_queue_size=4 * MESSAGES))
    instrument(tracer_provider=provider)


SETUPS: dict[str, Callable[[], object]] = {
    "no hooks": lambda: None,
    "two hooks that pass one header": lambda: (hooks.on_send(send_tenant), hooks.around(set_tenant)),
    "OpenTelemetry, not sampled": partial(trace_with, sampling.DEFAULT_OFF),
    "OpenTelemetry, sampled": partial(trace_with, sampling.DEFAULT_ON),
}


async def measure(rounds: int) -> dict[str, list[float]]:
    """Return the microseconds of a call and of a cast for each setup."""
    best = {name: [math.inf, math.inf] for name in SETUPS}
    async with instructions.cluster() as echo:
        loads = partial(instructions.calls, echo, MESSAGES, 1), partial(instructions.casts, echo, MESSAGES)
        for name, set_up in [*SETUPS.items()] * rounds:
            set_up()
            for column, load in enumerate(loads):
                began = time.process_time()
                await load()
                best[name][column] = min(best[name][column], (time.process_time() - began) / MESSAGES * 1e6)
            uninstrument()
            hooks.remove(send_tenant)
            hooks.remove(set_tenant)
    return best


def main() -> None:
    """Measure, and print the table."""
    best = asyncio.run(measure(report.parser(__doc__, rounds=5).parse_args().rounds))
    print(f"{report.machine()}; opentelemetry-sdk {version('opentelemetry-sdk')}\n")
    rows = [[name, *(report.figure(micros, "µs") for micros in figures)] for name, figures in best.items()]
    print(report.markdown(["processor time, both nodes", "call", "cast"], rows))


if __name__ == "__main__":
    main()
