"""The names, types, labels and help strings of a node's metrics. Every metric also has ``node`` as its first label.

Names follow https://prometheus.io/docs/practices/naming: the base unit is in the name, and counters end in ``_total``.
Label values come from a fixed list or from the names of classes, handlers and members, never from a message.
"""

from typing import Final, Literal, NamedTuple

from clusterkit.jobs.model.constants import DURATIONS

BUCKETS: Final = (0.001, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)
"""The upper bounds of the histogram, in seconds."""


class Metric(NamedTuple):
    """The description of one metric."""

    name: str
    kind: Literal["gauge", "counter", "histogram"]
    help: str
    labels: tuple[str, ...] = ()
    buckets: tuple[float, ...] = BUCKETS


METRICS: Final = (
    Metric("clusterkit_node_up", "gauge", "Whether the event loop of the node answered within 2 seconds."),
    Metric("clusterkit_node_ready", "gauge", "Whether the node has joined its ring and can use its storage."),
    Metric("clusterkit_certificate_valid_seconds", "gauge", "Time until TLS certificates expire."),
    Metric("clusterkit_members", "gauge", "Members of the ring in each state, as this node sees them.", ("state",)),
    Metric("clusterkit_member_down", "gauge", "Whether this node sees that member as down.", ("member",)),
    # calls
    Metric(
        "clusterkit_call_duration_seconds",
        "histogram",
        "Time spent in call handlers, excluding the time in the mailbox.",
        ("actor", "handler"),
    ),
    Metric(
        "clusterkit_call_errors_total", "counter", "Calls whose handler raised or is missing.", ("actor", "handler")
    ),
    Metric("clusterkit_calls_failed_total", "counter", "Calls from this node that ended in an error.", ("error",)),
    Metric("clusterkit_calls_expired_total", "counter", "Calls not started because their deadline had passed."),
    Metric("clusterkit_calls_cancelled_total", "counter", "Calls cancelled by their callers."),
    Metric("clusterkit_calls_repeated_total", "counter", "Idempotent calls that were answered from their receipts."),
    Metric("clusterkit_late_replies_total", "counter", "Replies that arrived after their caller had given up."),
    # actors and their queues
    Metric("clusterkit_actors", "gauge", "Running actors of each class.", ("actor",)),
    Metric("clusterkit_actor_crashes_total", "counter", "Actors that crashed and were not restarted."),
    Metric("clusterkit_actor_restarts_total", "counter", "Restarts by supervisors."),
    Metric("clusterkit_messages_handled_total", "counter", "Messages that actors took from their mailboxes."),
    Metric("clusterkit_mailbox_messages", "gauge", "Messages waiting in the mailboxes of a class.", ("actor",)),
    Metric("clusterkit_mailbox_fullest_ratio", "gauge", "Fill level of a class's fullest mailbox, 0 to 1.", ("actor",)),
    Metric("clusterkit_mailbox_overflows_total", "counter", "Messages that a full mailbox rejected or dropped."),
    Metric("clusterkit_dead_letters_total", "counter", "Messages that were not delivered.", ("reason",)),
    # the event loop
    Metric("clusterkit_loop_stalls_total", "counter", "Times that the event loop was blocked."),
    Metric("clusterkit_loop_stalled_seconds_total", "counter", "Time that the event loop was blocked."),
    # the process
    Metric("clusterkit_process_cpu_seconds_total", "counter", "CPU time of this node's process."),
    Metric("clusterkit_process_memory_bytes", "gauge", "Resident memory of this node's process, on Linux."),
    # other nodes
    Metric("clusterkit_link_up", "gauge", "Whether a connection to another node is open.", ("peer",)),
    Metric("clusterkit_outbox_messages", "gauge", "Messages to a node that it has not acknowledged.", ("peer",)),
    Metric(
        "clusterkit_outbox_bytes", "gauge", "Size of the messages to a node that it has not acknowledged.", ("peer",)
    ),
    Metric("clusterkit_connections_accepted_total", "counter", "Incoming connections."),
    Metric("clusterkit_connections_refused_total", "counter", "Incoming connections that failed the handshake."),
    Metric("clusterkit_accept_pauses_total", "counter", "Pauses in accepting, because no file descriptor was left."),
    # topics
    Metric("clusterkit_topic_published_total", "counter", "Messages published on this node."),
    Metric("clusterkit_topic_received_total", "counter", "Topic messages received from other nodes."),
    Metric(
        "clusterkit_topic_lost_total",
        "counter",
        "Messages that this node's subscribers missed, either in transit or because a subscriber was slow.",
        ("reason",),
    ),
    Metric("clusterkit_topic_outbox_messages", "gauge", "Topic messages waiting to be sent to a node.", ("peer",)),
    Metric("clusterkit_topic_subscribers", "gauge", "Subscribers on this node."),
    Metric("clusterkit_topic_unread_messages", "gauge", "Messages waiting for this node's subscribers."),
    Metric("clusterkit_topic_slowest_subscriber_messages", "gauge", "Messages waiting for the slowest subscriber."),
    # pools
    Metric("clusterkit_pool_waiting_calls", "gauge", "Calls of this node that wait for an actor.", ("resource",)),
    Metric(
        "clusterkit_pool_lacks_actors", "gauge", "1 while this node's calls fail for lack of actors.", ("resource",)
    ),
    # locks
    Metric("clusterkit_locks_held", "gauge", "Locks that this node holds."),
    Metric("clusterkit_locks_waiting", "gauge", "Callers on this node that are waiting for a lock."),
    Metric("clusterkit_locks_entered_total", "counter", "Locks that this node acquired."),
    Metric("clusterkit_locks_lost_total", "counter", "Locks that this node lost while holding them."),
    # background jobs
    Metric("clusterkit_jobs", "gauge", "Stored jobs of the whole cluster in each state.", ("name", "state")),
    Metric("clusterkit_jobs_oldest_waiting_seconds", "gauge", "Time that the oldest due job has waited.", ("name",)),
    Metric("clusterkit_jobs_workers", "gauge", "Members that run jobs of this name.", ("name",)),
    Metric("clusterkit_jobs_paused", "gauge", "Whether jobs of this name are paused.", ("name",)),
    Metric("clusterkit_schedules_held_up", "gauge", "Whether a schedule of this job cannot start its runs.", ("name",)),
    Metric("clusterkit_jobs_expired_total", "counter", "Jobs that this node dropped as too late.", ("name",)),
    Metric("clusterkit_schedule_runs_skipped_total", "counter", "Runs of schedules that this node skipped.", ("name",)),
    Metric("clusterkit_job_attempts_total", "counter", "Attempts that ended on this node.", ("name", "outcome")),
    Metric("clusterkit_job_duration_seconds", "histogram", "Duration of attempts on this node.", ("name",), DURATIONS),
    # stores; these are absent on a node that takes no part in any store
    Metric(
        "clusterkit_store_keys",
        "gauge",
        "Store keys that this node holds a replica of, and how many of them it leads.",
        ("role",),
    ),
    Metric(
        "clusterkit_store_partitions",
        "gauge",
        "Store partitions that this node holds a replica of, and how many of them it leads.",
        ("role",),
    ),
    Metric(
        "clusterkit_store_under_replicated_partitions",
        "gauge",
        "Partitions that this node leads and that lack an up-to-date replica.",
    ),
    Metric(
        "clusterkit_store_forced_partitions_total",
        "counter",
        "Partitions that this node has continued without a quorum: acknowledged writes may be lost.",
    ),
    Metric(
        "clusterkit_store_operations_total",
        "counter",
        "Single-key reads and writes by this node's program, excluding stale reads.",
        ("operation", "outcome"),
    ),
)

TASK_METRICS: Final = (
    Metric(
        "clusterkit_task_attempts_total",
        "counter",
        "Attempts of Django tasks that ended on this node.",
        ("name", "task", "outcome"),
    ),
    Metric(
        "clusterkit_task_duration_seconds",
        "histogram",
        "Duration of the attempts of Django tasks on this node.",
        ("name", "task"),
        DURATIONS,
    ),
)
"""The metrics that are exported only once a Django task has run."""

CACHE_METRICS: Final = (
    Metric("clusterkit_cache_hits_total", "counter", "Reads on this node that its own memory answered.", ("cache",)),
    Metric("clusterkit_cache_misses_total", "counter", "Reads on this node that needed a peer or a load.", ("cache",)),
    Metric("clusterkit_cache_loads_total", "counter", "Calls of the loader on this node.", ("cache",)),
    Metric("clusterkit_cache_load_failures_total", "counter", "Loads that failed on this node.", ("cache",)),
    Metric("clusterkit_cache_bytes", "gauge", "Size of the entries and copies on this node.", ("cache",)),
)
"""The metrics that are exported only while a node has a `CacheGroup`."""
