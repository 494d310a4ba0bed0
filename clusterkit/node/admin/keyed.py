"""The requests about actors by key. The node that answers them does not need the actors' class."""

import asyncio
from typing import cast

from clusterkit.core.actors.running.host import Host
from clusterkit.core.gossip.members import Member
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import CallError, StateUnreadable
from clusterkit.node.admin.replies.actors import CallReport, ClassReport, HostReport, SilentHost, StateReport
from clusterkit.node.admin.saved_state import describe_snapshot, readable, size_in_reply
from clusterkit.node.admin.sending import Arguments, describe_failure, packed_arguments
from clusterkit.runtime import now, wall_time
from clusterkit.services.keyed.classes import ActorClasses, StoreHost
from clusterkit.services.keyed.fields.saved_values import parse
from clusterkit.services.keyed.holder import ClassHolder
from clusterkit.services.keyed.placement.owners import SERVER_PREFIX
from clusterkit.services.keyed.state.storage import SnapshotStore, check_class_name, shown_key
from clusterkit.services.store.limits import check_key

_TIMEOUT = 3.0  # seconds to wait for a member's reply
_CHILD_TIMEOUT = 1.0  # seconds to wait for a child, which may be computing (rule 7 for children)
_ROW = 2_400  # maximum bytes for one key with its figures or its error


async def describe_class(node: Host, name: str, limit: int) -> ClassReport:
    """Describe the busiest keys of the class ``name`` on each member that hosts it, and list all classes.

    Each member reports ``limit`` keys, or fewer if the reply would not fit into a message.
    """
    members = node.ring.members
    holders = [member for member in members if SERVER_PREFIX + name in member.meta]
    limit = min(limit, node.kernel.config.message_limit // (2 * _ROW * max(1, len(holders))))

    async def report(member: Member) -> HostReport | SilentHost:
        timeout = _CHILD_TIMEOUT if member.parent else _TIMEOUT
        holder = node.ref(ClassHolder, SERVER_PREFIX + name, on=member.name).with_(timeout=timeout)
        try:
            return cast("HostReport", {"member": member.name, **await holder.call(ClassHolder.report, limit)})
        except CallError as error:
            return {"member": member.name, "error": type(error).__name__}

    return {"classes": _classes(node), "members": await asyncio.gather(*map(report, holders))}


def _classes(node: Host) -> list[str]:
    servers = {key for member in node.ring.members for key in member.meta if key.startswith(SERVER_PREFIX)}
    return sorted(server.removeprefix(SERVER_PREFIX) for server in servers)


async def describe_state(node: StoreHost, name: str, key: str, timeout: float) -> StateReport:
    """Read a key's saved fields and alarms from the store, as JSON types. The actor is neither started nor asked.

    Raises `ConfigError`, `NoQuorum` and `StateUnreadable`.
    """
    check_class_name(name)
    check_key(key)
    try:
        snapshot = None
        if node.store.may_have_data:  # a read must not make a ring start using stores
            snapshot, _ = await SnapshotStore(node.store, name, timeout).read(key)
        described = describe_snapshot(snapshot, node.kernel.config.message_limit // 2)
    except ValueError as error:
        raise StateUnreadable(f"the saved state of {shown_key(name, key)} cannot be read: {error}") from error
    return {"class": name, "key": key, "at": wall_time(), "classes": _classes(node), **described}


async def call_key(
    node: Host,
    actors: ActorClasses,
    to: tuple[str, str, str],
    arguments: Arguments,
    timeout: float,
    *,
    is_text: bool = False,
) -> CallReport:
    """Call an actor by key, and return its reply as JSON types, or the error as data.

    ``to`` is the name of the class, the key, and the name of the handler. If no member hosts the class, the result has
    only the field ``classes``, which lists the classes that members do host.
    """
    name, key, handler = check_class_name(to[0]), check_key(to[1]), to[2]
    if name not in (classes := _classes(node)):
        return {"classes": classes}
    started, sender = now(), actors.routes_to(name).sender
    try:
        owner = await sender.owner(key, started + timeout)
        holder = SERVER_PREFIX + name, handler, True
        args, kwargs = await packed_arguments(node, owner.name, holder, arguments, started + timeout, is_text=is_text)
        reply = await sender.call(key, handler, args, kwargs, started + timeout - now(), UNTYPED)  # it stays packed
        answer = _describe_reply(bytes(reply), node.kernel.config.message_limit - _ROW)
    except Exception as error:  # noqa: BLE001 - the actor's error is returned as data
        answer = describe_failure(error)
    return answer | {"seconds": now() - started}


async def kill_key(node: Host, actors: ActorClasses, name: str, key: str, timeout: float) -> CallReport:
    """Kill the actor of a key, and report as `call_key` does. ``value`` says whether the actor was running."""
    if check_class_name(name) not in (classes := _classes(node)):
        return {"classes": classes}
    try:
        return {"ok": True, "value": await actors.routes_to(name).sender.kill(check_key(key), timeout)}
    except CallError as error:
        return describe_failure(error)


def _describe_reply(reply: bytes, room: int) -> CallReport:
    if len(reply) <= room and size_in_reply(value := readable(parse(reply))) <= room:
        return {"ok": True, "value": value}
    message = f"the handler has finished, but its reply of {len(reply):,} bytes is too large to be shown"
    return {"ok": False, "error": "MessageTooLarge", "message": message, "executed": "maybe"}
