"""``clusterkit portal --http``: a `Transfer` on the keys of the Portal, and its HTTP server."""

from collections.abc import AsyncIterator, Collection

from clusterkit.cli.run.http import HttpServer
from clusterkit.cli.run.portal import Server
from clusterkit.core.contexts import asynccontextmanager
from clusterkit.core.identity import format_host_port, is_loopback
from clusterkit.portal.keys import AnyStore, StoreKeys
from clusterkit.portal.scheduler.transfer import Transfer
from clusterkit.portal.scheduler.web import transfer_app

_SHARE = 1 / 8  # of the open file limit; the Portal takes up to a half, and its node a quarter
_GRACE = 0.5  # seconds for running requests to finish


def transfer_server(host: str, port: int, names: Collection[str] = (), token: str | None = None) -> Server:
    """Return the server that creates, lists and stops workers over HTTP. ``names`` are other names of ``host``."""

    @asynccontextmanager
    async def serve(store: AnyStore) -> AsyncIterator[str]:
        async with Transfer(StoreKeys(store)) as transfer:
            server = HttpServer(transfer_app(transfer, names=(host, *names), token=token), host, port, share=_SHARE)
            line = f"manages workers on http://{format_host_port(host, await server.start())}"
            if token is not None:
                line += " with a bearer token"
            elif not is_loopback(host):
                line += "\n  anyone who can connect can start and stop workers: use --http-token-file, or a firewall"
            try:
                yield line
            finally:
                transfer.end_streams()
                await server.stop(_GRACE)
                await server.aclose()

    return serve
