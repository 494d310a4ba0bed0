"""Local calls that look remote: payloads are packed and unpacked on one node too.

In production a local payload is passed by reference. Tests on one node would then not show that a tuple arrives as a
list, that an unregistered object cannot be sent, and that the receiver gets a copy. So a node under test gets a
`PackingKernel`, which packs and unpacks every local payload with the `encode` and `decode` of the wire.

Rules: only arguments, infos, replies and exceptions are packed, with the limit on their size. Messages of the runtime
(`Down`, `TimerFired` ...) and requests to a supervisor (`Child`) are not. Otherwise a local send stays local: it takes
no time, no link can break, and a cast into a full mailbox raises.
"""

from typing import Any

from clusterkit.actors.process import Process
from clusterkit.actors.signals import Down, Exit, TimerFired
from clusterkit.actors.supervisor import Supervisor
from clusterkit.errors import MessageTooLarge
from clusterkit.gossip.members import Lagged, MemberDown, MemberUp
from clusterkit.hooks import Headers
from clusterkit.kernel.address import Address
from clusterkit.kernel.calls import Call
from clusterkit.kernel.exceptions import pack_exception, unpack_exception
from clusterkit.kernel.kernel import Kernel
from clusterkit.kernel.mailbox import Inbox
from clusterkit.kernel.request import CALL, CAST, INFO, LargeRequest, Request
from clusterkit.node import Node
from clusterkit.values.payload import encode_wide
from clusterkit.values.signatures import UNTYPED, Signature
from clusterkit.wire.channel import OVERHEAD
from clusterkit.wire.messages import Code, Op
from clusterkit.wire.pieces import LargeMessage

_SIGNALS = (Down, Exit, TimerFired, MemberUp, MemberDown, Lagged)  # a test may send them to a ``handle_info``
_WIDEST_CALL_NUMBER = 1 << 32  # the widest call number that a long-running node uses


def _supervises(inbox: Inbox | None) -> bool:
    holder = inbox.holder if inbox is not None else None
    return isinstance(holder, Process) and isinstance(holder.actor, Supervisor)


def _asks_supervisor(request: Request) -> bool:
    call = request.call
    return isinstance(call, Call) and call.handler in Supervisor.__handlers__ and _supervises(call.inbox)


def look_remote(node: Node) -> None:
    """Make a started node pack the messages that it sends to its own actors from now on."""
    kernel = node.kernel
    kernel.__class__ = PackingKernel


class PackingKernel(Kernel):
    """A kernel whose local requests and replies are packed, as remote ones are."""

    _signature = UNTYPED  # of the request's handler; nothing else runs between `call` and `_put_here`

    async def call(
        self,
        address: Address,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature = UNTYPED,
        headers: Headers = None,
    ) -> Any:
        """Call an actor. ``signature`` determines how the arguments are packed."""
        self._signature = signature
        return await super().call(address, handler, args, kwargs, timeout, signature, headers)

    async def cast(
        self,
        address: Address,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature = UNTYPED,
        headers: Headers = None,
    ) -> None:
        """Cast to an actor. ``signature`` determines how the arguments are packed."""
        self._signature = signature
        await super().cast(address, handler, args, kwargs, timeout, signature, headers)

    def _put_here(self, address: Address, request: Request, call: Call | None = None) -> tuple[Inbox, Request] | None:
        if not request.packed and not self._stays_here(address, request):
            size = LargeMessage(self._pack(address, request)).size
            target = f"{address.to}.{request.handler}"
            self._check_size(size, f"a message of {size} bytes to {address}", target)
            if size > self._max_body:
                request.__class__ = LargeRequest
        return super()._put_here(address, request, call)

    def _stays_here(self, address: Address, request: Request) -> bool:
        """Whether a request is never packed: a message of the runtime, or a request to a supervisor."""
        if request.kind == INFO:
            return isinstance(request.args[0], _SIGNALS)
        return request.handler in Supervisor.__handlers__ and _supervises(self.find(address.to))

    def _pack(self, address: Address, request: Request) -> tuple[Any, ...]:
        """Pack the payload of a request; return the elements of the message that would carry it."""
        to, handler, args, kwargs = address.to, request.handler, request.args, request.kwargs
        request.packed = True
        if request.kind == INFO:
            request.args, request.kwargs = encode_wide(args[0], "info"), None
            return INFO, to, request.args
        request.args = encode_wide(args, "args", self._signature.arguments)
        request.kwargs = encode_wide(kwargs, "kwargs", self._signature.named) if kwargs else None
        head = (CALL, _WIDEST_CALL_NUMBER, to, handler, 1_000) if request.kind == CALL else (CAST, to, handler)
        return (*head, request.args, request.kwargs) if kwargs else (*head, request.args)

    def reply(self, request: Request, value: Any) -> None:
        """Answer a call with the value as a remote caller would receive it."""
        if request.link is not None or not request.expects_reply or _asks_supervisor(request):
            super().reply(request, value)
            return
        payload = encode_wide(value, "reply", request.result)
        size = LargeMessage((int(Op.REPLY), _WIDEST_CALL_NUMBER, payload)).size
        self._check_size(size, f"a reply of {size} bytes", "reply")
        request.expects_reply = False
        request.call.finish((True, True, payload))

    def fail(self, request: Request, code: Code, error: BaseException | str, *, maybe: bool) -> None:
        """Fail a call with the error that a remote caller would rebuild."""
        if request.link is None and isinstance(error, BaseException):
            error = unpack_exception(pack_exception(error, self._max_body))
        super().fail(request, code, error, maybe=maybe)

    def _check_size(self, size: int, what: str, target: str) -> None:
        if size > self.max_message:
            raise MessageTooLarge(f"{what}: the maximum is {self.max_message}", node=self.id, target=target)

    @property
    def _max_body(self) -> int:
        return self.config.message_limit - OVERHEAD
