"""Events of a node, for ``node.on``: undeliverable messages, stopped actors, links, conflicts and losses in a store."""

from dataclasses import dataclass
from typing import Any, TypeVar

from clusterkit.core.identity import NodeId
from clusterkit.errors import Executed


@dataclass(frozen=True, slots=True)
class DeadLetter:
    """A message that could not be delivered: its target, and the reason.

    ``executed`` is "maybe" if the message was written to a connection, and the session ended before it was acknowledged.
    The node that dropped the message reports it. If there is no such actor or handler, or the arguments do not fit, the
    sender's node reports it too, once for each kind; `Refused` has the number.
    """

    node: NodeId
    target: str
    reason: str
    executed: Executed


@dataclass(frozen=True, slots=True)
class Refused:
    """Another node refused ``count`` casts and infos of this node, for a ``reason``.

    After "mailbox_full" the next cast to that server raises `MailboxFull`: its sender can slow down. The other reasons
    are "no_server", "server_down", "no_method" and "bad_arguments"; they may be over by the next cast, and raise nothing.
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
    """A connection to a peer ended, or its session.

    ``lost`` messages were written, and may or may not have arrived; 0 if the session continues.
    """

    peer: NodeId
    why: str
    lost: int


@dataclass(frozen=True, slots=True)
class ActorStopped:
    """An actor of this node has ended, and its supervisor, if any, has acted.

    >>> stopped = ActorStopped("greeter", 7, "Greeter", "ValueError: boom", ValueError("boom"), fault="ValueError: boom")
    >>> stopped.name, stopped.restarted, stopped.crashed
    ('greeter', False, True)
    """

    name: str | None
    serial: int
    """Its number on this node."""

    kind: str
    """The name of its class."""

    reason: str
    """Why it ended, as in `Down`."""

    error: BaseException | None = None
    """The exception that ended it; None when it was stopped."""

    restarted: bool = False
    """Whether its supervisor restarts it. If that supervisor gives up, its own supervisor may still restart all."""

    fault: str = ""
    """The error: its own exception, the crash of a linked actor, or, for a supervisor, that it gave up. Empty if the
    actor was stopped, and if its ``init`` failed, because the starter gets that exception."""

    @property
    def crashed(self) -> bool:
        """Whether the actor ended because of an error."""
        return bool(self.fault)


@dataclass(frozen=True, slots=True)
class StoreConflict:
    """A key of a ring's store has several values, because two sides of a partition have written it.

    The latest one is served; the others are ``(await store.item(key)).siblings`` until the next write. The member that found
    them reports it, unless the store was opened there with ``merge``.
    """

    store: str
    key: str
    values: tuple[Any, ...]
    """All of them, the latest first; empty if this program cannot read them, because it has not imported their classes."""


@dataclass(frozen=True, slots=True)
class StoreDataLoss:
    """Partitions of the ring's store continue without a quorum, so acknowledged writes may be lost.

    That happens when the missing replicas were in the memory of processes that have ended, or an operator has given them up.
    The member that takes the partitions over reports it.
    """

    partitions: int
    members: tuple[str, ...]
    """The members whose replicas are missing."""


NodeEvent = DeadLetter | Refused | LinkUp | LinkDown | ActorStopped | StoreConflict | StoreDataLoss
E = TypeVar("E", DeadLetter, Refused, LinkUp, LinkDown, ActorStopped, StoreConflict, StoreDataLoss)
