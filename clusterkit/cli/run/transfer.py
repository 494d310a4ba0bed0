"""``clusterkit portal --http``: a `Transfer` on the keys of the Portal, and its HTTP server."""

from collections.abc import AsyncIterator, Collection

from clusterkit.base.contexts import asynccontextmanager
from clusterkit.base.identity import format_host_port, is_loopback
from clusterkit.cli.ask.failure import usage
from clusterkit.cli.run.http import HttpServer
from clusterkit.cli.run.portal import Server
from clusterkit.portal.keys import AnyStore, StoreKeys
from clusterkit.portal.scheduler.transfer import Transfer
from clusterkit.portal.scheduler.web import transfer_app

_SHARE = 1 / 8  # of the open file limit; the Portal takes up to a half, and its node a quarter
_GRACE = 0.5  # seconds for running requests to finish


def transfer_server(host: str, port: int, names: Collection[str] = (), token: str | None = None) -> Server:
    """Return the server that creates, lists and stops workers over HTTP. ``names`` are other names of ``host``.

    Raises `Failure` if ``host`` is beyond loopback and there is no token.
    """
    if token is None and not is_loopback(host):
        raise usage(
            f"anyone who can connect to {format_host_port(host, port)} could start and stop workers",
            "create a token with `clusterkit keygen token`, and give --http-token-file token",
        )

    @asynccontextmanager
    async def serve(store: AnyStore) -> AsyncIterator[str]:
        async with Transfer(StoreKeys(store)) as transfer:
            server = HttpServer(transfer_app(transfer, names=(host, *names), token=token), host, port, share=_SHARE)
            address = format_host_port(host, await server.start())
            try:
                yield f"manages workers on http://{address}{' with a bearer token' if token else ''}"
            finally:
                transfer.end_streams()
                await server.stop(_GRACE)
                await server.aclose()

    return serve
