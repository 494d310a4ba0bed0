"""Copies of arguments and results: a program must not depend on whether a key happens to run on its own node."""

from typing import Any

from clusterkit.wire.codec import SCALARS
from clusterkit.wire.payload import Packed, decode, encode
from clusterkit.wire.signatures import LazyCodec, Signature


def as_received(value: Any, root: str, codec: LazyCodec) -> Any:
    """Return a value as another node would get it. Raises `UnsupportedPayload`."""
    return value if type(value) in SCALARS else decode(encode(value, root, codec), root, codec)


def copied(args: Any, kwargs: dict[str, Any], signature: Signature) -> tuple[Any, dict[str, Any]]:
    """Return arguments as another node would get them. Raises `UnsupportedPayload`."""
    if type(args) is Packed:
        return args, kwargs
    return as_received(args, "args", signature.arguments), kwargs and as_received(kwargs, "kwargs", signature.named)


def size_of(args: Any, kwargs: dict[str, Any], signature: Signature) -> int:
    """Return the bytes of arguments when they are packed."""
    return len(encode(args, "args", signature.arguments)) + len(kwargs and encode(kwargs, "kwargs", signature.named))
