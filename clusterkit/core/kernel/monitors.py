"""Monitors and links: tell a process once that another process has exited, after that process's last message.

On the watching side, a `Monitor` waits for a local process to exit, or for DOWN from a peer. If the peer is down, has
restarted or is unknown, the reason is "noconnection". On the watched side, the process's inbox holds the callbacks.
A link is a monitor in both directions: the side that requested it gets DOWN, and the other side gets EXIT.

DOWN and EXIT are sent in order with calls and casts, so that `Down` arrives after the last message of the process that
exited. A link is created by a single message, because with two monitors one could fail and leave it half made.
"""

from collections.abc import Callable

from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.endpoint import KernelEndpoint
from clusterkit.core.kernel.mailbox import Inbox
from clusterkit.core.transport.link import Link
from clusterkit.core.wire.messages import pack_demonitor, pack_down, pack_exit, pack_link, pack_linked, pack_monitor
from clusterkit.core.wire.outgoing import Lane, Signal
from clusterkit.errors import ClusterError, UsageError

NOPROC = "noproc"
NOCONNECTION = "noconnection"
_UNLINKED = ""  # in place of a reason: the other side removed the link
_MAX_MONITORS = 65_536  # monitors per peer
_REQUEST_LANE = int(Lane.REQUEST)


class Monitor:
    """One monitor of a process. `GenServer.monitor` returns it as an opaque token."""

    __slots__ = ("_callback", "_inbox", "_link", "_linked", "_notice", "_number", "address", "process")

    def __init__(self, address: Address, callback: Callable[[str], None], linked: Inbox | None) -> None:
        self.address = address
        # The process that ``address`` resolved to. For a link to another node, known once that node has replied.
        self.process: Address | None = None
        self._callback: Callable[[str], None] | None = callback
        self._linked = linked  # the process on this side, when it is a link
        self._inbox: Inbox | None = None  # the watched process, if it runs on this node
        self._link: Link | None = None  # the link to the target's node, if that is another node
        self._number = 0  # its key in `_Peer.ours` of that link
        self._notice: Signal | None = None  # the message that asked the peer for it

    def __repr__(self) -> str:
        return f"<Monitor of {self.address}>"

    @property
    def is_live(self) -> bool:
        """Whether the process is still running, as far as this node knows."""
        return self._callback is not None

    def notify(self, reason: str) -> None:
        """Call the callback with the reason, the first time only."""
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(reason)


class _Peer:
    """The monitors between this node and one peer, by number."""

    __slots__ = ("linked", "ours", "theirs")

    def __init__(self) -> None:
        self.ours: dict[int, Monitor] = {}  # this node's monitors of the peer's actors, by our numbers
        self.theirs: dict[int, Inbox] = {}  # the mailboxes that the peer monitors, by its numbers
        self.linked: dict[int, Address] = {}  # for their monitors that are links: the remote process


class Monitors:
    """All monitors of one kernel."""

    def __init__(self, endpoint: KernelEndpoint) -> None:
        self._endpoint = endpoint
        self._peers: dict[Link, _Peer] = {}  # an entry is dropped when the session of its link ends

    # -- the watcher's side

    def watch(self, address: Address, callback: Callable[[str], None], *, linked: Inbox | None = None) -> Monitor:
        """Call ``callback`` with the reason when a process exits: once, and never before this method returns.

        With ``linked``, the inbox of a local process, this is a link: each process learns of the other's exit.
        """
        monitor = Monitor(address, callback, linked)
        if address.node is None:
            self._watch_here(monitor)
        else:
            self._watch_there(monitor)
        return monitor

    def _watch_here(self, monitor: Monitor) -> None:
        inbox = self._endpoint.find(monitor.address.to)
        if inbox is None:
            self._endpoint.loop.call_soon(monitor.notify, NOPROC)
            return
        monitor._inbox = inbox
        monitor.process = Address(None, inbox.serial)
        inbox.watchers[monitor] = monitor.notify
        if (mine := monitor._linked) is not None:
            mine.watchers[monitor] = lambda reason: self._end_of_asker(
                monitor, inbox, Address(None, mine.serial), reason
            )

    def _end_of_asker(self, monitor: Monitor, other: Inbox, asker: Address, reason: str) -> None:
        monitor._callback = None
        if other.watchers.pop(monitor, None) is not None and other.holder is not None:
            other.holder.exited(asker, reason)

    def _watch_there(self, monitor: Monitor) -> None:
        endpoint, address = self._endpoint, monitor.address
        assert address.node is not None

        try:
            link = endpoint.link_to(address, address.node, "monitor")
        except ClusterError:
            link = None
        if link is None or link.down:
            endpoint.loop.call_soon(monitor.notify, NOCONNECTION)
            return

        # Record the monitor under a new number, by which the peer's DOWN names it.
        peer = self._peers.setdefault(link, _Peer())
        if len(peer.ours) >= _MAX_MONITORS:
            raise UsageError(
                f"cannot monitor another actor on {link.peer.name}: the maximum is {_MAX_MONITORS:,} monitors"
            )
        number = monitor._number = endpoint.new_number()
        monitor._link = link
        peer.ours[number] = monitor

        # Ask the peer. For a link between actors, the exit of the local actor must be sent there too.
        if (mine := monitor._linked) is None:
            monitor._notice = self._send(link, pack_monitor(number, address.to))
        else:
            monitor._notice = self._send(link, pack_link(number, address.to, mine.serial))
            mine.watchers[monitor] = lambda reason: self._asker_ended(link, monitor, reason)

    def _asker_ended(self, link: Link, monitor: Monitor, reason: str) -> None:
        monitor._callback = None
        if self._forget_ours(link, monitor._number) is not None:
            link.send_after_replies(Signal(pack_exit(monitor._number, reason), _REQUEST_LANE))

    def unwatch(self, monitor: Monitor) -> None:
        """Remove a monitor: its callback is not called any more."""
        monitor._callback = None
        if monitor._linked is not None:
            monitor._linked.watchers.pop(monitor, None)
        if monitor._inbox is not None:
            monitor._inbox.watchers.pop(monitor, None)
        elif (link := monitor._link) is not None and self._forget_ours(link, monitor._number) is not None:
            self._take_back(link, monitor)

    def _take_back(self, link: Link, monitor: Monitor) -> None:
        """Cancel a remote monitor: withdraw its request if that is still queued, and otherwise send DEMONITOR."""
        if monitor._notice is None or not link.withdraw(monitor._notice):
            self._send(link, pack_demonitor(monitor._number))

    def _forget_ours(self, link: Link, number: int) -> Monitor | None:
        peer = self._peers.get(link)
        return peer.ours.pop(number, None) if peer is not None else None

    def linked(self, link: Link, number: int, serial: int) -> None:
        """Handle LINKED, which says which remote process one of our links has reached."""
        if (peer := self._peers.get(link)) is not None and (monitor := peer.ours.get(number)) is not None:
            monitor.process = Address(link.peer, serial, pinned=True)

    def down(self, link: Link, number: int, reason: str) -> None:
        """Handle DOWN: notify the monitor of a remote process that has exited."""
        if (monitor := self._forget_ours(link, number)) is None:
            return
        if reason == _UNLINKED:
            self.unwatch(monitor)
        else:
            self._tell(monitor, reason)

    @staticmethod
    def _tell(monitor: Monitor, reason: str) -> None:
        if monitor._linked is not None:
            monitor._linked.watchers.pop(monitor, None)
        monitor.notify(reason)

    # -- the watched side

    def asked(self, link: Link, number: int, to: str | int, serial: int | None = None) -> None:
        """Add a monitor that a peer asked for. With ``serial``, it is a link to the peer's process of that number."""
        inbox = self._endpoint.find(to)
        peer = self._peers.setdefault(link, _Peer())
        if inbox is None or len(peer.theirs) >= _MAX_MONITORS:
            self._send(link, pack_down(number, NOPROC if inbox is None else NOCONNECTION))
            return
        peer.theirs[number] = inbox
        inbox.watchers[link, number] = lambda reason: self._ended(link, number, reason)
        if serial is not None:
            peer.linked[number] = Address(link.peer, serial, pinned=True)
            self._send(link, pack_linked(number, inbox.serial))

    def _ended(self, link: Link, number: int, reason: str) -> None:
        if self._forget_theirs(link, number) is not None:
            link.send_after_replies(Signal(pack_down(number, reason), _REQUEST_LANE))

    def _forget_theirs(self, link: Link, number: int) -> tuple[Inbox, Address | None] | None:
        peer = self._peers.get(link)
        inbox = peer.theirs.pop(number, None) if peer is not None else None
        if peer is None or inbox is None:
            return None
        inbox.watchers.pop((link, number), None)
        return inbox, peer.linked.pop(number, None)

    def link_of(self, inbox: Inbox, other: Address) -> object | None:
        """Return the key in ``inbox.watchers`` of a link that the other process made, or None."""
        # Both sides record a link, so search the smaller table: an actor may have thousands of links.
        if other.node is None:
            here = self._endpoint.find(other.to)
            keys = () if here is None else min(inbox.watchers, here.watchers, key=len)
            made = (key for key in keys if isinstance(key, Monitor) and key._linked is here)
            return next((key for key in made if key in inbox.watchers), None)
        link = self._endpoint.links.get(other.node.name)
        linked = self._peers[link].linked if link is not None and link in self._peers else {}
        own = (key[1] for key in inbox.watchers if isinstance(key, tuple))
        numbers = linked if len(linked) < len(inbox.watchers) else own
        return next(((link, n) for n in numbers if linked.get(n) == other and (link, n) in inbox.watchers), None)

    def unlink(self, inbox: Inbox, other: Address) -> None:
        """Undo a link that the other process made with ``inbox``."""
        key = self.link_of(inbox, other)
        if isinstance(key, Monitor):
            self.unwatch(key)
        elif isinstance(key, tuple):
            self._forget_theirs(*key)
            self._send(key[0], pack_down(key[1], _UNLINKED))

    def dropped(self, link: Link, number: int) -> None:
        """Remove a monitor of a peer (DEMONITOR)."""
        self._forget_theirs(link, number)

    def exit(self, link: Link, number: int, reason: str) -> None:
        """Handle EXIT: notify a local process that the remote process linked to it has exited."""
        if (found := self._forget_theirs(link, number)) is not None:
            self._exited(*found, reason)

    @staticmethod
    def _exited(inbox: Inbox, linked: Address | None, reason: str) -> None:
        if linked is not None and inbox.holder is not None:
            inbox.holder.exited(linked, reason)

    @staticmethod
    def ended(inbox: Inbox, reason: str) -> None:
        """Notify all monitors and links of a local process that has exited."""
        watchers, inbox.watchers = inbox.watchers, {}
        for key, callback in watchers.items():
            if isinstance(key, Monitor) and key._linked not in (None, inbox):
                assert key._linked is not None
                key._linked.watchers.pop(key, None)
            callback(reason)

    # -- peers come and go

    def unreachable(self, link: Link) -> None:
        """Fire our monitors and all links on a peer that is down. The peer's monitors of local processes remain."""
        if (peer := self._peers.get(link)) is not None:
            for number in list(peer.ours):
                if (monitor := self._forget_ours(link, number)) is not None:
                    self._tell(monitor, NOCONNECTION)
                    is_link = monitor._linked is not None
                    self._send(link, pack_exit(number, NOCONNECTION) if is_link else pack_demonitor(number))
            for number in list(peer.linked):
                if (found := self._forget_theirs(link, number)) is not None:
                    self._send(link, pack_down(number, NOCONNECTION))
                    self._exited(*found, NOCONNECTION)

    def forget(self, link: Link) -> None:
        """Fire or remove all monitors between this node and a peer whose session has ended."""
        peer = self._peers.pop(link, None)
        if peer is None:
            return
        for monitor in peer.ours.values():
            self._tell(monitor, NOCONNECTION)
        for number, inbox in peer.theirs.items():
            inbox.watchers.pop((link, number), None)
            self._exited(inbox, peer.linked.get(number), NOCONNECTION)

    @staticmethod
    def _send(link: Link, body: bytes) -> Signal:
        notice = Signal(body, _REQUEST_LANE)
        link.send_always(notice)
        return notice
