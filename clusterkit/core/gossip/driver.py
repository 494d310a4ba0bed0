"""Drives `Membership`: sends its messages, applies its verdicts to the links, and saves its state to a file.

The driver makes no decisions. Effects that concern users' calls and events go to ``upward``.
"""

import asyncio
import logging
import os
from collections.abc import Callable

from clusterkit.base.identity import NodeId
from clusterkit.core.gossip.members import REPLACED
from clusterkit.core.gossip.protocol import events
from clusterkit.core.gossip.protocol.chunks import GotPiece, LargeMessages, Piece
from clusterkit.core.gossip.protocol.events import Effect, Event
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.protocol.messages import Closed, Hello, RingMessage, pack, unpack
from clusterkit.core.gossip.release_check import ReleaseCheck
from clusterkit.core.gossip.state_directory import StateDirectory
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.link import Link
from clusterkit.core.wire.channel import Reason
from clusterkit.errors import (
    ClusterError,
    JoinError,
    NameConflict,
    NotConverged,
    NotInRing,
    OldIncarnation,
    ProtocolError,
    UnsupportedPayload,
    WrongNode,
    WrongRing,
)
from clusterkit.runtime import Tasks, now, rng, until
from clusterkit.runtime.stepper import Stepper

logger = logging.getLogger("clusterkit.ring")

REDIAL = 0.8
"""Seconds between two dials of a missing seed, or of a member that is down."""
REDIALLED = 3
"""The most seeds, and the most members, that are redialled each time."""
_NOT_THERE = (ConnectionRefusedError, NotInRing, WrongRing, WrongNode)
_SAVE_AFTER = 1.0  # seconds after a change
_ASK_AGAIN = 0.2  # seconds until members that differ are asked again
_CATCH_UP = 2.0  # seconds; in a ring that keeps changing, two members may never have the same state


class MembershipDriver:
    """Drives one incarnation in one ring. ``upward`` is called with the effects that do not concern links."""

    def __init__(
        self, kernel: Kernel, membership: Membership, state_directory: StateDirectory, upward: Callable[[Effect], None]
    ) -> None:
        self.membership = membership
        self.stepped = asyncio.Event()
        """Set after each step."""
        self._kernel = kernel
        self._state_directory = state_directory
        self._upward = upward
        self._tasks = Tasks(f"ring/{kernel.id.name}")
        self._stepper = Stepper(
            membership, self._carry_out, next_deadline=lambda: membership.next_deadline, on_deadline=self._tick
        )
        self._packed: tuple[RingMessage, bytes] | None = None  # the last message that was packed, with its bytes
        self._ticked_at = 0.0  # earlier signs of life were reported then, or are older than what the detector awaits
        self._saved: int | None = None  # the digest of the state in the file
        self._saving: asyncio.Task[None] | None = None  # the task that waits to save; None once it begins to write
        self._redialling: asyncio.Task[None] | None = None  # runs while a member is down
        self._pieces: dict[str, LargeMessages] = {}  # large messages in transit, by peer; dropped with the connection
        self._releases = ReleaseCheck(kernel, self._tasks, self._admit)  # previous_release: unmarked handshake

    def step(self, event: Event) -> None:
        """Pass ``event`` to the membership state machine, and carry out the resulting effects.

        Raises `UsageError` if the event asks for a change that is not possible.
        """
        self._stepper.step(event)
        if self._stepper.is_closed:
            return
        self.stepped.set()
        if self._state_directory.keeps and self._saving is None and self._saved != self.membership.digests[0]:
            self._saving = self._tasks.spawn(self._save_soon(), "save")

    async def catch_up(self, name: str, deadline: float) -> None:
        """Wait briefly until a peer is a member with the same state as this node. Raises nothing at the deadline."""
        ring = self.membership
        deadline = min(deadline, now() + _CATCH_UP)
        while (name not in ring.members or name in ring.disagreeing) and ring.stopped is None and now() < deadline:
            self.step(events.RequestDigests())
            await asyncio.sleep(min(_ASK_AGAIN / 4, deadline - now()))

    async def converged(self, timeout: float) -> None:
        """Wait until every live member confirms that it has the same state as this node; raises `NotConverged`."""
        deadline = now() + timeout
        self.step(events.RequestDigests())
        while differ := self.membership.disagreeing:
            self.stepped.clear()
            try:
                await until(min(deadline, now() + _ASK_AGAIN), self.stepped.wait())
            except TimeoutError:
                if now() >= deadline:
                    raise NotConverged(f"members still differ after {timeout:g} s: {', '.join(differ)}") from None
                self.step(events.RequestDigests())

    def _carry_out(self, effect: Effect) -> None:
        links = self._kernel.links
        match effect:
            case events.Send(name=name, message=message):
                if (link := links.get(name)) is not None:
                    self._send(link, message)

            case events.KeepLink(node=node):
                links.link_to(node)
            case events.SetVerdict(name=name, why=why):
                if (link := links.get(name)) is not None:
                    link.judge(why)
                if why is not None and (self._redialling is None or self._redialling.done()):
                    self._redialling = self._tasks.spawn(self._redial(), "redial")
            case events.CheckLink(name=name):
                if (link := links.get(name)) is not None and link.connection is not None:
                    link.connection.expect_answer()
            case events.DialNow(name=name):
                if (link := links.get(name)) is not None:
                    link.hurry()
            case events.EndLink(name=name, gone=gone):
                self._tasks.spawn(self._forget(name, gone=gone), f"forget {name}")

            case _:
                self._upward(effect)

    def _send(self, link: Link, message: RingMessage) -> None:
        try:
            packed = self._pack(message)
        except UnsupportedPayload as error:
            logger.error(
                "the state of ring %s is too large to send to %s: %s", self._kernel.links.me.ring, link.peer.name, error
            )
            return
        if LargeMessages.fits(packed):
            self._kernel.send_ring(link, packed)
            return
        for piece in self._pieces.setdefault(link.peer.name, LargeMessages()).split(packed):
            self._kernel.send_ring(link, pack(piece))

    def _pack(self, message: RingMessage) -> bytes:
        """Pack a message, once for all its recipients."""
        if self._packed is None or self._packed[0] is not message:
            self._packed = message, pack(message)
        return self._packed[1]

    async def _forget(self, name: str, *, gone: bool) -> None:
        links = self._kernel.links
        if gone:
            await links.release(name, now() + self._kernel.config.drain_timeout)
        else:
            await links.drop(name, now() + self._kernel.config.drain_timeout)
        self._link_to_member(name)  # it may have been inserted again in the meantime

    def _link_to_member(self, name: str) -> None:
        member = self.membership.members.get(name)
        if member is not None and not self._stepper.is_closed and self.membership.stopped is None:
            self._kernel.links.link_to(member.node).judge(member.verdict)

    async def _redial(self) -> None:
        """Dial the members that are down sooner than the backoff of their links would.

        A member that restarts without seeds waits only briefly for a dial, and then creates a second store.
        """
        chance, links = rng(f"down:{self._kernel.id.name}"), self._kernel.links
        while down := [name for name, member in self.membership.members.items() if member.verdict is not None]:
            await asyncio.sleep(REDIAL)
            for link in filter(None, map(links.get, chance.sample(down, min(len(down), REDIALLED)))):
                link.hurry()

    def _tick(self) -> None:
        # Any record from a member answers a probe, so report the latest record before the detector judges.
        since, self._ticked_at = self._ticked_at, now()
        for name in self.membership.awaited:
            if (link := self._kernel.links.get(name)) is not None and link.heard_at >= since:
                self.step(events.SignOfLife(name, link.heard_at))
        self.step(events.Tick())

    # -- the state file

    async def _save_soon(self) -> None:
        await asyncio.sleep(_SAVE_AFTER)
        self._saving = None
        await self._save()

    async def _save(self) -> None:
        self._saved = self.membership.digests[0]
        ring_id, incarnation = self._kernel.links.me.ring, self._kernel.id.incarnation
        await self._state_directory.save(ring_id, incarnation, self.membership.ring.full())

    async def aclose(self, *, save: bool) -> None:
        """Stop handling events. With ``save``, write unsaved state to the file."""
        self._stepper.close()
        await self._tasks.aclose()
        if save and self._saved != self.membership.digests[0]:
            await self._save()

    # -- from the kernel

    def link_needed(self, name: str) -> None:
        """Dial the new member ``name`` now rather than at its scheduled turn, because a message for it is waiting."""
        if self.membership.is_waiting(name):
            self._link_to_member(name)

    def link_opened(self, link: Link) -> None:
        """Handle a link that opened."""
        self._releases.opened(link)

    def _admit(self, link: Link, held: list[bytes]) -> None:
        self.step(events.LinkOpened(link.peer.name))
        for payload in held:
            self.ring_message(link, payload)

    def link_lost(self, link: Link) -> None:
        """Handle a link that closed."""
        self._pieces.pop(link.peer.name, None)
        self.step(events.LinkLost(link.peer.name))

    def ring_message(self, link: Link, payload: bytes) -> None:
        """Handle a ring message; one that cannot be read is reported as a dead letter."""
        if self._releases.holds(link, payload):
            return
        try:
            message = self._assemble(link, unpack(payload))
        except ProtocolError as error:  # only the payload is bad: its signature was good
            self._kernel.dead(self._kernel.id, "ring", f"{error}, from {link.peer.name}", "no", "unreadable")
            return
        if message is None:
            return
        if isinstance(message, Hello):
            link.moved(message.node)
        self.step(events.MessageReceived(link.peer.name, link.peer.incarnation, message))

    def _assemble(self, link: Link, message: RingMessage) -> RingMessage | None:
        """Return the message itself, or the large message that this piece completes.

        Return None for any other piece, and for the acknowledgement of a piece.
        """
        if not isinstance(message, (Piece, GotPiece)):
            return message
        pieces = self._pieces.setdefault(link.peer.name, LargeMessages())
        if isinstance(message, GotPiece):
            for following in pieces.acknowledged(message):
                self._kernel.send_ring(link, pack(following))
            return None
        self._kernel.send_ring(link, pack(GotPiece(message.index)))
        whole = pieces.receive(message)
        return unpack(whole) if whole is not None else None

    def unreached(self, dialled: NodeId, error: OSError | ClusterError) -> None:
        """Handle a dial of a member that failed."""
        # A member that knows a later incarnation of this name refuses the handshake, and so cannot send `Closed`.
        if isinstance(error, OldIncarnation) and error.known and self.membership.settled:
            self.step(events.MessageReceived(dialled.name, dialled.incarnation, Closed(0, error.known)))
            return
        if isinstance(error, NameConflict):
            self.step(events.NameTaken())

        refused = isinstance(error, _NOT_THERE)
        if refused:
            self._kernel.links.on_absent(dialled)
        why = f"{REPLACED}: {error}" if isinstance(error, WrongNode) else why_unreached(error)
        self.step(events.ConnectFailed(dialled, why, refused))

    def link_parted(self, link: Link, reason: Reason) -> None:
        """Handle a goodbye. ``DROP`` only means that the peer no longer counts this node as a member."""
        if reason is Reason.DROP:
            return
        self.step(events.GoodbyeReceived(link.peer.name, link.peer.incarnation, reason is Reason.LEAVE))

    def link_refused(self, link: Link, error: JoinError) -> None:
        """Log that a node which is not a member refuses this node."""
        logger.warning("node %s refuses this node: %s", link.peer.name, error)


def why_unreached(error: OSError | ClusterError) -> str:
    """Return a short, readable reason. For an operating system error, this is its text without Python's prefix."""
    is_builtin = type(error).__module__ == "builtins"  # TLS errors have numbers of their own
    if isinstance(error, OSError) and is_builtin and error.errno is not None and error.errno > 0:
        return os.strerror(error.errno).lower()
    return str(error) or type(error).__name__
