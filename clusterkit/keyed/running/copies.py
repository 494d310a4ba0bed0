"""Copies arguments and results, so that a program behaves the same whether a key runs on its own node or another."""

from typing import Any

from clusterkit.kernel.kernel import Kernel
from clusterkit.values.codecs.base import SCALARS
from clusterkit.values.payload import Packed, decode, encode_wide
from clusterkit.values.signatures import LazyCodec, Signature


def as_received(value: Any, root: str, codec: LazyCodec, kernel: Kernel) -> Any:
    """Return a value as another node would receive it. Raises `UnsupportedPayload`."""
    return value if type(value) in SCALARS else decode(encode_wide(value, root, codec), root, codec, kernel)


def copied(args: Any, kwargs: dict[str, Any], signature: Signature, kernel: Kernel) -> tuple[Any, dict[str, Any]]:
    """Return arguments as another node would receive them. Raises `UnsupportedPayload`."""
    if type(args) is Packed:
        return args, kwargs
    args = as_received(args, "args", signature.arguments, kernel)
    return args, kwargs and as_received(kwargs, "kwargs", signature.named, kernel)


def size_of(args: Any, kwargs: dict[str, Any], signature: Signature) -> int:
    """Return the size of the packed arguments in bytes."""
    return len(encode_wide(args, "args", signature.arguments)) + len(
        kwargs and encode_wide(kwargs, "kwargs", signature.named)
    )
