"""Lets a driver that takes ``loop=`` connect as nodes do: with our name resolution, and racing the addresses.

asyncio looks names up in its default threads, which the program may keep busy, and waits for one address at a time.
The driver still sees only the name, so TLS, password files and Kerberos work as it documents.
"""

import asyncio
import socket
from typing import Any

from clusterkit.core.transport.racing import connect_first, interleaved
from clusterkit.runtime import resolve


class _Socket(socket.socket):
    """A socket that `connect_first` can drop when it loses the race."""

    def abort(self) -> None:
        self.close()


async def _dial(address: str, port: int) -> _Socket:
    dialled = _Socket(socket.AF_INET6 if ":" in address else socket.AF_INET, proto=socket.IPPROTO_TCP)
    dialled.setblocking(False)
    try:
        await asyncio.get_running_loop().sock_connect(dialled, (address, port))
    except BaseException:
        dialled.close()
        raise
    return dialled


class DiallingLoop:
    """The running event loop, with another `create_connection`. It takes the arguments that asyncpg passes."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._loop, name)

    async def create_connection(self, make_protocol: Any, host: str, port: int, ssl: Any = None) -> Any:
        """Connect to the first address of ``host`` that answers. Raises `OSError`."""
        dialled, _ = await connect_first(interleaved(await resolve(host, port)), _dial)
        return await self._loop.create_connection(
            make_protocol, sock=dialled, ssl=ssl, server_hostname=host if ssl else None
        )
