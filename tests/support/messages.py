"""Encodes kernel messages for tests that act as a peer. The kernel itself encodes them inline."""

from clusterkit.core.wire.messages import pack

_CAST, _INFO = 2, 3


def pack_cast(to: str | int, handler: str, args: bytes, kwargs: bytes | None) -> bytes:
    """Pack a CAST."""
    return pack((_CAST, to, handler, args) if kwargs is None else (_CAST, to, handler, args, kwargs))


def pack_info(to: str | int, payload: bytes) -> bytes:
    """Pack an INFO."""
    return pack((_INFO, to, payload))
