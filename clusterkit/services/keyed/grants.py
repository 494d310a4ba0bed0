"""Starts the actor of a key without waiting for its owner's answer, so that a first call takes no extra round trip.

When a sender asks an owner where a key runs, the owner may add a *grant*: a range of activation numbers that nobody
else will use. For its next keys the sender chooses the name of the activation itself. It sends a notice with that name,
directly followed by the message. If the owner ignores the notice, no actor ever has that name, so this message and all
later ones are refused unhandled, and the sender asks as usual.

The notice carries the sender's confirmation of the store's leader. If sender and owner are a quorum, the state is
loaded without a message, and has every change that was saved before the notice was sent. That is enough only if no
other member has run the key since then. So a grant is given while all members are settled
(`clusterkit.services.keyed.placement.handover`), and lasts until the owner's epoch changes.

Since the sender does not ask an owner that it has heard from in the last 0.2 s, even the first call to a key fails with
``executed="maybe"`` if that owner has just died.
"""

from collections.abc import Iterator
from typing import NamedTuple

from clusterkit.base.identity import NodeId
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.request import CALL
from clusterkit.core.values.payload import encode
from clusterkit.core.wire.messages import pack
from clusterkit.core.wire.outgoing import Lane, Notice
from clusterkit.runtime import clock
from clusterkit.services.keyed.holder import NOTICES, NUMBERS, StartNotice
from clusterkit.services.keyed.placement.owners import ActorOwners
from clusterkit.services.keyed.state.storage import SnapshotStore, shown_key

NO_EPOCH = -1
_RECENTLY = 0.2  # seconds


class Grant(NamedTuple):
    """The unused activation numbers from one incarnation of an owner, in one of its epochs."""

    owner: NodeId
    epoch: int
    numbers: Iterator[int]


class Grants:
    """The grants that this node has for one class."""

    def __init__(self, kernel: Kernel, name: str, owners: ActorOwners, store: SnapshotStore) -> None:
        self._kernel = kernel
        self._name = name
        self._owners = owners
        self._store = store
        self._now = clock()
        self._grants: dict[str, Grant] = {}
        owners.on_change.append(lambda _: self._grants.clear())

    def epoch(self, owner: NodeId) -> int:
        """Return the epoch of the grant from an owner, or `NO_EPOCH`."""
        grant = self._grants.get(owner.name)
        return NO_EPOCH if grant is None else grant.epoch

    def add(self, owner: NodeId, epoch: int, first: int) -> None:
        """Keep a grant in place of the owner's last one."""
        self._grants[owner.name] = Grant(owner, epoch, iter(range(first, first + NUMBERS)))

    def start(self, key: str) -> Address | None:
        """Queue the notice that starts a key's actor on its owner, and return the address for the key's messages.

        Return None if the caller must ask the owner for the address instead. An owner that has been silent is always
        asked first. If the owner is dead, that request can be repeated elsewhere, whereas a message that may have
        arrived cannot.
        """
        if (owner := self._owners.find(key)) is None or (grant := self._grants.get(owner.name)) is None:
            return None
        link = self._kernel.links.get(owner.name)
        if link is None or not link.open or self._now() - link.heard_at > _RECENTLY:
            return None
        is_current = grant.owner.incarnation == owner.incarnation == link.peer.incarnation
        if not is_current or (number := next(grant.numbers, None)) is None:
            del self._grants[owner.name]
            return None
        notice = StartNotice(key, number, grant.epoch, self._owners.absences(owner.name), self._store.confirmation(key))
        body = pack((CALL, 0, NOTICES + self._name, "start", 0, encode(tuple(notice), "args")))
        link.session.put_always(Notice(body, Lane.REQUEST))  # it is written with the next message, and has no reply
        return self._owners.address(owner, f"{shown_key(self._name, key)}#{number}")
