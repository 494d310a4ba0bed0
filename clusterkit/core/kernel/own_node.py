"""Messages to the sender's own node that could have gone to another one (`ChosenAddress`).

A local message passes objects, and a remote message copies them. A program that chooses the node by a key sends both
with one line of code, so such a local message is packed like a remote one, with the same conversions and limits.
"""

from typing import Any

from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.request import CALL, CAST, INFO, LargeRequest, Request
from clusterkit.core.values.payload import encode_wide
from clusterkit.core.values.signatures import LazyCodec, Signature
from clusterkit.core.wire.channel import OVERHEAD
from clusterkit.core.wire.messages import Op
from clusterkit.core.wire.pieces import LargeMessage
from clusterkit.errors import MessageTooLarge, UnsupportedPayload

_WIDEST_CALL_NUMBER = 1 << 32  # the widest call number that a long-running node uses
_SHORT = 1 << 15  # bytes of a payload that fits into one message, whatever the limit is


def pack_request(endpoint: KernelEndpoint, address: Address, request: Request, signature: Signature) -> None:
    """Pack the payload of a local request, unless it is packed. Raises `UnsupportedPayload` and `MessageTooLarge`."""
    if request.packed:
        return
    to, handler, args, kwargs = address.to, request.handler, request.args, request.kwargs
    maximum = endpoint.max_message
    request.packed = True
    if request.kind == INFO:
        request.args, request.kwargs = _encode(args[0], "info", None, maximum), None
    else:
        request.args = _encode(args, "args", signature.arguments, maximum)
        request.kwargs = _encode(kwargs, "kwargs", signature.named, maximum) if kwargs else None
    if request.packed_size < _SHORT:
        return

    # Near a limit, the message must have exactly the size that it would have for another node.
    heads = {CALL: (CALL, _WIDEST_CALL_NUMBER, to, handler, 1_000), CAST: (CAST, to, handler), INFO: (INFO, to)}
    fields = (*heads[request.kind], *filter(None, (request.args, request.kwargs)))
    size = LargeMessage(fields).size
    if size > maximum:
        raise _too_large(endpoint, f"a message of {size} bytes to {address}", f"{to}.{handler}")
    if size > endpoint.config.message_limit - OVERHEAD:
        request.__class__ = LargeRequest


def pack_result(endpoint: KernelEndpoint, request: Request, value: Any) -> bytes:
    """Pack the reply to a local call. Raises `UnsupportedPayload` and `MessageTooLarge`."""
    payload = _encode(value, "reply", request.result, endpoint.max_message)
    size = 0 if len(payload) < _SHORT else LargeMessage((int(Op.REPLY), _WIDEST_CALL_NUMBER, payload)).size
    if size > endpoint.max_message:
        raise _too_large(endpoint, f"a reply of {size} bytes", "reply")
    return payload


def _encode(value: Any, root: str, codec: LazyCodec | None, maximum: int) -> bytes:
    try:
        return encode_wide(value, root, codec, maximum)
    except UnsupportedPayload as error:
        error.add_note("To pass the object itself to an actor on this node, use node.ref without on=.")
        raise


def _too_large(endpoint: KernelEndpoint, what: str, target: str) -> MessageTooLarge:
    return MessageTooLarge(f"{what}: the maximum is {endpoint.max_message}", node=endpoint.id, target=target)
