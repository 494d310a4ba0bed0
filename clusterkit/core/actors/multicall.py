"""`Replies`: the results and errors of a message sent to actors on several nodes."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Generic, TypeVar

from clusterkit.base.checks import check_type
from clusterkit.base.identity import NodeId
from clusterkit.base.system.logs import warn_once
from clusterkit.core.actors.addressing import peer_id
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.handlers import Kind, mark_of
from clusterkit.core.actors.ref import Ref
from clusterkit.core.actors.running.host import Host
from clusterkit.core.values.payload import Shared
from clusterkit.errors import ArgumentError, MessageTooLarge, UnsupportedPayload

logger = logging.getLogger("clusterkit.actors")

R_co = TypeVar("R_co", covariant=True)


@dataclass(frozen=True, slots=True)
class Replies(Generic[R_co]):
    """The result of `Node.multicall` and `Node.abcast`. ``ok`` maps nodes to results, ``failed`` to errors."""

    ok: Mapping[NodeId, R_co] = field(default_factory=dict)
    failed: Mapping[NodeId, Exception] = field(default_factory=dict)


async def to_many(
    targets: Iterable[tuple[NodeId, Callable[[], Ref[Any]]]], send: Callable[[Ref[Any]], Awaitable[Any]]
) -> Replies[Any]:
    """Send a message to all targets concurrently and collect the results. If a target is invalid, send nothing."""
    targets = list(targets)
    ok: dict[NodeId, Any] = {}
    failed: dict[NodeId, Exception] = {}

    async def one(node: NodeId, ref: Callable[[], Ref[Any]]) -> None:
        try:
            ok[node] = await send(ref())
        except Exception as error:  # noqa: BLE001 - each failure is a result
            failed[node] = error

    async with asyncio.TaskGroup() as group:
        for node, ref in targets:
            group.create_task(one(node, ref))
    asked = [node for node, _ in targets]
    return Replies(_in_order(asked, ok), _in_order(asked, failed))


def sender(kind: Kind, method: Any, args: Any, kwargs: Any) -> Callable[[Ref[Any]], Awaitable[Any]]:
    """Return a function that sends a call or a cast to each reference of `named_on`, and packs the arguments once."""
    shared = Shared(args), kwargs and Shared(kwargs)
    return lambda ref: ref._send_shared(kind, method, *shared)  # noqa: SLF001 - not for programs


def _in_order[R](asked: list[NodeId], came: dict[NodeId, R]) -> dict[NodeId, R]:
    """Return the results in ``came``, ordered like the nodes in ``asked``."""
    return {node: came[node] for node in asked if node in came}


def log_unsendable[R](replies: Replies[R], name: str, method: Any) -> Replies[R]:
    """Report a value that could not be sent, because many programs never read ``failed``. Return the ``replies``.

    An argument of an unsupported type is a mistake in the program, and is raised if no node has got the message. A size
    depends on the data and on each peer's limit, so a message that is too large is only logged.
    """
    for error in replies.failed.values():
        if isinstance(error, UnsupportedPayload) and error.executed == "no" and not replies.ok:
            raise error
        if isinstance(error, (UnsupportedPayload, MessageTooLarge)):
            target = f"{name}.{getattr(method, '__name__', method)}"
            text = "a multicall or abcast to %s could not send a value: %s (the `failed` of its result has the errors)"
            warn_once(logger, text, target, str(error), key=target)
    return replies


def check_handler(method: Any, kind: str) -> None:
    """Raise `UsageError` if a method cannot be reached by messages of this kind."""
    mark = mark_of(method)
    if not isinstance(method, str) and (mark is None or mark.kind not in (kind, "on")):
        raise ArgumentError(f"{method!r} cannot be reached by {kind}: pass an exported method or the name of an event")


def named_on(host: Host, nodes: Iterable[NodeId | str], name: str) -> Iterator[tuple[NodeId, Callable[[], Ref[Any]]]]:
    """Yield the identity of each node, with a function that returns a `Ref` to the actor ``name`` on that node.

    The identity is taken from the ring if the node is a member.
    """
    check_type("name", name, str, "the name of an actor")
    check_type("nodes", nodes, Iterable | NodeId, "a list of nodes")
    if isinstance(nodes, (str, NodeId)):
        raise ArgumentError(f"nodes must be a list, for example [{str(nodes)!r}]")
    for node in nodes:
        member = peer_id(host.kernel, node) or host.kernel.id
        yield host.ring.get(member.name) or member, partial(host.ref, GenServer, name, on=node)
