"""The channel between a parent and one child process. The parent's end is async, and the child's end blocks.

Messages are pickled, because both processes run the same program.
"""

import asyncio
import pickle
import struct
import threading
from contextlib import suppress
from multiprocessing.connection import Connection
from typing import Any

from clusterkit.base.system.forks import keep_from_children

_SIZE = struct.Struct("!i")  # as `multiprocessing.connection` frames a message


def send(writer: asyncio.StreamWriter, message: object) -> None:
    """Send a message to a child."""
    packed = pickle.dumps(message)
    writer.write(_SIZE.pack(len(packed)) + packed)


async def receive(reader: asyncio.StreamReader) -> Any:
    """Return the next message of a child. Raises `EOFError` if it has ended."""
    [size] = _SIZE.unpack(await reader.readexactly(_SIZE.size))
    return pickle.loads(await reader.readexactly(size))  # noqa: S301 - from a child of this process


class _LastingConnection(Connection):
    def __del__(self) -> None:
        """Stay open while the interpreter exits, because the parent kills a child whose channel has ended."""


class ChildChannel:
    """The child's end of the channel, for any of its threads."""

    def __init__(self, descriptor: int) -> None:
        self.connection = _LastingConnection(descriptor)
        self.reading = threading.Lock()
        self._writing = threading.RLock()
        keep_from_children(self.connection)

    def send(self, message: object) -> None:
        """Send a message to the parent."""
        with self._writing, suppress(OSError):  # the parent is gone, and the nursery is about to kill this process
            self.connection.send(message)

    def receive(self) -> Any:
        """Wait for the parent's next message. Return None if the parent has closed the channel, or is gone."""
        with self.reading, suppress(EOFError, OSError):
            return self.connection.recv()
        return None
