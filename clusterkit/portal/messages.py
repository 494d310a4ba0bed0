"""The messages of portal.proto, and the numbers of their types. Pure.

Generate portal_pb2.py again after a change of portal.proto::

    python -m grpc_tools.protoc -I. --python_out=. clusterkit/portal/portal.proto

Use grpcio-tools 1.59: its output runs with all versions of protobuf that pyproject.toml allows. Generate the stubs
with ``--pyi_out=.`` and the version of the extra ``dev``.
"""

from collections.abc import Mapping
from typing import Any, Protocol, TypeAlias, cast

from clusterkit.portal.frames import frame

try:
    from google.protobuf.message import DecodeError

    from clusterkit.portal import portal_pb2 as proto
except ModuleNotFoundError as error:
    raise ModuleNotFoundError("clusterkit.portal needs protobuf: pip install protobuf", name=error.name) from error

__all__ = ["KINDS", "NUMBERS", "DecodeError", "Kind", "PortalMessage", "pack", "proto", "text_field", "unpack"]


class PortalMessage(Protocol):
    """A message of protobuf."""

    def SerializeToString(self) -> bytes:  # noqa: N802 - protobuf's name
        """Return its bytes."""


Kind: TypeAlias = type[PortalMessage]

_NAMES = {
    number: name.removeprefix("Msg").replace("Req", "Request").replace("Rsp", "Response")
    for name, number in cast("Any", proto.MsgType).items()
}
KINDS: Mapping[int, Kind] = {number: getattr(proto, name) for number, name in _NAMES.items()}
"""The message of each type."""

NUMBERS: Mapping[Kind, int] = {kind: number for number, kind in KINDS.items()}


def pack(message: PortalMessage) -> bytes:
    r"""Return a message as a frame.

    >>> pack(proto.GetRequest(key="ada"))
    b'\x00\x00\x00\x02\x00\x00\x00\x05\n\x03ada'
    """
    return frame(NUMBERS[type(message)], message.SerializeToString())


def unpack(number: int, data: bytes) -> Any:
    """Return the message of a frame; raises `ValueError` if its type is unknown or its bytes are invalid."""
    kind: Any = KINDS.get(number)
    if kind is None:
        raise ValueError(f"unknown type {number:,}")
    try:
        return kind.FromString(data)
    except DecodeError as error:
        raise ValueError(f"type {number} is not a valid {kind.__name__}: {error}") from error


def text_field(number: int, text: str) -> bytes:
    r"""Encode a string field of a protobuf message by hand.

    This takes a sixth of the time of building a whole message, which matters for clients that poll with Get and Set.

    >>> text_field(1, "ada") == proto.GetRequest(key="ada").SerializeToString()
    True
    """
    if not text:
        return b""
    data = text.encode()
    length = len(data)
    if length < 0x80:
        return bytes((number << 3 | 2, length)) + data
    sizes = [number << 3 | 2]
    while length >= 0x80:
        sizes.append(length & 0x7F | 0x80)
        length >>= 7
    return bytes((*sizes, length)) + data
