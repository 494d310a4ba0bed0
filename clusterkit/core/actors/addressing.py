"""Turns a class, an actor name and a node into a `Ref`."""

from typing import get_origin

import clusterkit.core.actors.sent_refs  # noqa: F401 - lets references be sent
from clusterkit.base.identity import NodeId, check_name
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.ref import Ref
from clusterkit.core.gossip.members import Member
from clusterkit.core.kernel.address import Address, as_chosen
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import ConfigError


def named_ref[A: GenServer](kernel: Kernel, cls: type[A], name: str, on: NodeId | str | None) -> Ref[A]:
    """Refer to an actor by its name. Raises `ConfigError`."""
    cls = get_origin(cls) or cls
    if not isinstance(cls, type) or not issubclass(cls, GenServer):
        raise ConfigError(f"node.ref takes GenServer or a subclass of it, not {cls!r}")
    if not isinstance(name, str):
        raise ConfigError(f"actor name must be a str, not {type(name).__name__}: {name!r}")
    if on is None:
        return Ref(kernel, cls, Address(None, name))
    return Ref(kernel, cls, as_chosen(Address(peer_id(kernel, on), name)))


def peer_id(kernel: Kernel, which: NodeId | str) -> NodeId | None:
    """Return the `NodeId` that ``which`` names, or None if ``which`` is the local node. Raises `ConfigError`."""
    if isinstance(which, str):
        which = NodeId.parse(which) if "@" in which else NodeId(check_name(which), "?", 0)
    if not isinstance(which, NodeId):
        hint = ": pass its .node attribute" if isinstance(which, Member) else ""
        if isinstance(getattr(which, "peer", None), NodeId):  # an offer of the registry
            hint = ": pass its .peer attribute"
        raise ConfigError(f"a node must be a str or a NodeId, not {which!r}{hint}")
    return None if which.name == kernel.id.name else which
