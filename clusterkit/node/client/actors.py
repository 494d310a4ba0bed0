"""Messages from a client to actors, by name and by key. They are packed here, and the member passes them on."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from functools import partial
from typing import Any, NoReturn, TypeVar

from clusterkit.config import Config
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.streams.ends import PULL
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.base import Network
from clusterkit.core.values.payload import UNLIMITED, PayloadError, decode, encode
from clusterkit.core.values.signatures import UNTYPED, Signature
from clusterkit.errors import ClusterError, ConfigError, MailboxFull, NodeDown, RemoteError, UsageError
from clusterkit.hooks import Headers
from clusterkit.node.client.connection import new_identity
from clusterkit.node.client.connector import PAUSE, Connector
from clusterkit.node.client.protocol import NO_KWARGS
from clusterkit.node.client.target import Target
from clusterkit.runtime import Tasks
from clusterkit.services.keyed.actors import Actors, proxy_class
from clusterkit.services.keyed.state.storage import SnapshotStore, check_class_name
from clusterkit.services.store.stores import StoreFactory

A = TypeVar("A", bound=GenServer)


class RelayKernel(Kernel):
    """The kernel of a client. It has no links of its own, and sends each message through the `connector`."""

    is_relay = True

    def __init__(self, target: Target, network: Network, config: Config) -> None:
        super().__init__(*new_identity(), (), network, config)
        self.connector = Connector(target, self, network)
        self._releases = Tasks("streams")  # each ends within a timeout, and immediately when the client closes

    def call(self, address: Address, *message: Any, **options: Any) -> Coroutine[Any, Any, Any]:
        """Call an actor."""
        return self.relay(*_route("call", address), *message, **options)

    def cast(self, address: Address, *message: Any, **options: Any) -> Coroutine[Any, Any, None]:
        """Cast to an actor, and return when the member has taken the message."""
        return self.relay(*_route("cast", address), *message, **options)

    async def info(self, address: Address, value: Any, timeout: float) -> None:
        """Send ``value`` to an actor's ``handle_info``, and return when the member has accepted the value."""
        packed = encode(value, "info", maximum=self.config.message_limit)
        await self.connector.request(*_route("info", address), packed, timeout=timeout)

    async def borrow_end(self, timeout: float) -> tuple[str, Callable[[], object]]:
        """Ask the member to hold the reader's end of a stream for this client.

        Return that end, and a function that releases it. The member also releases the end when this client's connection
        closes.
        """
        number = self.new_number()

        async def release() -> None:
            with suppress(ClusterError):
                await self.connector.request("stream.release", number, urgent=True)

        def release_soon() -> None:
            if not self.closed:
                self._releases.spawn(release(), "close")

        try:
            return await self.connector.request("stream.reader", number, timeout=timeout), release_soon
        except BaseException:
            release_soon()
            raise

    async def relay(  # noqa: PLR0913, PLR0917 - the arguments of `call`, and the operation
        self,
        operation: str,
        where: str | None,
        to: str | int,
        handler: str,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        timeout: float,
        signature: Signature = UNTYPED,
        headers: Headers = None,
    ) -> Any:
        """Send a call or a cast through the member, and return the decoded reply, or None if there is no reply.

        ``where`` and ``to`` identify the actor: either a node and an actor's name, or a class and a key.
        """
        maximum = self.config.message_limit
        packed = encode(args, "args", signature.arguments, UNLIMITED, maximum, in_columns=True)
        named = encode(kwargs, "kwargs", signature.named, UNLIMITED, maximum, in_columns=True) if kwargs else NO_KWARGS
        if handler == PULL:
            reply = await self._pull(operation, (where, to, handler, packed, named), timeout)
        else:
            request = self.connector.request
            reply = await request(operation, where, to, handler, packed, named, timeout=timeout, headers=headers)
        try:
            return None if reply is None else decode(reply, "reply", signature.result, self)
        except PayloadError as error:
            raise RemoteError("PayloadError", f"the reply of {to!r} to {handler!r} cannot be read: {error}") from error

    async def _pull(self, operation: str, arguments: tuple[Any, ...], timeout: float) -> Any:
        """Ask for a batch of a stream, outside the client's limit on requests, because the reply may take hours.

        The request never waits for another member, because the reader's end does not outlive the connection.
        """
        self.home.check()
        while (connection := self.connector.connection) is not None and connection.is_usable:
            try:
                reply = await connection.request(operation, (timeout, *arguments), timeout)
            except MailboxFull:
                await asyncio.sleep(PAUSE)
            else:
                return reply.result()
        raise NodeDown("the stream was cut off, because the client has lost its member", reason="unreachable")


def _route(operation: str, address: Address) -> tuple[str, str | None, str | int]:
    """Return the gateway's operation for a message to an address, and its arguments for the node and the actor."""
    node = address.node
    if node is not None and address.pinned:
        return f"run.{operation}", f"{node.name}#{node.incarnation}", address.to
    return operation, None if node is None else node.name, address.to


class ClientActors:
    """Actors by key, for a client: call it with a class to get its `Actors`."""

    def __init__(self, kernel: RelayKernel, stores: StoreFactory) -> None:
        self._kernel = kernel
        self._stores = stores
        self._known: dict[tuple[type, str], Actors[Any]] = {}

    def __call__(self, cls: type[A], *, name: str | None = None) -> Actors[A]:
        """Return the `Actors` of the class ``cls``. The actors themselves run on the members.

        ``name`` is the name under which the members know the class, if they have given the class a name.
        """
        if not isinstance(cls, type) or not issubclass(cls, GenServer):
            raise ConfigError(f"actors takes a class that is derived from GenServer, not {cls!r:.80}")
        if name is None:
            name = next((name for known, name in self._known if known is cls), cls.__name__)
        if (actors := self._known.get((cls, check_class_name(name)))) is None:
            relay, timeout = self._kernel.relay, self._kernel.config.call_timeout
            call, cast = partial(relay, "key.call", name), partial(relay, "key.cast", name)
            kill = partial(self._kernel.connector.request, "key.kill", name, urgent=True)
            proxy = proxy_class(cls, name, call, cast, kill, self._kernel)
            actors = self._known[cls, name] = Actors(proxy, self, SnapshotStore(self._stores, name, timeout))
        return actors

    def find(self, key: str) -> NoReturn:
        """Raise `UsageError`: only members know the hash ring."""
        raise UsageError(f"a client does not know which member owns the key {key!r:.80}: ask on a Node")
