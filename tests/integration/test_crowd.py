"""Connections that are read together: their bytes, their ends, and descriptors that are used again."""

import socket
from collections.abc import AsyncIterator
from contextlib import suppress

import pytest

from clusterkit.runtime import Tasks
from clusterkit.transport.base import Stream
from clusterkit.transport.crowd import AVAILABLE, Crowd
from clusterkit.transport.tcp import TcpNetwork, TcpStream
from tests.conftest import eventually

pytestmark = pytest.mark.skipif(not AVAILABLE, reason="there is no epoll")


class Server:
    """A server whose connections join the crowd with their first bytes."""

    def __init__(self) -> None:
        self.crowd: Crowd[TcpStream] = Crowd(self._take)
        self.turns: list[list[bytes]] = []
        self.read_by_asyncio: list[bytes] = []
        self.streams: list[TcpStream] = []
        self.ended = 0
        self._tasks = Tasks("server")

    def _take(self, came: list[tuple[TcpStream, bytes]]) -> None:
        self.turns.append([data for _, data in came])
        for stream, data in came:
            stream.write(data)

    def accepted(self, stream: Stream) -> None:
        self._tasks.spawn(self._serve(stream), "client")

    async def _serve(self, stream: Stream) -> None:
        assert isinstance(stream, TcpStream)
        self.streams.append(stream)

        def take(data: bytes) -> None:
            self.read_by_asyncio.append(data)
            if stream not in self.crowd:
                self.crowd.add(stream, stream)

        await stream.established()
        await stream.proven()
        with suppress(OSError):
            await stream.pour(take)
        self.ended += 1
        self.crowd.discard(stream)
        await stream.aclose()

    async def aclose(self) -> None:
        self.crowd.close()
        await self._tasks.aclose()


@pytest.fixture
async def server() -> AsyncIterator[Server]:
    opened = Server()
    yield opened
    await opened.aclose()
    opened.crowd.close()
    assert opened.crowd.fileno() == -1


async def connect(server: Server, count: int) -> list[socket.socket]:
    """Open connections that are in the crowd."""
    listener = await TcpNetwork().listen("127.0.0.1", 0, server.accepted)
    before = len(server.streams)
    clients = [socket.create_connection(("127.0.0.1", listener.port)) for _ in range(count)]
    for client in clients:
        client.setblocking(False)
        client.send(b"first")
    await eventually(lambda: len(server.streams) == before + count)
    await eventually(lambda: all(stream in server.crowd for stream in server.streams[before:]))
    await listener.aclose()
    return clients


async def ended(server: Server, count: int) -> None:
    await eventually(lambda: server.ended == count)


async def test_all_that_have_sent_are_read_in_one_turn(server: Server) -> None:
    clients = await connect(server, 20)
    for number, client in enumerate(clients):
        client.send(str(number).encode())
    await eventually(lambda: sum(map(len, server.turns)) == 20)
    assert sorted(server.turns[0], key=int) == [str(number).encode() for number in range(20)]
    assert server.read_by_asyncio == [b"first"] * 20
    assert [client.recv(100) for client in clients] == [str(number).encode() for number in range(20)]
    for client in clients:
        client.close()
    await eventually(lambda: server.ended == 20)


async def test_what_is_long_is_read_by_asyncio(server: Server) -> None:
    [client] = await connect(server, 1)
    client.send(b"x" * 10_000)
    await eventually(
        lambda: sum(map(len, [*server.turns[0], *server.read_by_asyncio[1:]])) == 10_000 if server.turns else 0
    )
    client.send(b"again")  # it joined again
    await eventually(lambda: server.turns[-1] == [b"again"])
    client.close()
    await eventually(lambda: server.ended == 1)


async def test_a_descriptor_may_be_that_of_another_connection(server: Server) -> None:
    for number in range(5):
        [client] = await connect(server, 1)
        if number % 2:
            server.streams[-1].abort()
        else:
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")  # a reset
            client.close()
        [other] = await connect(server, 1)
        other.send(b"hello")
        await eventually(lambda: server.turns and server.turns[-1] == [b"hello"])
        await ended(server, 2 * number + 1)
        server.turns.clear()
        client.close()
        other.close()
        await ended(server, 2 * number + 2)
