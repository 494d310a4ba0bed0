"""A proxy that makes PostgreSQL distant, and notes which statements each round trip carries. Use it without TLS."""

import asyncio
import struct
from contextlib import suppress


class Distant:
    """Listens on ``port``, and delays the data in each direction by half of ``round_trip`` seconds."""

    def __init__(self, target, round_trip):
        self.round_trip = round_trip
        self.trips = []
        """The SQL of each message after which a client has waited for the server."""
        self.answers = asyncio.Event()
        """Clear it to hold the server's answers back."""
        self.answers.set()
        self.rewrite = bytes
        """It may change what a client sends."""
        self._target = target
        self._tasks = set()

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _serve(self, reader, writer):
        self._tasks.add(asyncio.current_task())
        with suppress(asyncio.CancelledError, OSError, ExceptionGroup):
            back, there = await asyncio.open_connection("127.0.0.1", self._target)
            try:
                async with asyncio.TaskGroup() as tasks:
                    requests, answers = asyncio.Queue(), asyncio.Queue()
                    tasks.create_task(self._read(reader, requests, _Statements(self.trips)))
                    tasks.create_task(self._read(back, answers, None))
                    tasks.create_task(self._write(requests, there, None))
                    tasks.create_task(self._write(answers, writer, self.answers))
            finally:
                there.close()
        writer.close()

    async def _read(self, reader, queue, statements):
        while True:
            data = await reader.read(1 << 16)
            if statements is not None:
                statements.feed(data := self.rewrite(data))
            queue.put_nowait((asyncio.get_running_loop().time() + self.round_trip / 2, data))
            if not data:
                return

    async def _write(self, queue, writer, gate):
        while True:
            due, data = await queue.get()
            await asyncio.sleep(due - asyncio.get_running_loop().time())
            if gate is not None:
                await gate.wait()
            if not data:
                return writer.close()
            writer.write(data)


class _Statements:
    """Follows a client's messages: https://www.postgresql.org/docs/current/protocol-message-formats.html."""

    def __init__(self, trips):
        self._trips = trips
        self._buffer = b"0"  # the first message has no type
        self._prepared = {}
        self._sql = ""

    def feed(self, data):
        self._buffer += data
        while len(self._buffer) >= 5 and len(self._buffer) > (size := struct.unpack_from("!I", self._buffer, 1)[0]):
            kind, fields = self._buffer[:1], self._buffer[5 : size + 1].split(b"\0", 2)
            self._buffer = self._buffer[size + 1 :]
            if kind == b"P":
                self._sql = self._prepared[fields[0]] = fields[1].decode()
            elif kind == b"B":
                self._sql = self._prepared[fields[1]]
            elif kind == b"Q":
                self._sql = fields[0].decode()
            if kind in b"SHQ":  # Sync, Flush and a simple query
                self._trips.append(self._sql)
