"""Reads many connections in one callback of the loop, for servers of short requests.

asyncio calls a dozen functions for each connection that has bytes, and the server's own follow. When the next connection has its
turn, the processor has forgotten the first of them. A `Crowd` reads all connections that have bytes, and then hands on all of
these: a server that computes all answers first, and then writes them, answers twice as many clients.

Rules:

- A member is a connection during its `TcpStream.pour`, which waits as before. It ends, fails and is written to by asyncio alone:
  where a read returns nothing, the connection leaves the crowd, and asyncio reads again.
- A connection that sends much leaves too: asyncio has a larger buffer.
"""

import asyncio
import os
import select
from collections.abc import Callable
from contextlib import suppress
from typing import Generic, TypeVar

from clusterkit import forks
from clusterkit.transport.tcp import TcpStream

K = TypeVar("K")
_READ = 4096  # bytes
AVAILABLE = hasattr(select, "epoll")


class Crowd(Generic[K]):
    """Connections that are read together. ``take`` gets the keys of those that have sent something, each with the bytes."""

    def __init__(self, take: Callable[[list[tuple[K, bytes]]], object]) -> None:
        self._take = take
        self._loop = asyncio.get_running_loop()
        self._poll = select.epoll()
        self._members: dict[int, tuple[TcpStream, K]] = {}  # by descriptor
        self._descriptors: dict[TcpStream, int] = {}
        forks.keep_from_children(self)
        self._loop.add_reader(self._poll.fileno(), self._read)

    def fileno(self) -> int:
        """Return the descriptor with which the loop waits for all of them; negative after `close`."""
        return -1 if self._poll.closed else self._poll.fileno()

    def __contains__(self, stream: TcpStream) -> bool:
        return stream in self._descriptors

    def add(self, stream: TcpStream, key: K) -> None:
        """Read a connection, instead of asyncio. Call it from the function that `TcpStream.pour` calls."""
        stream.pause()
        descriptor = stream.fileno()
        self._poll.register(descriptor, select.EPOLLIN)
        self._members[descriptor] = stream, key
        self._descriptors[stream] = descriptor

    def discard(self, stream: TcpStream) -> None:
        """Read a connection no more. Its descriptor may be closed, and be that of another one."""
        descriptor = self._descriptors.pop(stream, -1)
        if self._members.get(descriptor, (None,))[0] is stream:
            del self._members[descriptor]
            with suppress(OSError, ValueError):
                self._poll.unregister(descriptor)

    def _read(self) -> None:
        came: list[tuple[K, bytes]] = []
        for descriptor, _ in self._poll.poll(0):
            if descriptor not in self._members:  # a closed one, which a process has that is just being started
                continue
            stream, key = self._members[descriptor]
            try:
                data = os.read(descriptor, _READ)
            except BlockingIOError:
                continue
            except OSError:
                data = b""
            if data:
                came.append((key, data))
            if not data or len(data) == _READ:
                self.discard(stream)
                stream.resume()
        if came:
            self._take(came)

    def close(self) -> None:
        """Read no more; connections that are still members are not read by anybody."""
        if not self._poll.closed:
            self._loop.remove_reader(self._poll.fileno())
            self._poll.close()
