"""Messages to the sender's own node that could have gone to another one (`ChosenAddress`).

A local message passes objects, and a remote message copies them. A program that chooses the node by a key sends both.
With `Config.copy_messages`, such a local message is packed like a remote one. Without it, a cast remembers an outline
of its arguments, so that a change before its handler begins can be reported.
"""

from itertools import islice
from operator import is_
from typing import Any

from clusterkit.errors import MessageTooLarge
from clusterkit.kernel.address import Address
from clusterkit.kernel.endpoint import Endpoint
from clusterkit.kernel.request import CALL, CAST, INFO, LargeRequest, Request
from clusterkit.values.codecs.base import SCALARS
from clusterkit.values.payload import encode_wide
from clusterkit.values.signatures import Signature
from clusterkit.wire.channel import OVERHEAD
from clusterkit.wire.messages import Op
from clusterkit.wire.pieces import LargeMessage

_WIDEST_CALL_NUMBER = 1 << 32  # the widest call number that a long-running node uses
_OUTLINED = 16  # elements of an argument that are remembered, so that its size costs nothing


def pack_request(endpoint: Endpoint, address: Address, request: Request, signature: Signature) -> None:
    """Pack the payload of a local request. Raises `UnsupportedPayload` and `MessageTooLarge`."""
    to, handler, args, kwargs = address.to, request.handler, request.args, request.kwargs
    fields: tuple[Any, ...]
    request.packed = True
    if request.kind == INFO:
        request.args, request.kwargs = encode_wide(args[0], "info"), None
        fields = (INFO, to, request.args)
    else:
        request.args, request.kwargs = encode_wide(args, "args", signature.arguments), None
        head = (CALL, _WIDEST_CALL_NUMBER, to, handler, 1_000) if request.kind == CALL else (CAST, to, handler)
        fields = (*head, request.args)
        if kwargs:
            request.kwargs = encode_wide(kwargs, "kwargs", signature.named)
            fields += (request.kwargs,)
    size = LargeMessage(fields).size
    if size > endpoint.max_message:
        raise _too_large(endpoint, f"a message of {size} bytes to {address}", f"{to}.{handler}")
    if size > endpoint.config.message_limit - OVERHEAD:
        request.__class__ = LargeRequest


def pack_result(endpoint: Endpoint, request: Request, value: Any) -> bytes:
    """Pack the reply to a local call. Raises `UnsupportedPayload` and `MessageTooLarge`."""
    payload = encode_wide(value, "reply", request.result)
    size = LargeMessage((int(Op.REPLY), _WIDEST_CALL_NUMBER, payload)).size
    if size > endpoint.max_message:
        raise _too_large(endpoint, f"a reply of {size} bytes", "reply")
    return payload


def _too_large(endpoint: Endpoint, what: str, target: str) -> MessageTooLarge:
    return MessageTooLarge(f"{what}: the maximum is {endpoint.max_message}", node=endpoint.id, target=target)


class SharedCast(Request):
    """A cast or an info that shares a list, dict or set with its sender. Checking it runs no code of the program."""

    __slots__ = ()

    @classmethod
    def watch(cls, request: Request) -> None:
        """Turn a request into a `SharedCast` if any of its arguments is a list, a dict or a set."""
        for value in (*request.args, *request.kwargs.values()):
            if type(value) not in SCALARS and issubclass(type(value), (list, dict, set)):
                if type(request) is not cls:
                    request.__class__, request.outlines = cls, []
                request.outlines.append((value, *_outline(value)))

    def has_changed(self) -> bool:
        """Return whether an argument has another length or other first elements, and forget the arguments."""
        outlines, self.outlines = self.outlines, []
        for value, length, elements in outlines:
            length_now, elements_now = _outline(value)
            if length != length_now or not all(map(is_, elements, elements_now)):
                return True
        return False


def _outline(value: Any) -> tuple[int, list[Any]]:
    """Return the length of a list, dict or set, and its first elements."""
    try:
        if issubclass(type(value), dict):
            return dict.__len__(value), [*islice(dict.keys(value), _OUTLINED), *islice(dict.values(value), _OUTLINED)]
        base: Any = list if issubclass(type(value), list) else set
        return base.__len__(value), [*islice(base.__iter__(value), _OUTLINED)]
    except RuntimeError:  # another thread is changing it
        return -1, []
