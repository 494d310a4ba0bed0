"""All links of a node: admits callers, dials peers, and keeps one link for each.

Rules (docs/contributing/wire.md, "Handshake" and "Limits"):

- A caller that the `Acceptor` has authenticated is admitted or refused in the order of the status table.
- The number of sessions that wait for their peers to reconnect is limited.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from typing import Any, Protocol

from clusterkit.base.identity import NodeId
from clusterkit.base.previous_release import ALL_LINKS, OLDEST, why_too_old
from clusterkit.base.tally import RecentCounts
from clusterkit.base.version import RELEASE
from clusterkit.config import Config
from clusterkit.core.transport.acceptor import Acceptor
from clusterkit.core.transport.base import Network, Stream
from clusterkit.core.transport.encrypting import encryption_of
from clusterkit.core.transport.handshaking import close_stream, initiate
from clusterkit.core.transport.link import Link
from clusterkit.core.transport.openings import CROSSING
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.transport.tls import covers
from clusterkit.core.wire.admission import Here, judge, refusal_of_old
from clusterkit.core.wire.channel import Health, Reason
from clusterkit.core.wire.cookies import keys_to_dial_with
from clusterkit.core.wire.handshake import Initiator, Judged, Proven
from clusterkit.core.wire.outgoing import OutboxLimits, Outgoing
from clusterkit.core.wire.proof import NONCE_SIZE, HandshakeStatus, Party, Role
from clusterkit.core.wire.session import Session
from clusterkit.errors import (
    AuthFailed,
    ClusterError,
    CrossedDials,
    JoinError,
    VersionMismatch,
    WrongCertificate,
    WrongDatabase,
)
from clusterkit.runtime import Tasks, entropy, now

_PROBE_TIMEOUT = 2.0  # seconds in which another incarnation of the same name must answer a PING
_DATABASE_TIMEOUT = 2.0  # seconds at most that a handshake waits for the database
_BEFORE_NAME_TAKEN = (HandshakeStatus.VERSION, HandshakeStatus.SELF, HandshakeStatus.RING, HandshakeStatus.OLD_BOOT)
COUNTERS = (
    "accepted",  # connections
    "evicted",  # unauthenticated connections closed to make room
    "refused",  # accepted connections that failed the handshake
    "invalid_checksum",  # proofs and records with a wrong MAC
    "cookie_mismatch",  # our own proofs that another node refused
    "proofs_delayed",  # proofs that waited because of their source's limit
    "sessions_evicted",  # sessions without a connection that were ended to make room
)


class LinkObserver(Protocol):
    """The layer above the links. It receives their messages and is notified of their state changes."""

    def delivered(self, link: Link, messages: list[Any]) -> None:
        """Handle received messages, in order. Raises `ProtocolError` for a malformed one."""

    def opened(self, link: Link) -> None:
        """A connection opened, whichever side dialled."""

    def closed(self, link: Link, why: str, lost: int) -> None:
        """The connection closed, or a session without one ended. ``lost`` messages may not have arrived."""

    def session_ended(self, link: Link, written: list[Outgoing], queued: list[Outgoing], why: str) -> None:
        """The session ended. ``written`` messages may or may not have arrived; ``queued`` ones were never sent."""

    def restarted(self, link: Link) -> None:
        """The peer has a new incarnation. Nothing has been written to it yet."""

    def too_large(self, link: Link, messages: list[Outgoing]) -> None:
        """Queued messages exceed the peer's limit and were withdrawn."""

    def down(self, link: Link, why: str) -> None:
        """The peer cannot be reached."""

    def parted(self, link: Link, reason: Reason) -> None:
        """The peer said goodbye."""

    def unreached(self, link: Link, dialled: NodeId, error: OSError | ClusterError) -> None:
        """A dial failed. The ring decides whether the peer is down."""

    def refused(self, link: Link, error: JoinError) -> None:
        """The peer refuses this node, and another dial will not help."""


class DatabaseCheck(Protocol):
    """Finds out whether a peer uses this node's database or a copy of it; see `clusterkit.services.store.sql.copies`.

    This node writes a new value to its database, and then dials the peer as a client whose name contains that value.
    The peer refuses this *probe* if its own database lacks the value.
    """

    def is_needed(self, host: str, port: int) -> bool:
        """Return whether the node at an address needs a probe."""

    async def write(self, timeout: float) -> str:
        """Write a new value to this node's database, and return the client name with which a probe asks for it."""

    async def is_missing(self, name: str, timeout: float) -> bool:
        """Return whether the client ``name`` is a probe that asks for a value which this node's database lacks."""


class Links:
    """All links of one node or client.

    ``me`` is the identity in this side's proofs; it changes with ring and incarnation. ``keys`` come from
    `prepare_cookies`.
    """

    def __init__(
        self, me: Party, keys: tuple[bytes, ...], network: Network, config: Config, observer: LinkObserver
    ) -> None:
        self.me = replace(me, release=RELEASE)
        self.config = config
        self.observer = observer
        self.leaving = False  # this node is stopping, and refuses new connections and calls; never reset

        # Checks that higher layers install.
        self.unsent_checks: list[Callable[[str], bool]] = []
        """Each says whether a service still holds casts or publications for a peer. If so, no call is urgent."""
        self.on_absent: Callable[[NodeId], object] = lambda _: None
        """Called with a member whose address has answered a dial, but without that member being there."""
        self.probes: DatabaseCheck | None = None  # if set, finds peers that use a copy of this node's database

        self.health = Health(
            ping_after=config.ping_after,
            cut_after=config.cut_after,
            write_stall=config.write_stall,
            record_within=config.record_timeout,
        )
        self.counters: Counter[str] = Counter(dict.fromkeys(COUNTERS, 0))
        self.keys = keys
        self.has_tls = isinstance(network, TcpNetwork) and network.tls is not None
        self.encryption = encryption_of(config.encryption, has_tls=self.has_tls)
        self.plain_callers = RecentCounts[str](
            64
        )  # callers that did not take the offer to encrypt, for `clusterkit status`
        self._network = network
        self._bounds = OutboxLimits(config.outbox_messages, config.outbox_size)
        self._sessions = count(1)  # the numbers of sessions, which only rise

        self._links: dict[str, Link] = {}  # the links to nodes, at most one for each name
        ALL_LINKS.add(self)  # previous_release: aware datetimes
        self.get = self._links.get
        """The link to the node of a name, or None."""
        self._clients: dict[tuple[str, int], Link] = {}  # the links to clients, by name and incarnation
        self._known: dict[str, int] = {}  # the highest known incarnation of each name; it outlives the link
        self._releases: dict[str, tuple[int, str]] = {}  # by name, an incarnation and its release; they outlive it too
        self._detached: dict[Link, None] = {}  # links whose sessions wait for a connection, longest first
        self._lingering: dict[tuple[str, int], asyncio.TimerHandle] = {}  # each forgets a client that stays away

        self.tasks = Tasks(f"links/{me.name}")
        self.acceptor = Acceptor(self, network)
        self._is_renewing = False  # `renew` is saying goodbye, so no new link to a node may start

    # -- the table

    def __iter__(self) -> Iterator[Link]:
        return iter([*self._links.values(), *self._clients.values()])

    def known_incarnation(self, name: str) -> int:
        """Return the greatest incarnation that was proven or announced for a name, 0 for none."""
        return self._known.get(name, 0)

    def learn_incarnation(self, name: str, incarnation: int) -> None:
        """Store an incarnation that its process has announced."""
        self._known[name] = max(incarnation, self._known.get(name, 0))

    def release_of(self, peer: Party | NodeId) -> str:
        """Return the release that a node's incarnation runs, or an empty string while that is unknown."""
        incarnation, release = self._releases.get(peer.name, (0, ""))
        return release if incarnation == peer.incarnation else ""

    def has_previous_peer(self) -> bool:
        """Return whether a peer runs the previous release, whose handshake names none."""
        known = [(self.release_of(link.peer), link.open) for link in [*self._links.values()]]
        return not self.leaving and any(
            release.startswith(OLDEST) or (is_up and not release) for release, is_up in known
        )

    def learn_release(self, peer: Party | NodeId, release: str) -> None:
        """Store the release of a node's incarnation, unless it is empty. One that is too old is then refused."""
        if release:
            self._releases[peer.name] = peer.incarnation, release

    def why_too_old(self, peer: Party | NodeId, named: str = "") -> str:
        """Return why a node is refused for its release, or an empty string. ``named`` comes from its handshake."""
        release = named or self.release_of(peer)
        return release and why_too_old(peer.name, release)

    def link_to(self, node: NodeId) -> Link:
        """Return the link to a node, which is dialled from now on."""
        link = self._links.get(node.name)
        if link is None:
            link = self._links[node.name] = Link(self, node)
        elif not link.open and node.port:
            link.peer = NodeId(node.name, node.host, node.port, link.peer.incarnation)
        link.want()
        return link

    async def forget(self, name: str, why: str) -> None:
        """End the link to a node that left or was removed."""
        if (link := self._links.pop(name, None)) is not None:
            await link.forget(why)

    async def release(self, name: str, deadline: float) -> None:
        """Wait until ``deadline`` for the goodbye of a node that has left, and then forget the node's link."""
        if (link := self._links.get(name)) is not None and not link.parting:
            link.release()
            await link.parted_by(deadline)
            if self._links.get(name) is link and not link.wanted:
                await self.forget(name, "left")

    async def drop(self, name: str, deadline: float) -> None:
        """Close the link to a node that is not a member any more; queued messages are sent until ``deadline``."""
        if (link := self._links.get(name)) is not None and not link.parting:
            await link.part(Reason.DROP, deadline)
            if self._links.get(name) is link:
                del self._links[name]

    def new_session(self) -> Session:
        """Create a session with a number that was never used before."""
        return Session(next(self._sessions), self._bounds)

    def attached(self, link: Link) -> None:
        """Stop counting ``link`` as waiting for a connection, because it has one or has no session to keep."""
        self._detached.pop(link, None)

    def detached(self, link: Link) -> None:
        """Count ``link`` among the links whose session waits for a connection.

        If that exceeds ``session_limit``, end the oldest waiting session of a client, or else the oldest of any peer.
        """
        self._detached[link] = None
        if len(self._detached) > self.config.session_limit:
            clients = (other for other in self._detached if other.role is Role.CLIENT)
            oldest = next(clients, None) or next(iter(self._detached))
            self.counters["sessions_evicted"] += 1
            oldest.end_session("too many sessions wait for their peers")
            if oldest.role is Role.CLIENT:
                self._client_gone((oldest.peer.name, oldest.peer.incarnation))
            else:
                self.tasks.spawn(self._drop_unused(oldest), "drop unused")

    # -- cookies

    def accepts(self, cookie: bytes) -> bool:
        """Return whether a cookie is accepted now."""
        return cookie in self.keys

    def stats(self) -> dict[str, int]:
        """Return all counters by name."""
        listener = self.acceptor.listener
        return {**self.counters, "accept_pauses": listener.pauses if listener is not None else 0}

    def set_keys(self, keys: tuple[bytes, ...]) -> None:
        """Accept other cookies from now on; connections that used a withdrawn cookie are replaced."""
        self.keys = keys
        for link in self:
            link.cookies_changed()

    # -- listening

    async def listen(self, host: str, port: int) -> int:
        """Start accepting connections, and return the port. Raises `ListenError`."""
        return await self.acceptor.listen(host, port)

    def _check_certificate(self, stream: Stream, peer: Party) -> None:
        """Raise `WrongCertificate` if TLS is on and the peer's certificate does not cover its authenticated name."""
        if (names := stream.names) is None or peer.name in names:
            return
        tls = self._network.tls if isinstance(self._network, TcpNetwork) else None
        if not covers(names, peer.name, self.me.ring or peer.ring, tls.names if tls else frozenset()):
            raise WrongCertificate(
                f"the certificate of {peer.name!r} is for {', '.join(sorted(names)) or 'no DNS name'}, not for that name"
            )

    async def judge(self, stream: Stream, caller: Party) -> Judged:
        """Check whether an authenticated caller is accepted, and return the status to answer it with."""
        if caller.role is Role.NODE:
            self._check_certificate(stream, caller)
            if self.why_too_old(caller, caller.release):
                status, stand_in = refusal_of_old(caller, self.me)
                return Judged(status, self.me.incarnation, stand_in)
        here = self._here(caller)
        status = judge(caller, here)
        is_client = caller.role is Role.CLIENT and caller.name.partition(".")[0] != "probe"  # a probe sends no data
        if self.encryption and not caller.share and (self.encryption.is_required or is_client):
            self.plain_callers.add(caller.name if caller.role is Role.NODE else f"a client at {stream.remote}", now())

        # Whether the name is taken shows only by a PING to its other incarnation. That may take seconds, so it is
        # skipped if an earlier rule refuses the caller, and the facts are gathered again afterwards.
        if status not in _BEFORE_NAME_TAKEN and await self._other_incarnation_alive(caller):
            here = replace(self._here(caller), other_incarnation_alive=True)
            status = judge(caller, here)

        # A client may be the probe of another node, which is refused if that node's database is not ours.
        if status is HandshakeStatus.ACCEPT and caller.role is Role.NODE:
            self.learn_incarnation(caller.name, caller.incarnation)
            self.learn_release(caller, caller.release)
        elif (
            status is HandshakeStatus.ACCEPT
            and self.probes
            and await self.probes.is_missing(caller.name, self._database_timeout)
        ):
            status = HandshakeStatus.RING
        return Judged(status, here.known_incarnation if status is HandshakeStatus.OLD_BOOT else self.me.incarnation)

    @property
    def _database_timeout(self) -> float:
        return min(_DATABASE_TIMEOUT, self.config.proof_timeout / 2)

    def _here(self, caller: Party) -> Here:
        node = caller.role is Role.NODE
        link = self._links.get(caller.name) if node else self._clients.get((caller.name, caller.incarnation))
        challenged = link.challenged_at if link is not None and not link.open else None
        active_links = len(self._links) + len(self._clients) - len(self._detached)
        return Here(
            me=self.me,
            known_incarnation=self.known_incarnation(caller.name) if node else 0,
            dialling_it=challenged is not None and now() - challenged < CROSSING,
            leaving=self.leaving,
            encryption=self.encryption,
            full=link is None and active_links >= self.config.link_limit,
        )

    async def _other_incarnation_alive(self, caller: Party) -> bool:
        link = self._links.get(caller.name)
        if link is None or caller.role is not Role.NODE or not link.open or link.peer.incarnation == caller.incarnation:
            return False
        return await link.alive(_PROBE_TIMEOUT)

    async def carry(self, stream: Stream, proven: Proven) -> None:
        """Run an accepted connection until it closes."""
        peer = proven.peer
        if peer.role is Role.CLIENT:
            await self._carry_client(stream, proven)
            return
        link = self._links.get(peer.name)
        if link is None:
            link = self._links[peer.name] = Link(self, NodeId(peer.name, stream.remote, 0, peer.incarnation))
        await link.carry(stream, proven, dialled=False)
        await self._drop_unused(link)

    async def _drop_unused(self, link: Link) -> None:
        """Forget a node that is neither wanted nor connected.

        A link whose session can continue is kept, because the node may be a member that this node has yet to hear of.
        """
        if link.unused and not link.resumable and self._links.get(link.peer.name) is link:
            await self.forget(link.peer.name, "gone")

    async def _carry_client(self, stream: Stream, proven: Proven) -> None:
        peer = proven.peer
        key = (peer.name, peer.incarnation)
        if (timer := self._lingering.pop(key, None)) is not None:
            timer.cancel()
        link = self._clients.get(key)
        if link is None:
            link = self._clients[key] = Link(self, NodeId(peer.name, stream.remote, 0, peer.incarnation), Role.CLIENT)
        await link.carry(stream, proven, dialled=False)
        if not link.unused or self._clients.get(key) is not link:
            return
        if link.resumable:  # the client may reconnect for its answers
            linger = self.config.client_linger
            self._lingering[key] = asyncio.get_running_loop().call_later(linger, self._client_gone, key)
        else:
            await self._forget_client(key)

    def _client_gone(self, key: tuple[str, int]) -> None:
        self.tasks.spawn(self._forget_client(key), "forget client")

    async def _forget_client(self, key: tuple[str, int]) -> None:
        if (timer := self._lingering.pop(key, None)) is not None:
            timer.cancel()
        if (link := self._clients.get(key)) is not None and link.unused:  # it may have reconnected
            del self._clients[key]
            await link.forget("gone")

    # -- dialling

    async def dial(
        self, host: str, port: int, expected: str | None, challenged: Callable[[], None] = lambda: None
    ) -> tuple[Stream, Proven]:
        """Open and authenticate a connection. Raises `OSError`, or a `JoinError` that says why it was refused."""
        await self.check_database(host, port)
        return await self._dial(host, port, expected, challenged, None)

    async def check_database(self, host: str, port: int) -> None:
        """Raise `WrongDatabase` if the node at an address uses a copy of this node's database.

        The check dials that node, so it may also raise the errors of a dial.
        """
        if self.probes is not None and self.probes.is_needed(host, port):
            try:
                await self._probe(host, port)
            except WrongDatabase:  # a failover may have lost the first value
                await self._probe(host, port)

    async def _probe(self, host: str, port: int) -> None:
        try:
            stream, _ = await self._dial(host, port, None, lambda: None, self.probes)
        except JoinError as error:
            if isinstance(error, (AuthFailed, WrongDatabase)):  # the dial itself gets any other refusal too
                raise
        else:
            stream.abort()

    async def _dial(
        self, host: str, port: int, expected: str | None, challenged: Callable[[], None], probes: DatabaseCheck | None
    ) -> tuple[Stream, Proven]:
        for key in keys_to_dial_with(self.keys):  # there is at least one, so `refused` is set below
            try:
                return await self._dial_with(key, host, port, expected, challenged, probes)
            except AuthFailed as error:
                if type(error) is not AuthFailed:
                    raise
                refused = error
        self.counters["cookie_mismatch"] += 1
        raise refused

    async def _dial_with(
        self,
        key: bytes,
        host: str,
        port: int,
        expected: str | None,
        challenged: Callable[[], None],
        probes: DatabaseCheck | None,
    ) -> tuple[Stream, Proven]:
        began = now()
        try:
            async with asyncio.timeout(self.config.connect_timeout):
                stream = await self._network.connect(host, port)
        except TimeoutError:
            raise TimeoutError(f"no answer within {self.config.connect_timeout:g} s") from None

        me = self.me
        if probes is not None:  # only now, so that an address at which nothing listens costs no write
            try:
                me = Party(await probes.write(self._database_timeout), me.incarnation, role=Role.CLIENT)
            except BaseException:
                stream.abort()
                raise

        machine = Initiator(
            me,
            key,
            entropy(NONCE_SIZE),
            expected=expected,
            known_incarnation=self.known_incarnation,
            now=now(),
            timeout=self.config.handshake_timeout,
            encryption=self.encryption,
        )
        try:
            proven = await initiate(stream, machine, me, challenged)
            self._check_certificate(stream, proven.peer)
            if me.role is Role.NODE and (why := self.why_too_old(proven.peer, proven.peer.release)):
                raise VersionMismatch(why)
            self.check_incarnation(me.incarnation, proven.peer)
        except ClusterError as error:
            duration = now() - began
            await close_stream(stream)
            # A peer closes without a word both for a wrong cookie and for a proof that an overloaded node sends too late.
            if type(error) is AuthFailed and duration >= self.config.proof_timeout:
                raise TimeoutError(f"the peer gave up on the handshake after {duration:.0f} s") from error
            raise
        except BaseException:
            stream.abort()
            raise
        if probes is None:
            self.learn_incarnation(proven.peer.name, proven.peer.incarnation)
            self.learn_release(proven.peer, proven.peer.release)
        return stream, proven

    async def dial_seed(self, host: str, port: int, name: str | None = None) -> Link:
        """Dial an address whose node name may be unknown, and return the link, which is open or opening."""
        stream, proven = await self.dial(host, port, name)
        peer = proven.peer
        link = self._links.get(peer.name)
        if link is None:
            link = self._links[peer.name] = Link(self, NodeId(peer.name, host, port, peer.incarnation))
        self.tasks.spawn(self._carry_seed(link, stream, proven), f"seed/{peer.name}")
        return link

    async def _carry_seed(self, link: Link, stream: Stream, proven: Proven) -> None:
        await link.carry(stream, proven, dialled=True)
        await self._drop_unused(link)

    # -- a new incarnation

    async def renew(self, incarnation: int, deadline: float) -> None:
        """Say goodbye to all nodes, and use the new ``incarnation`` from then on."""
        self._is_renewing = True
        try:
            await self.part_all(Reason.DROP, deadline)
        finally:
            self._is_renewing = False
        self.me = replace(self.me, incarnation=incarnation)

    def check_incarnation(self, incarnation: int, peer: Party) -> None:
        """Raise `CrossedDials` if a handshake would link a node to an incarnation of ours that is ending or has ended.

        ``incarnation`` is this node's incarnation at the start of the handshake. Members redial immediately after a
        goodbye. If each member got a new link, a busy node would never finish saying goodbye.
        """
        has_ended = incarnation != self.me.incarnation
        adds_link_while_ending = self._is_renewing and peer.name not in self._links
        if peer.role is Role.NODE and (has_ended or adds_link_while_ending):
            raise CrossedDials(f"{self.me.name} is taking a new incarnation")

    # -- closing

    async def part_all(self, reason: Reason, deadline: float) -> None:
        """Say goodbye to all nodes, including any that connect in the meantime, and forget their links.

        All nodes get their messages before any gets the goodbye, because a node that hears of the goodbye from another
        node closes its link.
        """
        while links := list(self._links.values()):
            await asyncio.gather(*(link.settle(deadline) for link in links))
            await asyncio.gather(*(link.part(reason, deadline) for link in links))
            for link in links:
                if self._links.get(link.peer.name) is link:
                    del self._links[link.peer.name]

    async def aclose(self, reason: Reason, deadline: float) -> None:
        """Stop accepting, say goodbye to all peers, and cancel every task."""
        self.leaving = True
        await self.acceptor.stop_listening()
        await self.part_all(reason, deadline)
        clients = list(self._clients.values())
        await asyncio.gather(*(link.part(reason, deadline) for link in clients))
        self._clients.clear()
        self.acceptor.unproven.abort()
        await self.tasks.aclose()
        for timer in self._lingering.values():  # after `tasks`, which start these timers
            timer.cancel()
