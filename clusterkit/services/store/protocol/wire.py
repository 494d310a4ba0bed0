"""Requests and replies as the plain values of a call. Pure."""

from collections.abc import Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from clusterkit.errors import UsageError
from clusterkit.services.store.protocol.messages import (
    Adopt,
    Append,
    Download,
    LogPage,
    Peek,
    Prepare,
    ReadKeys,
    ReadLog,
    ReadOldest,
    ReadStatus,
    ReadValues,
    Release,
    ReplicaOffer,
    Request,
    Suffix,
    Survey,
    TakeOver,
    TermRefusal,
)
from clusterkit.services.store.protocol.records import pack_position, pack_status, unpack_position, unpack_status

_METHODS: dict[type[Request], str] = {
    Prepare: "prepare",
    TakeOver: "take_over",
    Adopt: "adopt",
    Append: "append",
    Download: "copy_from",
    Release: "release",
    ReplicaOffer: "offer",
    Survey: "standings",
    ReadStatus: "standing",
    ReadOldest: "oldest",
    ReadLog: "since",
    ReadKeys: "keys",
    ReadValues: "values",
    Peek: "peek",
}
_KINDS = {method: kind for kind, method in _METHODS.items()}


class PlainRequest(NamedTuple):
    """A request as it travels."""

    method: str
    options: Mapping[str, Any]
    arguments: Sequence[Any]


def pack_request(request: Request) -> PlainRequest:
    """Return a request as plain values."""
    method = _METHODS[type(request)]
    match request:
        case Prepare(leader, terms, insist):
            return PlainRequest(method, {"insist": insist}, (leader, [*chain.from_iterable(terms)]))
        case Adopt(leader, suffixes):
            rows = [[*suffix[:3], pack_position(suffix.last), suffix.records] for suffix in suffixes]
            return PlainRequest(method, {}, (leader, rows))
        case TakeOver(parts):
            return PlainRequest(method, {}, parts)
        case Release(parts, keep):
            return PlainRequest(method, {"keep": True} if keep else {}, (parts,))
        case ReadLog(part, after):
            return PlainRequest(method, {}, (part, pack_position(after)))
    return PlainRequest(method, {}, tuple(request))


def unpack_request(plain: PlainRequest) -> Request:
    """Read the output of `pack_request`. Raises `UsageError` for an unknown method."""
    method, options, arguments = plain
    match method:
        case "prepare":
            leader, flat = arguments
            return Prepare(leader, list(zip(flat[::2], flat[1::2], strict=True)), options["insist"])
        case "adopt":
            leader, rows = arguments
            return Adopt(leader, [Suffix(row[0], row[1], row[2], unpack_position(row[3]), row[4]) for row in rows])
        case "take_over":
            return TakeOver(list(arguments))
        case "release":
            return Release(arguments[0], options.get("keep", False))
        case "since":
            return ReadLog(arguments[0], unpack_position(arguments[1]))
    if method not in _KINDS:
        raise UsageError(f"the store has no request {method!r}")
    return _KINDS[method](*arguments)


def pack_reply(request: Request, reply: Any) -> Any:
    """Return the reply to a request as plain values."""
    match request:
        case Prepare():
            return [list(vote) if isinstance(vote, TermRefusal) else pack_status(vote) for vote in reply]
        case Survey():
            return [field for part, status in reply.items() for field in (part, pack_status(status))]
        case ReadStatus():
            return pack_status(reply)
        case ReadOldest():
            return pack_position(reply)
        case ReadLog():
            return None if reply.status is None else [pack_status(reply.status), reply.records]
    return reply


def unpack_reply(request: Request, plain: Any) -> Any:
    """Read the output of `pack_reply`."""
    match request:
        case Prepare():
            return [
                TermRefusal(*vote) if len(vote) == len(TermRefusal._fields) else unpack_status(vote) for vote in plain
            ]
        case Survey():
            return {part: unpack_status(fields) for part, fields in zip(plain[::2], plain[1::2], strict=True)}
        case ReadStatus():
            return unpack_status(plain)
        case ReadOldest():
            return unpack_position(plain)
        case ReadLog():
            return LogPage(None) if plain is None else LogPage(unpack_status(plain[0]), plain[1])
        case TakeOver() | Download() | Release() | ReplicaOffer():
            return True
    return plain
