"""A Transfer with its page, and agents, all in this process; their workers are processes."""

from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

from clusterkit.cli.run.http import HttpServer
from clusterkit.portal.keys import StoreKeys
from clusterkit.portal.scheduler import Agent, Task, Transfer
from clusterkit.portal.scheduler.web import transfer_app
from clusterkit.services.store.local import LocalStore

LEASE = 60.0  # seconds: a busy machine must not look like a dead one


@asynccontextmanager
async def scheduler(
    folder: Path, hosts: Iterable[str], tasks: Mapping[str, Task], token: str | None = None
) -> AsyncIterator[tuple[str, StoreKeys, Transfer]]:
    """Run agents on these hosts, and serve the page; yield its URL."""
    async with LocalStore() as store, AsyncExitStack() as stack:
        keys = StoreKeys(store)
        transfer = await stack.enter_async_context(Transfer(keys))
        for host in hosts:
            await stack.enter_async_context(Agent(host, tasks, keys, folder / host, lease=LEASE))
        server = HttpServer(transfer_app(transfer, token=token), "127.0.0.1", 0)
        port = await server.start()
        try:
            yield f"http://127.0.0.1:{port}/", keys, transfer
        finally:
            transfer.end_streams()
            await server.stop(0.5)
            await server.aclose()
