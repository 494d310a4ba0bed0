"""Converts a `Ref` to the fields of a message, and back.

Rules:

- Decoding never connects, imports, or checks that the actor is alive. A reference does not keep its actor alive.
- A reference to one run stays pinned to the incarnation of its node. A reference that is sent back to its actor's node
  is local again, but its messages are still copied, because its receiver cannot know where the actor runs.
- The timeout and the retries of `Ref.with_` do not travel.
"""

from dataclasses import astuple, dataclass
from typing import Any, NoReturn

from clusterkit.base.identity import NodeId
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.ref import Ref
from clusterkit.core.actors.streams.ends import seen_from
from clusterkit.core.kernel.address import Address, as_chosen
from clusterkit.core.values.field_checks import Mismatch
from clusterkit.core.values.loaded_classes import class_at, home_of
from clusterkit.core.values.message_types import MessageType
from clusterkit.core.values.references import RECEIVER, REF_NAME, STORING
from clusterkit.errors import UsageError


@dataclass
class _SentRef:
    node: tuple[str, str, int, int]
    to: str | int
    cls: str


class _NoKernel:
    """Replaces the kernel in a reference that was read where there is no node, as in a `LocalStore`."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise UsageError(
            "this reference was read without a node or a client: use node.ref(Class, ref.name, on=ref.node)"
        )


class _RefType(MessageType):
    __slots__ = ()

    def read(self, value: Any) -> dict[str, Any]:
        """Return the fields of a reference. Raises `Mismatch`."""
        address, node = value.address, value.node
        if address.node is None and value._kernel.real.is_relay:  # noqa: SLF001
            raise Mismatch(f"{value!r} means whichever member the client is connected to: name one with on=")
        if STORING.get():
            if value.name is None:
                raise Mismatch(
                    f"{value!r} refers to one run of an actor, which a restart ends, so it cannot be stored: store a"
                    " reference by name, as node.ref(Class, name, on=node) returns it, or the key of an actor by key"
                )
            node = NodeId(node.name, "?", 0)  # equal references have equal bytes, as a job's unique key requires
        return {"node": astuple(node), "to": address.to, "cls": home_of(value._cls)}  # noqa: SLF001

    def build(self, fields: dict[str, Any]) -> Ref[Any]:
        """Build a `Ref` from the received ``fields``. Raises `Mismatch`.

        The reference has the actor class that the sender named if this process has loaded that class, or else
        `GenServer`.
        """
        sent: _SentRef = super().build(fields)
        found = class_at(sent.cls)
        cls = found if found is not None and issubclass(found, GenServer) else GenServer
        address = Address(NodeId(*sent.node), sent.to, pinned=isinstance(sent.to, int))
        if (kernel := RECEIVER.get()) is None:
            return Ref(_NoKernel(), cls, address)  # type: ignore[arg-type]
        return Ref(kernel, cls, as_chosen(seen_from(kernel, address)))


_RefType(_SentRef, REF_NAME).stand_for(Ref)
