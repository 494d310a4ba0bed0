"""The metrics of one node as plain values. `clusterkit.metrics` exports them to Prometheus.

The cost of a reading is proportional to its output, plus one pass over the queue lengths of all actors. Figures that
the node does not count anyway are collected only after the first reading, because they add a microsecond or two to
every call.
"""

from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from math import inf
from typing import Any, Final

from clusterkit.core.gossip.members import State
from clusterkit.core.kernel.telemetry import LOOP_LAG
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.wire.proof import Role
from clusterkit.node.admin.caches import measure_caches
from clusterkit.node.admin.jobs import measure_jobs
from clusterkit.node.admin.metrics_table import BUCKETS, METRICS
from clusterkit.node.admin.views import AdminNode, is_child
from clusterkit.runtime import memory, processor_time, wall_time
from clusterkit.services.registry.services import pools_of
from clusterkit.services.store.protocol.operations import CONFLICT, OK, SILENT, STALE

Sample = list[Any]
"""The label values followed by the value. A histogram's value is the count in each bucket followed by the sum."""

_MAX_HANDLERS = 500  # handlers that get their own metrics
_OTHERS = ("other", "other")  # the labels shared by all further handlers
_MAX_IDLE_POOLS = 50  # offered resources that show zeros; a program may offer one for each tenant, and use no pool
_CERTIFICATES = 600.0  # seconds between two readings of unchanged certificates, because each takes a handshake
_OUTCOMES: Final = {OK: "ok", CONFLICT: "conflict", STALE: "stale_token", SILENT: "no_quorum"}  # of store operations
_COUNTERS: Final = {  # by their names in `Host.stats`
    "handled": "clusterkit_messages_handled_total",
    "expired": "clusterkit_calls_expired_total",
    "cancelled": "clusterkit_calls_cancelled_total",
    "repeats": "clusterkit_calls_repeated_total",
    "late_replies": "clusterkit_late_replies_total",
    "crashes": "clusterkit_actor_crashes_total",
    "restarts": "clusterkit_actor_restarts_total",
    "mailbox_full": "clusterkit_mailbox_overflows_total",
    "loop_stalls": "clusterkit_loop_stalls_total",
    "accepted": "clusterkit_connections_accepted_total",
    "refused": "clusterkit_connections_refused_total",
    "accept_pauses": "clusterkit_accept_pauses_total",
}


class _Calls:
    """The calls of one handler."""

    __slots__ = ("buckets", "errors", "seconds")

    def __init__(self) -> None:
        self.buckets = [0] * (len(BUCKETS) + 1)
        self.seconds = 0.0
        self.errors = 0


class Metrics:
    """The metrics of a node."""

    def __init__(self, node: AdminNode) -> None:
        self._node = node
        self._has_begun = False
        self._calls: dict[tuple[str, str], _Calls] = {}  # by class and handler
        self._stalled = 0.0  # seconds
        self._expiry = lru_cache(1)(lambda tls, _period: tls.expiry())

    def begin(self) -> None:
        """Start measuring calls and event loop stalls."""
        if not self._has_begun:
            self._has_begun = True
            self._node.kernel.telemetry.timer = self._called
            self._node.kernel.telemetry.attach(LOOP_LAG, self._lagged)

    def _called(self, kind: str, handler: str, seconds: float, outcome: str) -> None:
        which = kind, handler
        if (calls := self._calls.get(which)) is None:
            which = which if len(self._calls) < _MAX_HANDLERS else _OTHERS
            calls = self._calls.setdefault(which, _Calls())
        calls.buckets[bisect_left(BUCKETS, seconds)] += 1
        calls.seconds += seconds
        calls.errors += outcome == "error"

    def _lagged(self, _: str, took: Mapping[str, float], meta: Mapping[str, Any]) -> None:
        # An alert fires on this total, but a child is allowed to block its loop (rule 7 for children).
        if meta["cause"] != "stopped" and not is_child(self._node):
            self._stalled += took["seconds"]

    def read(self) -> dict[str, list[Sample]]:
        """Return the samples of every metric, by its name."""
        self.begin()
        samples: dict[str, list[Sample]] = {metric.name: [] for metric in METRICS}
        for name, *sample in self._read():
            samples.setdefault(name, []).append(sample)  # also those of `TASK_METRICS` and `CACHE_METRICS`
        return samples

    def _read(self) -> Iterator[Iterable[Any]]:
        """Yield all samples, each as the metric's name, its label values and its value."""
        yield "clusterkit_node_up", 1
        ring = self._node.ring
        if ring.id or ring.exclusion or ring.unformed:  # a node that wants no ring is never ready
            yield "clusterkit_node_ready", int(self._node.ready)
        if (left := self._certificate_time_left()) < inf:  # programs forward samples as JSON, which has no infinity
            yield "clusterkit_certificate_valid_seconds", left
        for member in ring.members:
            if member.state is not State.LEFT:
                yield "clusterkit_member_down", member.name, int(member.state is State.DOWN)
        states = Counter(member.state for member in ring.members)
        yield from (("clusterkit_members", state.value, states[state]) for state in State)

        stats = self._node.stats()
        yield from ((name, stats[counter]) for counter, name in _COUNTERS.items())
        yield "clusterkit_loop_stalled_seconds_total", self._stalled
        yield "clusterkit_process_cpu_seconds_total", processor_time()
        yield "clusterkit_process_memory_bytes", memory()

        for code, letters in self._node.kernel.dead_letters.items():
            yield "clusterkit_dead_letters_total", str(code), letters
        for error, count in self._node.kernel.telemetry.call_failures.totals.items():
            yield "clusterkit_calls_failed_total", error, count
        for which, calls in self._calls.items():
            yield "clusterkit_call_duration_seconds", *which, [*calls.buckets, calls.seconds]
            yield "clusterkit_call_errors_total", *which, calls.errors
        for kind, info in self._node.inspect_classes().items():
            yield "clusterkit_actors", kind, info.actors
            yield "clusterkit_mailbox_messages", kind, info.depth
            yield "clusterkit_mailbox_fullest_ratio", kind, info.fullest

        yield from self._read_links()
        yield from self._read_topics()
        yield from self._read_stores()
        yield from self._read_pools()
        locks = self._node.locks
        yield "clusterkit_locks_held", locks.held
        yield "clusterkit_locks_waiting", locks.waiting
        yield "clusterkit_locks_entered_total", locks.counters["entered"]
        yield "clusterkit_locks_lost_total", locks.counters["lost"]
        yield from measure_jobs(self._node)
        yield from measure_caches(self._node)

    def _certificate_time_left(self) -> float:
        network = self._node.kernel.network
        if not isinstance(network, TcpNetwork) or network.tls is None:
            return inf
        ends = self._expiry(network.tls, wall_time() // _CERTIFICATES)
        return max(0.0, min(ends) - wall_time()) if ends else 0.0

    def _read_pools(self) -> Iterator[Iterable[Any]]:
        """Yield the gauges of each resource in use, and of the first offered ones, so that an idle pool shows zeros."""
        pools, offered = pools_of(self._node.services), {offer.resource for offer in self._node.services.offers()}
        backlogs, shortages = pools.backlogs(), pools.shortages()
        for resource in sorted({*sorted(offered)[:_MAX_IDLE_POOLS], *backlogs, *shortages}):
            yield "clusterkit_pool_waiting_calls", resource, backlogs.get(resource, 0)
            yield "clusterkit_pool_lacks_actors", resource, int(resource in shortages)

    def _read_links(self) -> Iterator[Iterable[Any]]:
        for link in self._node.kernel.links:
            if link.role is Role.NODE:
                yield "clusterkit_link_up", link.peer.name, int(link.open)
                yield "clusterkit_outbox_messages", link.peer.name, len(link.session)
                yield "clusterkit_outbox_bytes", link.peer.name, link.session.size

    def _read_topics(self) -> Iterator[Iterable[Any]]:
        counters, queued = self._node.topic.counters, self._node.topic.queued()
        yield "clusterkit_topic_published_total", counters["published"]
        yield "clusterkit_topic_received_total", counters["received"]
        yield "clusterkit_topic_lost_total", "on_the_way", counters["lost"]
        yield "clusterkit_topic_lost_total", "slow_subscriber", counters["lagged"]
        for peer, waiting in self._node.topic.outboxes().items():
            yield "clusterkit_topic_outbox_messages", peer, waiting
        yield "clusterkit_topic_subscribers", len(queued)
        yield "clusterkit_topic_unread_messages", sum(queued)
        yield "clusterkit_topic_slowest_subscriber_messages", max(queued, default=0)

    def _read_stores(self) -> Iterator[Iterable[Any]]:
        holding = self._node.store.holding()
        if holding is None:
            return
        yield "clusterkit_store_keys", "held", holding.keys
        yield "clusterkit_store_keys", "led", holding.keys_led
        yield "clusterkit_store_partitions", "held", holding.partitions
        yield "clusterkit_store_partitions", "led", holding.partitions_led
        yield "clusterkit_store_under_replicated_partitions", holding.under_replicated
        yield "clusterkit_store_forced_partitions_total", holding.forced
        for operation in ("get", "put", "delete", "fence"):
            for code, outcome in _OUTCOMES.items():
                count = self._node.store.operations[operation, code]
                yield "clusterkit_store_operations_total", operation, outcome, count
