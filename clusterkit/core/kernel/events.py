"""The events of ``node.on``: undeliverable messages, stopped actors, links, and store conflicts and data loss."""

from dataclasses import dataclass
from typing import Any, TypeVar

from clusterkit.base.identity import NodeId
from clusterkit.errors import Executed

DEAD_LETTER_CODES = (  # explained in docs/reference/metrics.md
    "no_server",
    "no_method",
    "bad_arguments",
    "server_down",
    "mailbox_full",
    "session_ended",
    "too_large",
    "no_caller",
    "unreadable",
    "alarm_failed",
    "task_cancelled",
    "timer_cancelled",
    "monitor_cancelled",
)
STILL_TRIED = " (it will be tried again)"
"""Ends the reason of a `DeadLetter` about a failing alarm that has not been abandoned."""


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message could not be delivered to ``target``, for ``reason``.

    ``executed`` is "maybe" if the message was written to a connection but the session ended before it was acknowledged.
    The node that dropped the message reports the event. If the actor or handler does not exist, or the arguments do
    not match, the sender's node also reports it, once for each kind of failure; `Refused` gives the count.
    """

    node: NodeId
    target: str
    reason: str
    executed: Executed


@dataclass(frozen=True, slots=True)
class Refused:
    """Another node refused ``count`` casts or info messages sent by this node.

    If ``reason`` is "mailbox_full", the next cast to that actor raises `MailboxFull`, so that the sender can slow down.
    The other reasons are "no_server", "server_down", "no_method" and "bad_arguments". They may no longer apply to the
    next cast, so they raise nothing.
    """

    node: NodeId
    server: str | int
    reason: str
    count: int


@dataclass(frozen=True, slots=True)
class LinkUp:
    """A connection to a peer opened."""

    peer: NodeId


@dataclass(frozen=True, slots=True)
class LinkDown:
    """A connection to a peer closed, or the session with it ended.

    ``lost`` is the number of messages that were written but may not have arrived. It is 0 if the session continues.
    """

    peer: NodeId
    why: str
    lost: int


@dataclass(frozen=True, slots=True)
class ActorStopped:
    """An actor of this node has exited, and its supervisor, if any, has reacted.

    >>> stopped = ActorStopped("greeter", 7, "Greeter", "ValueError: boom", ValueError("boom"), fault="ValueError: boom")
    >>> stopped.name, stopped.restarted, stopped.crashed
    ('greeter', False, True)
    """

    name: str | None
    serial: int
    """Its serial number on this node."""

    kind: str
    """The name of its class."""

    reason: str
    """Why it exited, as in `Down`."""

    error: BaseException | None = None
    """The exception that made it exit, or None if it was stopped."""

    restarted: bool = False
    """Whether its supervisor restarts it. If the supervisor gives up, a higher supervisor may still restart both."""

    fault: str = ""
    """A description of the failure: its own exception, the crash of a linked actor, or a supervisor giving up.

    Empty if the actor was stopped, and also if its ``init`` failed, because then the starter gets the exception.
    """

    @property
    def crashed(self) -> bool:
        """Whether the actor exited because of an error."""
        return bool(self.fault)


@dataclass(frozen=True, slots=True)
class StoreConflict:
    """A key in the ring's store has several values, because both sides of a network split wrote it.

    The latest value is served. The others are in ``(await store.item(key)).siblings`` until the next write. The member
    that found the conflict reports it, unless that member opened the store with ``merge``.
    """

    store: str
    key: str
    values: tuple[Any, ...]
    """All the values, the latest first. Empty if this program cannot decode them because it lacks their classes."""


@dataclass(frozen=True, slots=True)
class StoreDataLoss:
    """Partitions of the ring's store continue without a quorum, so acknowledged writes may be lost.

    This happens when the missing replicas existed only in the memory of processes that have exited, or when an operator
    has declared them lost. The member that takes over the partitions reports the event. It is also reported when a state
    directory turns out to have been used after it was rolled back or cloned.
    """

    partitions: int
    members: tuple[str, ...]
    """The members whose replicas are missing."""


NodeEvent = DeadLetter | Refused | LinkUp | LinkDown | ActorStopped | StoreConflict | StoreDataLoss
E = TypeVar("E", DeadLetter, Refused, LinkUp, LinkDown, ActorStopped, StoreConflict, StoreDataLoss)
