"""An httpx transport that looks names up outside asyncio's default threads, which the program may keep busy.

httpx's own transport has no option for that, so this one gives httpcore a network backend. Only the TCP connection is
opened with an address: TLS, the Host header and the pool keep the name. As with ``trust_env=False``, no proxy is used.
"""

from typing import Any, NamedTuple

import httpcore
import httpx

from clusterkit.core.transport.racing import connect_first, interleaved
from clusterkit.runtime import resolve

LOST = (OSError, httpcore.NetworkError, httpcore.ProtocolError, httpcore.UnsupportedProtocol)
"""The errors of a request without an answer. The transport does not translate them into the errors of httpx."""


class _Dialed(NamedTuple):
    """A connection in a race between addresses. httpcore closes only with an await, so a loser is put on a list."""

    stream: httpcore.AsyncNetworkStream
    losers: list[httpcore.AsyncNetworkStream]

    def abort(self) -> None:
        self.losers.append(self.stream)


class _Network(httpcore.AnyIOBackend):
    async def connect_tcp(self, host: str, port: int, *args: Any, **options: Any) -> httpcore.AsyncNetworkStream:
        """Connect to the first address of ``host`` that answers. Raises `OSError`."""
        connect = super().connect_tcp
        losers: list[httpcore.AsyncNetworkStream] = []

        async def dial(address: str, port: int) -> _Dialed:
            try:
                return _Dialed(await connect(address, port, *args, **options), losers)
            except httpcore.ConnectError as error:  # the race continues only after an `OSError`
                raise OSError(str(error)) from error

        # The real connections race. A test connection would make an etcd with TLS log a warning each time.
        try:
            winner, _ = await connect_first(interleaved(await resolve(host, port)), dial)
        finally:
            for stream in losers:
                await stream.aclose()
        return winner.stream


class EtcdTransport(httpx.AsyncBaseTransport):
    """A pool of connections with the default limits of httpx. It has no timeouts, and reads each answer whole."""

    def __init__(self, tls: Any) -> None:  # an `ssl.SSLContext`, which this layer may not import
        self._pool = httpcore.AsyncConnectionPool(
            tls, max_connections=100, max_keepalive_connections=20, keepalive_expiry=5, network_backend=_Network()
        )

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        """Send a request, and return its answer."""
        url = request.url
        target = httpcore.URL(scheme=url.scheme, host=url.raw_host, port=url.port, target=url.raw_path)
        answer = await self._pool.request(request.method, target, headers=request.headers.raw, content=request.content)
        return httpx.Response(answer.status, headers=answer.headers, stream=httpx.ByteStream(answer.content))

    async def aclose(self) -> None:
        """Close the connections."""
        await self._pool.aclose()
