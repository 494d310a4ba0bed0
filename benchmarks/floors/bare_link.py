"""The floor of a message: an asyncio socket with AES-GCM, and msgpack or pickle protocol 5.

It writes once for each message, checks no types, and never resends. A record is a length of four bytes and the
ciphertext. Large buffers follow their message in records of their own, which are decrypted into their place.
"""

import asyncio
import pickle
import subprocess
import sys
from collections import deque
from collections.abc import Generator
from contextlib import AsyncExitStack
from typing import Any, NamedTuple, cast

import msgpack
import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from benchmarks import servers
from benchmarks.floors.timing import hide_from_collector
from benchmarks.floors.values import VALUES, Inbox, value_of

CHUNK = 256 << 10
HEADER, TAG = 4, 16
KEY, NONCE = bytes(32), bytes(12)  # only the cost of the cipher matters here
ECHO, CAST, CONFIRMED_CAST, STREAM, PING, CHECK, REPLY = range(7)


class Packed(NamedTuple):
    """A value on its way. A long body is the last of the buffers."""

    is_plain: bool
    body: bytes
    buffers: list[memoryview]


def without_copies(value: Any) -> Any:
    """Let pickle pass long bytes, and lists of them, out of band."""
    if type(value) in (bytes, memoryview) and len(value) > 4096:
        return pickle.PickleBuffer(value)
    if type(value) is list and type(value[0]) in (bytes, memoryview):
        return [*map(without_copies, value)]
    return value


def pack(value: Any, is_plain: bool = True) -> Packed:
    buffers: list[memoryview] = []
    if is_plain:
        body = msgpack.packb(value)
    else:
        body = pickle.dumps(without_copies(value), 5, buffer_callback=lambda buffer: buffers.append(buffer.raw()))
    if len(body) < CHUNK // 2:
        return Packed(is_plain, body, buffers)
    return Packed(is_plain, b"", [*buffers, memoryview(body)])


NOTHING = pack(None)


class BareLink(asyncio.BufferedProtocol):
    """Either end of a connection."""

    def __init__(self) -> None:
        bytes(30 << 20)  # after freeing such a block, glibc keeps freed memory, which spares page faults
        self.cipher = AESGCM(KEY)
        self.inbox = Inbox()
        self.replies: deque[asyncio.Future[Any]] = deque()

        self.incoming, self.filled = memoryview(bytearray(4 * CHUNK)), 0
        self.reader = self.read_messages()
        self.target = next(self.reader)

        self.outgoing = memoryview(bytearray(HEADER + CHUNK + TAG))
        self.unsent: deque[bytes | memoryview] = deque()
        self.has_room = asyncio.Event()
        self.has_room.set()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Ask for a pause whenever the transport keeps a part of ``outgoing``, which the next record would overwrite."""
        self.transport = cast("asyncio.Transport", transport)
        self.transport.set_write_buffer_limits(0)

    def get_buffer(self, _size: int) -> memoryview:
        """Return the free part of the input."""
        return self.incoming[self.filled :]

    def buffer_updated(self, size: int) -> None:
        """Decrypt the complete records."""
        at, end, data = 0, self.filled + size, self.incoming
        while end - at >= HEADER and (stop := at + HEADER + int.from_bytes(data[at : at + HEADER]) + TAG) <= end:
            if self.target is None:
                self.target = self.reader.send(self.cipher.decrypt(NONCE, data[at + HEADER : stop], None))
            else:
                self.cipher.decrypt_into(NONCE, data[at + HEADER : stop], None, self.target)
                self.target = next(self.reader)
            at = stop
        self.filled = end - at
        if at and self.filled:
            data[: self.filled] = data[at:end]

    def read_messages(self) -> Generator[memoryview | None, bytes]:
        """Yield the place for each record, or None to be sent the first record of a message."""
        while True:
            kind, is_plain, body, sizes = msgpack.unpackb((yield None))
            buffers = [np.empty(size, "B").data for size in sizes]  # a bytearray would be filled with zeros
            for buffer in buffers:
                for at in range(0, len(buffer), CHUNK):
                    yield buffer[at : at + CHUNK]
            body = body or buffers.pop()
            self.handle(kind, msgpack.unpackb(body) if is_plain else pickle.loads(body, buffers=buffers), is_plain)

    def handle(self, kind: int, value: Any, is_plain: bool) -> None:
        """Act on a message."""
        if kind == REPLY:
            self.replies.popleft().set_result(value)
        elif kind == ECHO:
            self.send(REPLY, pack(value, is_plain))
        elif kind == CAST:
            self.inbox.take(value)
        elif kind == CONFIRMED_CAST:
            self.inbox.take(value)
            self.send(REPLY, NOTHING)
        elif kind == PING:
            self.send(REPLY, NOTHING)
        elif kind == CHECK:
            self.send(REPLY, pack(self.inbox.holds(*value)))
        elif kind == STREAM:
            self.streaming = asyncio.create_task(self.stream(value))

    async def stream(self, name: str) -> None:
        """Cast a batch of a value, and then reply."""
        for _ in range(VALUES[name].batch):
            await self.cast(pack(value_of(name), VALUES[name].is_plain))
        self.send(REPLY, NOTHING)

    def call(self, kind: int, packed: Packed = NOTHING) -> asyncio.Future[Any]:
        """Send a message, and return the future of its reply."""
        self.replies.append(reply := asyncio.get_running_loop().create_future())
        self.send(kind, packed)
        return reply

    async def cast(self, packed: Packed) -> None:
        """Send a message, and wait if the socket is full."""
        self.send(CAST, packed)
        if not self.has_room.is_set():
            await self.has_room.wait()

    def send(self, kind: int, packed: Packed) -> None:
        """Queue the records of a message, and write as many as fit."""
        self.unsent.append(msgpack.packb((kind, packed.is_plain, packed.body, [*map(len, packed.buffers)])))
        for buffer in packed.buffers:
            self.unsent += (buffer[at : at + CHUNK] for at in range(0, len(buffer), CHUNK))
        self.write()

    def write(self) -> None:
        """Encrypt and write records until the socket is full."""
        while self.unsent and self.has_room.is_set():
            chunk = self.unsent.popleft()
            record = self.outgoing[: HEADER + len(chunk) + TAG]
            record[:HEADER] = len(chunk).to_bytes(HEADER)
            self.cipher.encrypt_into(NONCE, chunk, None, record[HEADER:])
            self.transport.write(record)

    def pause_writing(self) -> None:
        """Stop writing."""
        self.has_room.clear()

    def resume_writing(self) -> None:
        """Continue writing."""
        self.has_room.set()
        self.write()


async def open_link(stack: AsyncExitStack) -> BareLink:
    """Start an answering process, and connect to it."""
    command = sys.executable, "-m", "benchmarks.floors.bare_link"
    server = await stack.enter_async_context(servers.process(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    port = int(await servers.read_line(server))
    transport, link = await asyncio.get_running_loop().create_connection(BareLink, "127.0.0.1", port)
    stack.callback(transport.close)
    return link


async def serve() -> None:
    server = await asyncio.get_running_loop().create_server(BareLink, "127.0.0.1", 0)
    hide_from_collector()
    print(server.sockets[0].getsockname()[1], flush=True)
    await asyncio.to_thread(sys.stdin.read)


if __name__ == "__main__":
    asyncio.run(serve())
