"""The request: one message to an actor, from the kernel that takes it to the handler that works on it.

Each call, cast and info is one `Request`, made where it enters this node: by `Kernel.call` and its like for a sender on
this node, by `Inbound` for one on another. The mailbox holds it, the handler is found by it, and the reply goes back by it.
The runtime puts its own messages into mailboxes in the same form.
"""

from collections.abc import Callable
from typing import Any, Protocol

from clusterkit.core.identity import NodeId
from clusterkit.kernel.address import Address
from clusterkit.transport.link import Link
from clusterkit.wire.messages import Op
from clusterkit.wire.payload import Packed
from clusterkit.wire.session import Outgoing, Session
from clusterkit.wire.signatures import LazyCodec

# The kinds of requests: plain ints, because an enum's attribute costs 100 ns. A sender's are numbered as on the wire.
CALLBACK = 0  # no message: a callback of the actor that the runtime runs, as `init`
CALL, CAST, INFO = int(Op.CALL), int(Op.CAST), int(Op.INFO)
SIGNAL = 4  # an info of the runtime's own, as `Down`
STOP, SUSPEND, RESUME, FAILED = range(5, 9)  # system messages


class Caller(Protocol):
    """What a request needs of the call that waits for its reply on this node (`clusterkit.kernel.calls.Call`)."""

    is_done: bool
    started: bool

    def finish(self, outcome: tuple[bool, bool, Any]) -> None:
        """End the call with ``(packed, ok, value or error)``."""

    def fail(self, error: BaseException) -> None:
        """End the call with an error."""

    def refusal(self, code: str, text: str, node: NodeId, *, maybe: bool) -> Exception:
        """Make the error for a code."""


class Holder(Protocol):
    """What the kernel needs of the process that reads an inbox."""

    @property
    def turn(self) -> str | None:
        """The name of the turn that lets no other message in now; None when there is none."""

    def is_held_by(self, request: "Request") -> bool:
        """Whether that turn handles this request."""

    def awaited_by(self) -> list[str]:
        """Return the turns that wait for the current one, apart from those whose calls are queued."""

    def give_up(self, link: Link | None, number: int, call: Caller | None) -> None:
        """Cancel the handler of a call whose caller gave up: a number on a link, or a call of this node."""

    def exited(self, address: Address, reason: str) -> None:
        """A linked process ended."""


class Request(Outgoing):
    """One message to an actor: its content, its sender, and the place for the reply.

    Handlers get it as ``frm``, and `GenServer.caller` returns it. ``peer`` is the node of the sender; ``deadline`` the
    moment (loop time, seconds) at which the caller gives up, None for a cast; ``expects_reply`` is True for a call
    that is not answered yet: a reply to a cast does nothing. All other fields are the runtime's.

    The answer to a call of another node goes back as the same object, as its `Outgoing`.
    """

    __slots__ = (
        "args",
        "call",
        "chain",
        "deadline",
        "expects_reply",
        "handler",
        "holder",
        "is_wanted",
        "kind",
        "kwargs",
        "link",
        "number",
        "packed",
        "peer",
        "result",
        "session",
        "size",
    )

    # Set where they mean something, for this is made for each message.
    size: int  # in a mailbox: the bytes that it counts there
    call: Caller  # a call of this node
    number: int  # a call of another node: its number there,
    session: Session  # the session that asked,
    result: LazyCodec  # and how the result of its handler crosses
    is_wanted: Callable[[], bool] | None  # a signal: asked when it is taken, whether it is still to be handled

    def __init__(
        self,
        kind: int,
        handler: str,
        args: Any,
        kwargs: Any,
        peer: NodeId,
        deadline: float | None = None,
        chain: tuple[str, ...] | None = None,
        link: Link | None = None,
    ) -> None:
        self.kind = kind
        self.handler = handler  # its name
        self.args = args  # the payload, until a handler takes it
        self.kwargs = kwargs
        self.packed = link is not None or type(args) is Packed  # args and kwargs are bytes
        self.peer = peer
        self.deadline = deadline
        self.expects_reply = kind == CALL
        self.chain = chain  # the turns that wait for this request
        self.link = link  # to the sender, on another node
        self.holder: Holder | None = None  # the process that handles it now

    def __repr__(self) -> str:
        return f"<Request {self.handler!r} from {self.peer}>"

    @property
    def packed_size(self) -> int:
        """The bytes of its payload; 0 if that is not packed."""
        return len(self.args) + len(self.kwargs or b"") if self.packed else 0

    def forget_caller(self, number: int) -> None:
        """Note that the call with this number on the request's link was cancelled: no turn waits for it any more."""
        if self.kind == CALL and self.number == number:
            self.chain = None

    def is_awaited(self, now: float) -> bool:
        """Whether the caller still waits, if this is a call."""
        if self.link is None:
            return not self.call.is_done
        return self.deadline is None or self.deadline >= now


From = Request
"""The name by which users annotate ``frm``."""


class LargeRequest(Request):
    """A request that came in pieces. A mailbox counts its bytes apart, or one such request would shut out all others."""

    __slots__ = ()
