"""Send messages to actors on behalf of a client, and report the result."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.parameters import fits, signature_of
from clusterkit.core.actors.ref import Ref
from clusterkit.core.actors.running.host import Host
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.events import Refused
from clusterkit.core.kernel.failed_calls import IS_OPERATOR
from clusterkit.core.kernel.flow.receiver import ROOM
from clusterkit.core.kernel.inbound import COMMAND_SERVER
from clusterkit.core.values.decorated import DecoratedArguments
from clusterkit.core.values.json_arguments import convert_arguments, from_text
from clusterkit.core.values.payload import Packed, decode, encode
from clusterkit.core.values.signatures import UNTYPED, function_signature
from clusterkit.errors import CallError, ClusterError, ConfigError, MailboxFull, NoSuchMethod, NoSuchServer, ServerDown
from clusterkit.node.admin.arguments import show
from clusterkit.node.admin.replies.actors import CallReport
from clusterkit.runtime import now

_ARRIVED = 1.0  # seconds to wait for confirmation that a cast arrived
_REFUSALS: Mapping[str, tuple[type[CallError], str]] = {
    "no_server": (NoSuchServer, "there is no actor with this name"),
    "mailbox_full": (MailboxFull, "its mailbox is full"),
}
_ENDED = (ServerDown, "the actor has stopped")
_ANYTHING = function_signature(lambda *_args, **_kwargs: None)

Arguments = tuple[Sequence[Any], Mapping[str, Any]]


def checked_arguments(data: Any, args: Any, kwargs: Any) -> tuple[Sequence[Any], Mapping[str, Any]]:
    """Return a handler's arguments: ``args`` and ``kwargs`` if given, otherwise ``data``. Raises `ConfigError`."""
    if args is None and kwargs is None:
        return [data], {}
    if not isinstance(args, list | None):
        raise ConfigError(f"args is {show(args)}: it must be a list")
    if not isinstance(kwargs, dict | None) or not all(isinstance(name, str) for name in kwargs or ()):
        raise ConfigError(f"kwargs is {show(kwargs)}: it must be a map with string keys")
    return args or [], kwargs or {}


def convert_texts(
    cls: type[GenServer], event: str, args: Sequence[str], kwargs: Mapping[str, str], *, is_by_key: bool
) -> list[bytes]:
    """Convert the arguments of a command line for a handler of ``cls``, and pack them. Raises `TypeError`."""
    handler = cls.__handlers__.get(event)
    signature = _ANYTHING if handler is None else handler.signature
    positional: Any = signature.arguments.inner
    reads = partial(from_text, is_named=False), partial(from_text, is_named=True)

    # Without arguments, a handler gets None if it takes that. Otherwise they must fit the outermost function.
    if not (args or kwargs or is_by_key) and positional.codec_at(0).matches(None):
        args = ["null"]
    elif handler is not None and handler.kind != "on":
        method = getattr(cls, handler.attribute)
        if list(args) == ["null"] and not kwargs and not fits(method, [None, None], {}):
            args = []  # as in any message, a lone None means "no data"
        signature_of(method, follow_wrapped=False).bind(None, *args, **kwargs)

    # If required arguments are missing, a decorator supplies either the first or the last of them.
    missing = [one for one in positional.parameters[len(args) :] if one.default is one.empty and one.name not in kwargs]
    shifts = (0, len(missing)) if missing and type(positional) is DecoratedArguments else (0,)
    results = [convert_arguments(signature, args, kwargs, reads, shift) for shift in shifts]
    if not (fitting := [result for result in results if not result[2]]):
        raise TypeError("; or ".join(dict.fromkeys(result[2][0] for result in results)))
    if len(fitting) > 1 and repr(fitting[0][0]) != repr(fitting[1][0]):
        raise TypeError(f"a decorator hides which parameters of {event} these arguments are for: write NAME=VALUE")
    return [encode(fitting[0][0], "args", signature.arguments), encode(fitting[0][1], "kwargs", signature.named)]


async def packed_arguments(
    node: Host, on: str, to: tuple[str, str, bool], arguments: Arguments, deadline: float, *, is_text: bool
) -> tuple[Any, Any]:
    """Pack arguments. The member ``on`` converts them first if they are text.

    ``to`` is the name of the actor or of a class's holder, the handler, and whether it is for an actor by key.
    """
    args, kwargs = arguments
    if not is_text:
        return Packed(encode(args)), Packed(encode(kwargs, "kwargs"))

    address = node.ref(GenServer, COMMAND_SERVER, on=on).address
    try:
        if address.node is not None:  # a starting member answers this request only once it has the actor
            await node.kernel.call(Address(address.node, ROOM), "", (to[0], False), {}, deadline - now())
        packed = await node.kernel.call(address, "convert", ([*to, args, kwargs],), {}, deadline - now())
    except NoSuchMethod:  # previous_release: untyped commands
        packed = convert_texts(GenServer, to[1], args, kwargs, is_by_key=to[2])
    except (CallError, TypeError) as error:
        vars(error)["executed"] = "no"
        raise
    return Packed(packed[0]), Packed(packed[1])


async def call_actor(
    node: Host, on: str, server: str, event: str, args: Any, kwargs: Any, timeout: float, *, is_text: bool = False
) -> CallReport:
    """Call an actor on a member, and return its reply or error as data.

    Run this function in a task of its own, because it sets the context variable `IS_OPERATOR`.
    """
    IS_OPERATOR.set(True)
    started = now()
    address = node.ref(GenServer, server, on=on).address
    try:
        args, kwargs = await packed_arguments(
            node, on, (server, event, False), (args, kwargs), started + timeout, is_text=is_text
        )
        reply = await node.kernel.call(address, event, args, kwargs, started + timeout - now())
        answer: CallReport = {"ok": True, "value": _refs_as_text(decode(reply, "reply", UNTYPED.result, node.kernel))}
    except Exception as error:  # noqa: BLE001 - the actor's error is returned as data
        answer = describe_failure(error)
    return answer | {"seconds": now() - started}


def _refs_as_text(value: Any) -> Any:
    """Replace the references in a plain result, because the command line does not load actors."""
    if type(value) is list:
        return list(map(_refs_as_text, value))
    if type(value) is dict:
        return {key: _refs_as_text(item) for key, item in value.items()}
    return repr(value) if isinstance(value, Ref) else value


async def cast_to_actor(
    node: Host, on: str, server: str, event: str, args: Any, kwargs: Any, timeout: float, *, is_text: bool = False
) -> CallReport:
    """Cast to an actor on a member. In the result, ``arrived`` is False if the member has not confirmed it yet."""
    started = now()

    # A cast has no reply. A member that refuses one says so in a separate message, which arrives as an event.
    refused: list[Refused] = []
    unsubscribe = node.kernel.events.on(
        Refused, lambda event: refused.append(event) if _concerns(event, on, server) else None
    )

    address = node.ref(GenServer, server, on=on).address
    try:
        args, kwargs = await packed_arguments(
            node, on, (server, event, False), (args, kwargs), started + timeout, is_text=is_text
        )
        await node.kernel.cast(address, event, args, kwargs, timeout)
        arrived = await _has_answered(node, on, min(timeout, _ARRIVED))
        if arrived and not refused:
            arrived = await _has_stopped_waiting(node, on, server, started + timeout)
        await asyncio.sleep(0)  # lets a refusal that arrived with the ping's reply be reported

        if refused:
            kind, why = _REFUSALS.get(refused[0].reason, _ENDED)
            raise kind(why, node=refused[0].node, target=server)
        answer: CallReport = {"ok": True, "arrived": arrived}
    except Exception as error:  # noqa: BLE001 - the delivery error is returned as data
        answer = describe_failure(error)
    finally:
        unsubscribe()
    return answer | {"seconds": now() - started}


def _concerns(event: Refused, on: str, server: str) -> bool:
    return (event.node.name, event.server) == (on.partition("@")[0], server)


async def _has_answered(node: Host, on: str, timeout: float) -> bool:
    """Ping the member after a cast. Messages arrive in order, so a reply proves that the cast arrived."""
    with suppress(ClusterError):
        await node.ref(GenServer, COMMAND_SERVER, on=on).with_(timeout=timeout).call("ping")
        return True
    return False


async def _has_stopped_waiting(node: Host, on: str, server: str, deadline: float) -> bool:
    """Wait until the member ``on``, which may be starting, no longer holds back casts to the actor ``server``.

    Return True when the member has stopped holding them back, and False if it does not answer or returns an error. A
    starting member defers a request about the actor's mailbox just as it defers a cast, so this function sends such a
    request and waits for the answer.
    """
    peer = node.ref(GenServer, server, on=on).address.node
    if peer is None:
        return True
    with suppress(ClusterError):
        await node.kernel.call(Address(peer, ROOM), "", (server, False), {}, deadline - now())
        return await _has_answered(node, on, _ARRIVED)  # that answer may have overtaken a refusal
    return False


def describe_failure(error: Exception) -> CallReport:
    """Describe why a call failed, and whether its handler may have run."""
    executed = getattr(error, "executed", "maybe") if isinstance(error, (CallError, TypeError)) else "maybe"
    return {"ok": False, "error": type(error).__name__, "message": str(error), "executed": executed}
