"""The receiving side of large messages: answers their announcements and collects their pieces.

Only one message per peer is assembled at a time, and none that exceeds this node's limit. A message for an actor is
accepted only while the mailbox has room for it, so a flood of large messages waits at the senders.
"""

from typing import Any

from clusterkit.errors import ProtocolError
from clusterkit.kernel.large_memory import reserve
from clusterkit.kernel.router import Router
from clusterkit.transport.link import Link
from clusterkit.wire.messages import pack_reply
from clusterkit.wire.payload import PayloadError, decode, encode
from clusterkit.wire.pieces import MAX_SEGMENTS, Assembly, check_envelope
from clusterkit.wire.session import Lane, Notice

PIECES = "clusterkit.pieces"  # the service name for announcements and pieces
BEGIN, PIECE = "begin", "piece"


class LargeReceiver:
    """The large messages that one node is receiving."""

    def __init__(self, kernel: Router) -> None:
        self._kernel = kernel
        self._assemblies: dict[Link, Assembly] = {}

    def __len__(self) -> int:
        return len(self._assemblies)

    def asked(self, link: Link, number: int, handler: str, args: bytes) -> None:
        """Answer an announcement or a piece; raises `ProtocolError` for an invalid announcement."""
        answer = self._add(link, args) if handler == PIECE else self._begin(link, *_announcement(args))
        link.send_always(Notice(pack_reply(number, encode(answer)), Lane.REPLY))

    def _begin(self, link: Link, to: str | int | None, size: int, sizes: list[list[int]]) -> bool | int:
        """Return whether there is room now, or the limit if the message exceeds it."""
        self.discard(link)
        if max(size, sum(sum(segments) for segments in sizes)) > self._kernel.max_message:
            return self._kernel.max_message
        if to is not None and (inbox := self._kernel.find(to)) is not None and not inbox.has_room_for_large():
            return False
        self._assemblies[link] = Assembly(sizes, reserve)
        return True

    def _add(self, link: Link, piece: bytes) -> bool:
        assembly = self._assemblies.get(link)
        return assembly is not None and assembly.add(piece)

    def complete(self, link: Link, envelope: list[Any]) -> list[Any] | None:
        """Return the message of an envelope, or None if its pieces were lost with a session. Raises `ProtocolError`."""
        check_envelope(envelope)
        assembly = self._assemblies.pop(link, None)
        return None if assembly is None else assembly.fill(envelope)

    def unreachable(self, link: Link) -> None:
        """Free the pieces of a peer that is down, unless all have arrived: its sender may already have returned."""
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
