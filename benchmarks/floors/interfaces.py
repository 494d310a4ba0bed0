"""The two clients of a scene."""

import asyncio
from contextlib import AsyncExitStack
from typing import Any

from benchmarks import servers
from clusterkit import connect, sync


async def open_clients(stack: AsyncExitStack, address: str) -> dict[str, Any]:
    """Connect to the member at an address, and return the clients by the names of their interfaces."""
    client = await stack.enter_async_context(connect(address, cookie=servers.COOKIE))
    blocking = sync.connect(address, cookie=servers.COOKIE)
    await asyncio.to_thread(blocking.open)
    stack.push_async_callback(asyncio.to_thread, blocking.close)
    return {"client": client, "blocking": blocking}
