"""`PortalClient`: the keys of a Portal over the network.

::

    async with PortalClient("127.0.0.1:7777", "127.0.0.2:7777") as portal:  # the next one when one is gone
        item = await portal.get("hosts/one")                                # None, or an Item: .value .version .ttl
        await portal.set("hosts/one", "up", ttl=10)
        await portal.set("hosts/one", "busy", version=item.version)         # or Conflict; version="": only if it is missing
        async with portal.watch("workers/") as changes:                     # KeyPut ..., Synced, then KeyPut and KeyDeleted
            async for change in changes:
                ...

`clusterkit.portal.keys.StoreKeys` has the same methods on a store of this process: for tests, and beside a Portal.
"""

import asyncio
from collections import deque
from typing import Any, Self

from clusterkit.core.backoff import Backoff
from clusterkit.errors import ConfigError, Executed, NoQuorum, PortalDown, UsageError
from clusterkit.portal.catch_up import CatchUp, KeyEvent
from clusterkit.portal.failures import ELSEWHERE, NO_QUORUM, error_of, unpack_item
from clusterkit.portal.items import PortalItem, check_value
from clusterkit.portal.link import Calls, PortalLink, Portals
from clusterkit.portal.messages import proto
from clusterkit.portal.server import DEFAULT
from clusterkit.runtime import Tasks, entropy, now, rng, uninterrupted, until
from clusterkit.store.changes import KeyDeleted, KeyPut, Resynced, StoreEvent, Synced
from clusterkit.store.limits import check_key, check_prefix, check_ttl, check_version
from clusterkit.transport.base import Network
from clusterkit.transport.tcp import TcpNetwork
from clusterkit.transport.tls import TLS

_PAUSE = 0.5  # seconds at most before a request is sent again


class PortalClient:
    """The keys of a Portal: ``async with PortalClient("127.0.0.1:7777") as portal``.

    ``addresses`` are those of one or more Portals of the same ring. It connects to the first when it is needed, and to the next
    one when that is gone, or is on the smaller side of a cut network. Each operation ends within ``timeout`` seconds; it raises
    `PortalDown` if no Portal answered, and else what the store raises: `Conflict`, `ConfigError`, `MessageTooLarge`, `NoQuorum`
    and `StoreError`.

    A write whose Portal dies is sent again. On a ring it is done once. A single Portal that restarts may do it twice: then a
    `Conflict` can come from the write itself, and ``current`` has its value.

    ``network`` is another way to connect than TCP, for tests; it excludes ``tls``.
    """

    def __init__(
        self, *addresses: str, tls: TLS | None = None, timeout: float = 10.0, network: Network | None = None
    ) -> None:
        if tls is not None and network is not None:
            raise ConfigError("tls and network exclude each other: give the TLS settings to the network")
        self._portals = Portals(addresses or (DEFAULT,), network or TcpNetwork(tls))
        self._timeout = timeout
        self._tasks: Tasks | None = None
        self._closed = False
        self._calls: Calls | None = None
        self._connecting = asyncio.Lock()

    def __repr__(self) -> str:
        return f"<PortalClient {self._portals}>"

    @property
    def portals(self) -> str:
        """The addresses, each with the reason if it failed last: ``127.0.0.1:7777 (connection refused)``."""
        return str(self._portals)

    async def __aenter__(self) -> Self:
        """Open the client. It connects with the first request."""
        if self._tasks is not None:
            raise UsageError("a PortalClient is opened once: create a new one")
        self._tasks = Tasks("portal client")
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    @uninterrupted
    async def aclose(self) -> None:
        """Close the connection. Watches have their own, and end by themselves. May be called twice."""
        self._closed = True
        if self._tasks is not None:
            await self._tasks.aclose()

    async def get(self, key: str) -> PortalItem | None:
        """Return the value of a key; None for a missing one."""
        answer = await self._ask(proto.ItemRequest(key=check_key(key)))
        return unpack_item(answer.item) if answer.HasField("item") else None

    async def set(self, key: str, value: str, *, ttl: float | None = None, version: str | None = None) -> str:
        """Write a value and return its version. It expires after ``ttl`` seconds, or stays until it is deleted.

        With the ``version`` of an `PortalItem`, it writes only if the key still has it; with ``""`` only if the key is missing. Else it
        raises `Conflict`, whose ``current`` is the `PortalItem` that is there now, or None.
        """
        request = proto.PutRequest(key=check_key(key), value=check_value(value), ttl=check_ttl(ttl), once=entropy(16))
        answer = await self._ask(_with_version(request, version))
        return str(answer.version)

    async def delete(self, key: str, *, version: str | None = None) -> None:
        """Delete a key; a missing one is no error. With a ``version`` it raises `Conflict` as `set` does."""
        await self._ask(_with_version(proto.DeleteRequest(key=check_key(key), once=entropy(16)), version))

    def watch(self, prefix: str = "") -> "PortalChanges":
        """Watch the keys that begin with ``prefix``: what is there, `Synced`, then each change.

        Use it in ``async with``; see `PortalChanges`.
        """
        return PortalChanges(self._portals, check_prefix(prefix), self._timeout)

    async def _ask(self, request: Any) -> Any:
        """Return the answer of the first Portal that gives one; raise the error that it reports."""
        if self._tasks is None:
            raise UsageError("open the client first: `async with PortalClient(...) as portal:`")
        if self._closed:
            raise UsageError("this PortalClient is closed: create a new one")
        pause = Backoff(_PAUSE / 32, _PAUSE, rng("portal client"))
        executed: Executed = "no"
        failure = ""
        try:
            async with asyncio.timeout(self._timeout):
                while True:
                    calls = await self._connect(self._tasks)
                    before, executed = executed, "maybe"  # until an answer says that it was not done
                    try:
                        answer = await calls.ask(request)
                    except ConnectionError as error:
                        self._portals.skip(calls.link.address, str(error))
                    else:
                        self._portals.answered(calls.link.address)
                        if type(answer) is not proto.ErrorResponse or answer.reason not in ELSEWHERE:
                            break
                        executed = "maybe" if answer.maybe_done else before
                        failure = answer.text if answer.reason == NO_QUORUM else ""
                        self._portals.skip(calls.link.address, answer.text)
                        await calls.aclose()
                    await asyncio.sleep(pause.next())
        except TimeoutError:
            if failure:
                raise NoQuorum(failure, executed=executed) from None
            text = f"no Portal answered within {self._timeout:g} s: {self._portals}"
            raise PortalDown(text, executed=executed) from None
        if type(answer) is proto.ErrorResponse:
            raise error_of(answer)
        return answer

    async def _connect(self, tasks: Tasks) -> Calls:
        async with self._connecting:
            if self._calls is None or self._calls.lost:
                self._calls = Calls(await self._portals.connect(), tasks)
            return self._calls


def _with_version(request: Any, version: str | None) -> Any:
    if check_version(version) is not None:
        request.version = version
    return request


class PortalChanges:
    """A `KeyPut` for each key that is there, then `Synced`, then a `KeyPut` or `KeyDeleted` for each change.

    When its Portal dies it goes on at the next one, and has all that has changed in between. While there is none, the iteration
    waits. A reader that is too slow misses intermediate values, and never the last one of a key. Read it from one task only.
    """

    def __init__(self, portals: Portals, prefix: str, timeout: float) -> None:
        self._portals = portals
        self._prefix = prefix
        self._timeout = timeout
        self._catch_up = CatchUp()
        self._ready: deque[KeyEvent] = deque()
        self._link: PortalLink | None = None
        self._has_begun = False
        self._pause = Backoff(_PAUSE / 32, _PAUSE, rng("portal client"))

    async def __aenter__(self) -> Self:
        """Begin. Raises `PortalDown`, and `UsageError` if this watch was entered before."""
        if self._has_begun:
            raise UsageError("this watch was entered before; call watch() again")
        self._has_begun = True
        try:
            await until(now() + self._timeout, self._connect())
        except TimeoutError:
            raise PortalDown(f"no Portal answered within {self._timeout:g} s: {self._portals}") from None
        return self

    @uninterrupted
    async def __aexit__(self, *_: object) -> None:
        await self._leave()

    async def _leave(self) -> None:
        link, self._link = self._link, None
        if link is not None:
            await link.aclose()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> KeyEvent:
        while not self._ready:
            link = self._link or await self._connect()
            try:
                message = await link.receive()
            except OSError as error:
                await self._go_on(link, str(error))
                continue
            self._portals.answered(link.address)
            if type(message) is proto.WatchResponse:
                self._pause.reset()
                self._ready += self._catch_up.take(_event_of(message))
            elif message.reason in ELSEWHERE:
                await self._go_on(link, message.text)
            else:
                raise error_of(message)
        return self._ready.popleft()

    async def _connect(self) -> PortalLink:
        link = self._link = await self._portals.connect()
        self._catch_up.begin_again()
        link.send(proto.WatchRequest(id=1, prefix=self._prefix))
        return link

    async def _go_on(self, link: PortalLink, reason: str) -> None:
        self._portals.skip(link.address, reason)
        await self._leave()
        await asyncio.sleep(self._pause.next())


def _event_of(message: Any) -> StoreEvent:
    kinds, item = proto.WatchResponse, message.item
    match message.event:
        case kinds.PUT:
            return KeyPut(item.key, item.value, item.version)
        case kinds.SYNCED:
            return Synced()
        case kinds.RESYNCED:
            return Resynced()
        case event:
            return KeyDeleted(item.key, event == kinds.EXPIRED)
