"""A TCP relay on loopback, whose connections can be cut."""

import asyncio
from contextlib import contextmanager, suppress


class Relay:
    """Listens on ``port``, and forwards to the port ``target``. ``rewrite`` may change what a client sends."""

    def __init__(self, target, rewrite=lambda data: data):
        self._target = target
        self._rewrite = rewrite
        self._tasks = set()
        self._is_cut = False

    async def __aenter__(self):
        self._server = await asyncio.start_server(self._forward, "127.0.0.1", 0)
        self.port = self._server.sockets[0].getsockname()[1]
        return self

    async def __aexit__(self, *_):
        self._server.close()
        with self.cut():
            await asyncio.gather(*self._tasks, return_exceptions=True)

    @contextmanager
    def cut(self):
        self._is_cut = True
        for task in self._tasks:
            task.cancel()
        try:
            yield
        finally:
            self._is_cut = False

    async def _forward(self, reader, writer):
        self._tasks.add(asyncio.current_task())
        with suppress(asyncio.CancelledError, OSError):
            if not self._is_cut:
                back, there = await asyncio.open_connection("127.0.0.1", self._target)
                await asyncio.gather(_copy(reader, there, self._rewrite), _copy(back, writer, bytes))
        writer.close()
        self._tasks.discard(asyncio.current_task())


async def _copy(reader, writer, rewrite):
    try:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(rewrite(data))
    finally:
        writer.close()
