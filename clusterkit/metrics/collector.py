"""`NodeCollector`: the metrics of nodes for a registry of prometheus-client.

A registry may be read from any thread, but a node only on its event loop. So the collector submits the read to that
loop. If the loop is blocked, the only result is ``clusterkit_node_up`` with the value 0.
"""

import asyncio
from collections.abc import Callable, Mapping
from concurrent.futures import CancelledError
from itertools import accumulate
from typing import Any

from clusterkit.actors.subclasses import host_of
from clusterkit.admin.metrics import Sample
from clusterkit.admin.metrics_table import CACHE_METRICS, METRICS, TASK_METRICS, Metric
from clusterkit.admin.server import metrics_of
from clusterkit.errors import UsageError
from clusterkit.node import Node
from clusterkit.system.loops import run_on

try:
    from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        "clusterkit.metrics needs prometheus_client: pip install prometheus-client", name=error.name
    ) from error

Reading = Mapping[str, list[Sample]]
"""The type that `clusterkit.admin.metrics.Metrics.read` returns."""

SILENT: Reading = {"clusterkit_node_up": [[0]]}
"""The reading of a node that does not answer."""

READ_TIMEOUT = 2.0
"""The seconds that a node has to answer."""

_FAMILIES = {"gauge": GaugeMetricFamily, "counter": CounterMetricFamily, "histogram": HistogramMetricFamily}


class NodeCollector:
    """Collects the metrics of nodes: ``REGISTRY.register(NodeCollector(node))``.

    Each node may be given as a function that returns it, or None while there is none. Nodes that are not open have no
    metrics.
    """

    def __init__(self, *nodes: Node | Callable[[], Node | None]) -> None:
        self._nodes = nodes
        for node in self._open_nodes():
            metrics_of(node).begin()

    def _open_nodes(self) -> list[Node]:
        found = [node if isinstance(node, Node) else node() for node in self._nodes]
        return [host_of(node) for node in found if node is not None and is_open(node)]

    def describe(self) -> list[Any]:
        """Return the metrics without values, because a registry asks for them before the node is open."""
        return all_families()

    def collect(self) -> list[Any]:
        """Read all nodes."""
        return to_families({node.id.name: _read(node) for node in self._open_nodes()})


def is_open(node: Node) -> bool:
    """Return whether a node has been opened, and not closed."""
    try:
        return not host_of(node).kernel.closed
    except UsageError:
        return False


def _read(node: Node) -> Reading:
    """Read a node from any thread."""
    try:
        if _is_running(node.kernel.loop):
            return metrics_of(node).read()
        return _ask(node)
    except (CancelledError, UsageError):  # the node is closing
        return {}


def _is_running(loop: asyncio.AbstractEventLoop) -> bool:
    """Return whether the loop runs in the current thread."""
    try:
        return asyncio.get_running_loop() is loop
    except RuntimeError:
        return False


def _ask(node: Node) -> Reading:
    """Read a node on its event loop, and wait for the result."""

    async def read() -> Reading:
        return metrics_of(node).read()

    if node.kernel.loop.is_closed():
        return {}
    try:
        return run_on(node.kernel.loop, read(), READ_TIMEOUT)
    except TimeoutError:
        return SILENT


def all_families() -> list[Any]:
    """Return every metric without values. A scrape with ``?name[]=`` finds only those that a collector describes."""
    return [_to_family(metric, {}) for metric in (*METRICS, *TASK_METRICS, *CACHE_METRICS)]


def to_families(readings: Mapping[str, Reading]) -> list[Any]:
    """Convert readings, keyed by node name, to metric families of prometheus-client."""
    optional = *TASK_METRICS, *CACHE_METRICS
    used = [metric for metric in optional if any(metric.name in reading for reading in readings.values())]
    return [_to_family(metric, readings) for metric in (*METRICS, *used)]


def _to_family(metric: Metric, readings: Mapping[str, Reading]) -> Any:
    family = _FAMILIES[metric.kind](metric.name, metric.help, labels=("node", *metric.labels))
    for node, reading in readings.items():
        for *labels, value in reading.get(metric.name, ()):
            if metric.kind == "histogram":
                *buckets, total = value
                bounds = (*map(str, metric.buckets), "+Inf")
                family.add_metric([node, *labels], list(zip(bounds, accumulate(buckets), strict=True)), total)
            else:
                family.add_metric([node, *labels], value)
    return family
