"""The receiving side of large messages: answers their announcements and collects their pieces.

One message per peer is assembled at a time, and a message that exceeds this node's limit is refused. A message for an
actor is accepted only while the mailbox has room for it, so a flood of large messages waits at the senders.
"""

from typing import Any

from clusterkit.base.system.heap import reserve
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.starting import Starting
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.wire.messages import pack_reply
from clusterkit.core.wire.outgoing import Lane, Notice
from clusterkit.core.wire.pieces import MAX_SEGMENTS, Assembly, check_envelope
from clusterkit.errors import ProtocolError

PIECES = "clusterkit.pieces"  # the service name for announcements and pieces
WIDE = "clusterkit.wide"  # the service name for the announcement of a wide payload
BEGIN, PIECE = "begin", "piece"
UNNUMBERED = 0  # the ``id`` of a piece that gets no reply


class LargeReceiver:
    """The large messages that one node is receiving."""

    def __init__(self, endpoint: KernelEndpoint, starting: Starting) -> None:
        self._starting = starting
        self._endpoint = endpoint
        self._assemblies: dict[Link, Assembly] = {}  # at most one incoming message for each link
        self._moved_at = 0.0

    def __len__(self) -> int:
        return len(self._assemblies)

    def has_moved(self, since: float) -> bool:
        """Return whether a message is being received, and a piece or an announcement has arrived after ``since``."""
        return bool(self._assemblies) and self._moved_at > since

    def asked(self, link: Link, number: int, handler: str, args: bytes, *, is_wide: bool) -> None:
        """Answer an announcement or a piece; raises `ProtocolError` for an invalid announcement."""
        self._moved_at = self._endpoint.now()
        answer = self._add(link, args) if handler == PIECE else self._begin(link, *_announcement(args), is_wide)
        if number != UNNUMBERED:
            link.send_always(Notice(pack_reply(number, encode(answer)), Lane.REPLY))

    def _begin(self, link: Link, to: str | int | None, size: int, sizes: list[list[int]], is_wide: bool) -> bool | int:
        """Answer an announcement: whether there is room now, or this node's size limit if the message exceeds it."""
        self.discard(link)
        if max(size, sum(sum(segments) for segments in sizes)) > self._endpoint.max_message:
            return self._endpoint.max_message
        if to is not None and not self._has_room(link, to):
            return False
        self._assemblies[link] = Assembly(sizes, reserve, is_wide=is_wide)
        return True

    def _has_room(self, link: Link, to: str | int) -> bool:
        inbox = self._endpoint.find(to)
        return not self._starting.is_full(link) if inbox is None else inbox.has_room_for_large(link.peer.name)

    def _add(self, link: Link, piece: bytes) -> bool:
        assembly = self._assemblies.get(link)
        if assembly is not None and not assembly.add(piece):
            self.discard(link)  # so that the reply to a later piece reports it
        return link in self._assemblies

    def complete(self, link: Link, envelope: list[Any]) -> list[Any] | None:
        """Return the message of an envelope, filled with the pieces that came before it. Raises `ProtocolError`.

        Returns None if the pieces are gone, for example because their session has ended.
        """
        check_envelope(envelope)
        assembly = self._assemblies.pop(link, None)
        return None if assembly is None else assembly.fill(envelope)

    def unreachable(self, link: Link) -> None:
        """Free the pieces of a large message from a peer that is down.

        If all pieces have arrived, they are kept, because the sender's method may have returned already.
        """
        if link in self._assemblies and not self._assemblies[link].is_complete:
            self.discard(link)

    def discard(self, link: Link) -> None:
        """Free the pieces of a peer."""
        self._assemblies.pop(link, None)


def _announcement(args: bytes) -> tuple[str | int | None, int, list[list[int]]]:
    try:
        fields = decode(args)
    except PayloadError:
        fields = None
    match fields:
        case [str() | int() | None as to, int(size), [_] | [_, _] as sizes] if all(map(_are_sizes, sizes)):
            return to, size, list(sizes)
    raise ProtocolError("invalid announcement of a large message", proven=True)


def _are_sizes(sizes: Any) -> bool:
    return type(sizes) is list and 0 < len(sizes) <= MAX_SEGMENTS and all(type(n) is int and n > 0 for n in sizes)
