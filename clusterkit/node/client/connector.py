"""Sends the requests of a client to a member, and fails over to another one.

Rules:

- A request is sent again only if it certainly was not executed, or if repeating it cannot apply it twice (see
  `clusterkit.node.client.protocol`). Otherwise its caller gets the error, with ``executed="maybe"``.
- Once an attempt may have been executed, every later error of the request says "maybe" too.
- A client leaves a member that says twice in a row that it is cut off, but only for a member that is not.
- A client connects to a member that is in its setup only if no other member that it knows accepts it within a second.
- After it has left a member that seems cut off, it sends no message until that member has handed its backlog over.
- A member is identified by its name and incarnation. A seed may be a second address of a member, or a load balancer.
- A client stays with the ring that it first connected to. If it names a database, it checks that each new member uses
  that database.
"""

import asyncio
import logging
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Any, Self

from clusterkit.base.identity import format_host_port
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.kernel.turns import TIME_WAS_UP, inherited
from clusterkit.core.transport.base import Network
from clusterkit.core.transport.racing import Address, connect_first
from clusterkit.core.transport.secret_files import FileVersions
from clusterkit.core.transport.tcp import TcpNetwork
from clusterkit.core.transport.tls import TLS
from clusterkit.errors import (
    CallError,
    CallTimeout,
    ClusterError,
    ConfigError,
    JoinError,
    LinkFull,
    MailboxFull,
    NodeDown,
    NoQuorum,
    OperationError,
    StoreError,
    WrongDatabase,
)
from clusterkit.hooks import Headers
from clusterkit.node.client.carrier import Carrier
from clusterkit.node.client.connection import ClientConnection
from clusterkit.node.client.protocol import DEDUPLICATED, HARMLESS, MOVED, ONE_WAY, ORDERED, HelloReply
from clusterkit.node.client.target import Target, addresses_of, unreachable
from clusterkit.runtime import NoThread, Tasks, in_thread, now, until
from clusterkit.services.store.sql.url import PostgresUrl

logger = logging.getLogger("clusterkit.client")

SLACK = 1.0
"""Seconds that a request waits beyond its timeout. The member's own error is more exact than a timeout here."""
PAUSE = 0.1
"""Seconds between two attempts."""
_SERVER_PAUSE = 0.5  # seconds between two attempts to connect that may each open a connection to PostgreSQL
_MAX_REQUESTS = 1_000  # under way; the others wait here, in order
_REFRESH = 5.0  # seconds between two requests for the members
_REST = 10.0  # further seconds after finding that all members are cut off, as in an outage of their database
_SEARCH = 1.0  # seconds to look for a member that has finished its setup
_MAX_FORMER = 8  # addresses that are kept of members which seem to be down: they may be beyond a network split
_MIN_TIMEOUT = 0.001  # seconds

Settle = Callable[[float], Awaitable[Any]]


class Connector:
    """Keeps the current connection of a client, and sends its requests.

    ``kernel`` has the client's settings, and checks that the client is used in its own event loop.

    Each main connector has a *spare*: a second connector, made with ``main``, through which `hedged` and `quickest` ask
    another member without a fail-over. The spare tries the main connector's member last.
    """

    hello: HelloReply
    """Set by `open`, and by each later connection."""

    def __init__(self, target: Target, kernel: Kernel, network: Network, main: "Connector | None" = None) -> None:
        self.kernel = kernel
        self.tasks = Tasks(kernel.id.name)
        self.attempts = Tasks(kernel.id.name, logged=False)  # racing requests, whose errors may go unused
        self.connection: ClientConnection | None = None
        self.carrier = Carrier(self.tasks, self.current, kernel.config.call_timeout)
        self._target = target
        self._network = network
        self._main = main or self
        self._spare = None if main else Connector(target, kernel, network, self)
        self._dialling: asyncio.Task[ClusterError | None] | None = None
        self._asking: asyncio.Task[None] | None = None  # asks the member whether the client should stay with it
        self._reported: ClientConnection | None = None  # the connection after which a wrong database was last logged
        self._members: list[str] = []  # addresses, the latest first
        self._pause = _SERVER_PAUSE if isinstance(target.database, PostgresUrl) else PAUSE
        self._places = _MAX_REQUESTS  # free places; 0 while a request waits. A semaphore makes a call 5 % slower.
        self._line: OrderedDict[asyncio.Future[None], None] = OrderedDict()  # the requests that wait for a place

    # -- connecting

    async def open(self) -> None:
        """Connect to a member for the first time.

        A failed attempt is repeated only if a member is starting or stopping, or runs on this machine.
        """
        deadline = now() + self.kernel.config.call_timeout
        while (error := await self._dial()) is not None:
            is_expected = isinstance(error, NodeDown) and await self._target.has_local_members()
            if not (is_expected or (isinstance(error, JoinError) and error.retryable)) or now() >= deadline:
                raise error
            await asyncio.sleep(self._pause)
        if self._target.has_other_machines:
            self.tasks.spawn(self._follow_members(), "members")

    async def _follow_members(self) -> None:
        """Refresh the members' addresses periodically, and switch to another member if this one is cut off.

        The addresses let the client reconnect after its seeds are gone.
        """
        while True:
            await asyncio.sleep(_REFRESH)
            if (connection := self._usable()) is not None:
                was_cut_off = connection.hello.is_cut_off
                with suppress(ClusterError):
                    await connection.greet()
                    self._note_members(connection.hello.members)
                    if was_cut_off and connection.hello.is_cut_off and await self._dial(instead_of=connection):
                        await asyncio.sleep(_REST)

    def _note_members(self, alive: list[str]) -> None:
        self._members = list(dict.fromkeys([*alive, *self._members]))[: len(alive) + _MAX_FORMER]

    @property
    def is_connected(self) -> bool:
        """Whether there is a usable connection."""
        return self.connection is not None and self.connection.is_usable

    def _usable(self) -> ClientConnection | None:
        """Return the connection if it is usable, or None where `current` would wait or raise an error."""
        connection = self.connection
        if connection is not None and connection.is_usable and not self.kernel.home.is_closed:
            return connection
        return None

    async def current(self, deadline: float) -> ClientConnection:
        """Return a usable connection, waiting until ``deadline`` if there is none yet.

        Raises `NodeDown` and `WrongDatabase`.
        """
        error: ClusterError | None = None
        while True:
            self.kernel.home.check()
            if self.connection is not None and self.connection.is_usable:
                return self.connection
            if isinstance(error, WrongDatabase) and deadline != inf:  # a stream waits until its own members are back
                raise WrongDatabase(str(error)) from error
            if now() >= deadline:
                raise unreachable(str(error) if error else f"no member of {self._target} answered in time") from error
            error = await self.reconnect(deadline, self._pause if error else 0.0) or error

    async def reconnect(self, deadline: float, delay: float = 0.0) -> ClusterError | None:
        """Try once to connect to each member, or wait for the attempt that is already under way.

        Return the attempt's error if the attempt fails before ``deadline``, and otherwise None.
        """
        if self._dialling is None or self._dialling.done():
            self._dialling = self.tasks.spawn(self._dial(delay), "dial")
        dialling = self._dialling
        await asyncio.wait({dialling}, timeout=None if deadline == inf else deadline - now())
        return dialling.result() if dialling.done() and not dialling.cancelled() else None

    async def _dial(self, delay: float = 0.0, instead_of: ClientConnection | None = None) -> ClusterError | None:
        """Try once to connect to each member. Return None on success, or an error if no member accepts this client.

        If the connection ``instead_of`` is given, look for another member that is not cut off. That connection stays in
        use meanwhile.
        """
        await asyncio.sleep(delay)
        await self._reload_certificates()

        # List the addresses. The member that the client has used so far comes last.
        former = self._main.connection
        ring = self._target.group or (former.hello.ring if former else "")
        failures: dict[Address, Exception] = {}
        try:
            keys = await self._target.find(self._main._members)  # noqa: SLF001 - of this class
        except ClusterError as error:
            return error
        except NoThread as error:
            return unreachable(f"cannot look for the members of {self._target}: {error}")
        addresses = list(keys)
        if self.connection is not None and instead_of is None:
            self.connection.retire("it is unreachable")
        if former is not None:
            addresses.sort(key=lambda address: address in former.addresses)

        async def connect(host: str, port: int, instead_of: ClientConnection | None = instead_of) -> ClientConnection:
            try:
                return await self._connect(host, port, ring, keys[host, port], instead_of)
            except (OSError, ClusterError) as error:
                failures[host, port] = error
                raise OSError from None  # `connect_first` goes on to the next address only after this class

        try:
            connection, others = await connect_first(addresses, connect)
        except OSError:
            failure = self._explain(failures)
            if isinstance(failure, WrongDatabase) and former is not None and former is not self._reported:
                self._reported = former
                logger.warning("%s", failure)
            return failure

        if (first := connection).hello.is_starting:
            with suppress(OSError):  # including a timeout
                connection, _ = await until(now() + _SEARCH, connect_first(others, partial(connect, instead_of=first)))
                first.abort()
        self._move_to(connection, is_cut_off=instead_of is not None)
        return None

    def _move_to(self, connection: ClientConnection, *, is_cut_off: bool) -> None:
        left, self.connection, self.hello = self.connection, connection, connection.hello
        self._note_members(self.hello.members)
        if left is None:
            return
        is_reachable = is_cut_off or left.is_usable or left.is_suspected
        left.retire("it is cut off")
        if left.run == connection.run:
            connection.succeed(left)
        elif is_reachable:  # waiting for a member that has died or frozen would only prolong the fail-over
            self.carrier.take_over(left)

    async def _reload_certificates(self) -> None:
        """Read the TLS files again if they have changed, because the members may no longer accept the old files."""
        network = self._network
        if isinstance(network, TcpNetwork) and (tls := network.tls) and (files := tls.files) and files.are_regular:
            with suppress(ConfigError, OSError):  # the files may be in the middle of a rotation
                if await in_thread(partial(FileVersions.of, files.paths)) != files:
                    read = partial(TLS.from_files, *files.paths, verify_names=tls.verify_names)
                    network.set_tls(await in_thread(read))

    async def _connect(
        self, host: str, port: int, ring: str, keys: tuple[bytes, ...], instead_of: ClientConnection | None
    ) -> ClientConnection:
        config = self.kernel.config
        connection = await ClientConnection.open(
            host, port, ring=ring, keys=keys, network=self._network, config=config, tasks=self.tasks
        )
        hello = connection.hello
        if instead_of is not None and (hello.is_cut_off or hello.is_starting or connection.run == instead_of.run):
            connection.abort()
            raise unreachable("it is cut off")
        try:
            await self._target.check_member(connection, config)
        except BaseException:
            connection.abort()
            raise

        # A handover must find this very member again, which the address of a load balancer does not promise.
        announced = [member for member in connection.hello.members if member.startswith(f"{connection.member.name}@")]
        connection.addresses |= dict.fromkeys(addresses_of(announced))
        return connection

    def _explain(self, failures: dict[Address, Exception]) -> ClusterError:
        """Return one error for all failed attempts to connect.

        A refusal says more than a member that is not there. So the error gets the class of a refusal, if there is any.
        """
        reasons = "; ".join(
            f"{format_host_port(*address)}: {getattr(error, 'strerror', None) or error}"
            for address, error in failures.items()
        )
        message = f"cannot connect to {self._target}: {reasons}"
        refusals = sorted((e for e in failures.values() if isinstance(e, JoinError)), key=lambda e: not e.retryable)
        unchecked = [e for e in failures.values() if isinstance(e, (ConfigError, StoreError, NoQuorum))]
        if unchecked and not refusals:
            return unchecked[0]  # the cause is then the database, not the members
        failure = type(refusals[0])(message) if refusals else unreachable(message)
        failure.__cause__ = next(iter(refusals or failures.values()), None)
        return failure

    # -- requests

    async def request(
        self,
        operation: str,
        *arguments: Any,
        timeout: float | None = None,
        urgent: bool = False,
        settle: Settle | None = None,
        limit: float = inf,
        headers: Headers = None,
    ) -> Any:
        """Let a member perform an operation. An ``urgent`` request does not wait behind the client's others.

        The member gets at most ``limit`` seconds of the timeout, which leaves the rest for a fail-over. If the
        connection is lost and the operation may have happened, ``settle`` is called with the deadline to repeat the
        operation. Raises the operation's error, or a `CallError` if no member has answered.
        """
        kernel = self.kernel
        kernel.home.check_sender()
        deadline = inherited(kernel.now() + (kernel.config.call_timeout if timeout is None else timeout))[0]
        if urgent:
            return await self._request(operation, arguments, deadline, settle, limit)
        if self._places:
            self._places -= 1
        else:
            await self._wait_for_place(deadline)
        try:
            return await self._request(operation, arguments, deadline, settle, limit, headers)
        finally:
            self._pass_place_on()

    async def _wait_for_place(self, deadline: float) -> None:
        place = self.kernel.loop.create_future()
        self._line[place] = None
        try:
            await until(deadline, place)
        except BaseException as error:
            self._line.pop(place, None)
            if place.done() and not place.cancelled():  # it got the place at the last moment
                self._pass_place_on()
            if not isinstance(error, TimeoutError):
                raise
            raise CallTimeout(f"{_MAX_REQUESTS:,} earlier requests of this client were not answered in time") from None

    def _pass_place_on(self) -> None:
        while self._line:
            place, _ = self._line.popitem(last=False)
            if not place.done():
                place.set_result(None)
                return
        self._places += 1

    async def hedged(self, operation: str, *arguments: Any, limit: float) -> Any:
        """Make a `request` that may be executed twice, and also ask a second member if the first is silent.

        The second member is asked after half of ``limit``. The client stays with its member meanwhile, because a
        fail-over would leave a gap in its subscriptions.
        """
        attempts = [self.attempts.spawn(self.request(operation, *arguments, limit=limit), operation)]
        try:
            done, _ = await asyncio.wait(attempts, timeout=limit / 4)
            if not done and self._spare and (own := self.connection) and not await own.answers(limit / 4):
                spare = self._spare.avoid(own)
                attempts.append(self.attempts.spawn(spare.request(operation, *arguments, limit=limit / 4), operation))
            return await first_result(attempts)
        finally:
            for attempt in attempts:
                attempt.cancel()

    async def quickest(self, operation: str, *arguments: Any) -> "Connector":
        """Send a harmless request through this connector and its spare, and return the connector that succeeds first.

        If the spare wins, this connector's request continues, because a `NoQuorum` error from that request makes the
        client leave its member.
        """

        async def ask(connector: Connector, delay: float) -> Connector:
            await asyncio.sleep(delay)
            await connector.request(operation, *arguments, urgent=True)
            return connector

        if self._spare is None or self.connection is None or not self._members[1:]:
            return self
        ways = (self, 0.0), (self._spare.avoid(self.connection), PAUSE)
        attempts = [self.attempts.spawn(ask(*way), operation) for way in ways]
        try:
            winner = await first_result(attempts)
            attempts.pop(0).add_done_callback(lambda own: own.cancelled() or own.exception())  # nobody awaits it
            # After an outage both may have dialled the same member. The next `avoid` would then interrupt the spare.
            return self if winner.connection and winner.connection.run == self.connection.run else winner
        finally:
            for attempt in attempts:
                attempt.cancel()

    def avoid(self, suspect: ClientConnection) -> Self:
        """Retire this spare connector's connection if it leads to the same member as ``suspect``. Return ``self``.

        The spare then looks for another member.
        """
        if self.connection is not None and self.connection.run == suspect.run:
            suspect.addresses |= self.connection.addresses  # so that the spare does not dial this one first again
            self.connection.retire("it does not answer")
        return self

    async def _request(  # noqa: C901, PLR0912 - a hot path
        self,
        operation: str,
        arguments: tuple[Any, ...],
        deadline: float,
        settle: Settle | None,
        limit: float,
        headers: Headers = None,
    ) -> Any:
        """Send a request until it has a result or may not be repeated, by the rules at the top of this file."""
        may_repeat, is_in_doubt = operation in HARMLESS or operation in DEDUPLICATED, False
        kernel = self.kernel
        is_late = deadline <= kernel.now()
        try:
            while True:
                # Get a connection. During a handover, a message must wait, or it would overtake earlier messages.
                connection = self._usable() or await self.current(deadline)
                if self.carrier.task is not None and operation in ORDERED:
                    if not (await asyncio.wait({self.carrier.task}, timeout=deadline - now()))[0]:
                        raise CallTimeout("this client is still taking earlier messages over from its former member")
                    continue

                # Make one attempt. The first argument tells the member how many seconds it has.
                left = max(deadline - kernel.now(), _MIN_TIMEOUT)
                sent = (min(left, limit), *arguments)
                try:
                    if operation in DEDUPLICATED:
                        reply = await connection.write(operation, sent, left + SLACK, is_repeat=is_in_doubt)
                    else:
                        reply = await connection.request(operation, sent, left + SLACK, headers)
                except (NodeDown, MailboxFull) as error:
                    # The connection has failed, or the gateway has refused. An operation's own error is in `reply`.
                    is_in_doubt |= error.executed != "no"
                    if (is_in_doubt and not may_repeat) or now() >= deadline:
                        raise
                    if is_in_doubt and settle is not None:
                        return await settle(deadline)
                    if isinstance(error, MailboxFull):
                        await asyncio.sleep(PAUSE)
                    continue

                if reply.error is None:
                    if connection.is_left_behind and operation in ONE_WAY and not self._has_returned_to(connection):
                        self.carrier.take_over(connection)  # or the sender's next message could overtake this one
                    return reply.value

                # The member has answered with an error. In two cases the request is sent again.
                if connection.is_left_behind and getattr(reply.error, "reason", None) == MOVED:
                    continue
                if isinstance(reply.error, LinkFull) and operation in HARMLESS and now() < deadline:
                    continue  # the member had no room for the reply
                await self._avoid_if_cut_off(connection, None if is_late else reply.error)
                raise reply.error
        except WrongDatabase as error:
            if is_in_doubt:
                raise NodeDown(str(error), executed="maybe", reason="unreachable") from error
            raise
        except (CallError, NoQuorum, StoreError) as error:
            _amend(error, operation, is_in_doubt=is_in_doubt, is_late=is_late)
            raise

    def _has_returned_to(self, left: ClientConnection) -> bool:
        """Return whether a later connection leads to the same member as ``left``.

        That member keeps the order itself, whereas a handover would resend earlier casts after later casts.
        """
        return self.connection is not None and self.connection is not left and self.connection.run == left.run

    async def _avoid_if_cut_off(self, connection: ClientConnection, error: Exception | None) -> None:
        """Leave a member that cannot reach other members: it may be on the small side of a network split."""
        if not isinstance(error, NoQuorum) or self.hello.has_database or not self._members[1:]:
            return
        if not (connection.one_way and connection.is_usable):
            connection.suspect()
            return
        if self._asking is None or self._asking.done():  # many requests may fail together
            self._asking = self.tasks.spawn(_leave_unless_needed(connection), "should stay")
        await asyncio.wait({self._asking})

    def notify(self, operation: str, *arguments: Any) -> None:
        """Send a request in the background, for an operation that only saves time."""

        async def send() -> None:
            with suppress(ClusterError):
                await self.request(operation, *arguments)

        if not self.kernel.closed:
            self.tasks.spawn(send(), operation)

    async def aclose(self) -> None:
        """Close all connections, and end all tasks of the client."""
        self.kernel.home.close()
        await asyncio.sleep(0)  # a connection's task must have begun, or it would not clean up
        await self.attempts.aclose()
        await self.tasks.aclose()
        if self._spare is not None:
            await self._spare.aclose()


async def _leave_unless_needed(connection: ClientConnection) -> None:
    """Retire the connection to a member that has had no quorum, unless the member advises the client to stay.

    The member advises that if a move would put messages out of order without helping the client.
    """
    with suppress(ClusterError):  # a member that cannot answer is left
        if (await connection.request("handover.should_stay", (SLACK,), SLACK)).result():
            return
    connection.suspect()


async def first_result[T](attempts: list[asyncio.Task[T]]) -> T:
    """Return the result of the first attempt that succeeds. If none does, raise the error of the first in the list."""
    for attempt in asyncio.as_completed(attempts):
        with suppress(ClusterError):
            return await attempt
    return await attempts[0]


def _amend(error: OperationError, operation: str, *, is_in_doubt: bool, is_late: bool) -> None:
    """Change the error of the last attempt so that it describes the whole request, with all its attempts."""
    if is_in_doubt:
        error.executed = "maybe"
    if is_late and isinstance(error, (TimeoutError, NodeDown)):
        error.args = (f"the deadline passed before {operation!r} was sent: {TIME_WAS_UP}",)
