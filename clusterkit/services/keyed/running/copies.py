"""Copies arguments and results, so that a program behaves the same whether a key runs on its own node or another."""

from typing import Any

from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.values.codecs.base import SCALARS
from clusterkit.core.values.payload import UNLIMITED, Packed, decode, encode_wide
from clusterkit.core.values.signatures import LazyCodec, Signature


def as_received(value: Any, root: str, codec: LazyCodec, kernel: Kernel, maximum: int = UNLIMITED) -> Any:
    """Return a value as another node would receive it. Raises `UnsupportedPayload`."""
    return value if type(value) in SCALARS else decode(encode_wide(value, root, codec, maximum), root, codec, kernel)


def copied(
    args: Any, kwargs: dict[str, Any], signature: Signature, kernel: Kernel, maximum: int = UNLIMITED
) -> tuple[Any, dict[str, Any]]:
    """Return arguments as another node would receive them.

    Raises `UnsupportedPayload`, and `MessageTooLarge` far above the ``maximum``.
    """
    if type(args) is Packed:
        return args, kwargs
    args = as_received(args, "args", signature.arguments, kernel, maximum)
    return args, kwargs and as_received(kwargs, "kwargs", signature.named, kernel, maximum)


def size_of(args: Any, kwargs: dict[str, Any], signature: Signature) -> int:
    """Return the size of the packed arguments in bytes."""
    return len(encode_wide(args, "args", signature.arguments)) + len(
        kwargs and encode_wide(kwargs, "kwargs", signature.named)
    )
