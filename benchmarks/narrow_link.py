"""A TCP relay on loopback that limits the rate of each connection, in each direction."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import ExitStack, asynccontextmanager, suppress

BUFFER = 32 << 10  # bytes; small, so that the queue builds up in the sender and not here
BURST = 0.005  # seconds of unused rate that a connection may catch up on


async def _copy(source: socket.socket, sink: socket.socket, bytes_per_second: float) -> None:
    loop, free_at = asyncio.get_running_loop(), 0.0
    sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    while data := await loop.sock_recv(source, BUFFER):
        free_at = max(free_at, loop.time() - BURST) + len(data) / bytes_per_second
        await asyncio.sleep(free_at - loop.time())
        await loop.sock_sendall(sink, data)
    sink.shutdown(socket.SHUT_WR)


def _new_socket() -> socket.socket:
    made = socket.socket()
    made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, BUFFER)
    made.setblocking(False)
    return made


async def _forward(client: socket.socket, target: int, bytes_per_second: float) -> None:
    with client, _new_socket() as server, suppress(OSError, ExceptionGroup):
        await asyncio.get_running_loop().sock_connect(server, ("127.0.0.1", target))
        async with asyncio.TaskGroup() as copies:
            copies.create_task(_copy(client, server, bytes_per_second))
            copies.create_task(_copy(server, client, bytes_per_second))


@asynccontextmanager
async def narrow_link(target: int, mbit: float) -> AsyncIterator[int]:
    """Yield a port that leads to the port ``target`` at so many Mbit/s."""
    loop = asyncio.get_running_loop()
    connections: list[asyncio.Task[None]] = []

    # `sock_accept` would lose a socket when it is cancelled, and so would a task that has not begun.
    def accept() -> None:
        with suppress(BlockingIOError):
            client = sockets.enter_context(listener.accept()[0])
            client.setblocking(False)
            connections.append(asyncio.create_task(_forward(client, target, mbit * 125_000)))

    with _new_socket() as listener, ExitStack() as sockets:
        listener.bind(("127.0.0.1", 0))
        listener.listen()
        loop.add_reader(listener, accept)
        try:
            yield listener.getsockname()[1]
        finally:
            loop.remove_reader(listener)
            for connection in connections:
                connection.cancel()
            await asyncio.gather(*connections, return_exceptions=True)
