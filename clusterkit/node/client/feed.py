"""The client's end of a stream: it polls one member, and opens the stream on another if that member is lost."""

import asyncio
import logging
from collections.abc import Sequence
from contextlib import suppress
from math import inf
from typing import Any, Protocol

from clusterkit.errors import CallError, ClusterError, MessageTooLarge, NodeDown, NoQuorum, NoSuchMethod
from clusterkit.node.client.connection import ClientConnection
from clusterkit.node.client.connector import PAUSE, SLACK, Connector
from clusterkit.node.client.protocol import POLL
from clusterkit.runtime import now

logger = logging.getLogger("clusterkit.client")

_POLL_TIMEOUT = POLL + 30.0  # seconds; a silent member is noticed long before, by its connection


class Reader(Protocol):
    """The receiver of a stream's items: a subscription, a watch or a presence feed."""

    def arguments(self) -> Sequence[Any]:
        """Return the arguments with which the stream is opened."""

    async def deliver(self, items: list[Any]) -> None:
        """Take the next items, and return when there is room for more."""

    def restarted(self) -> None:
        """Note that the stream has begun again, so items may be missing."""

    def ended(self, error: Exception | None) -> None:
        """Handle the end of the stream: the client is closing, or a permanent ``error`` has occurred."""


class StreamPoller:
    """Polls a stream between `open` and `close`, and delivers its items to a reader."""

    def __init__(self, connector: Connector, operation: str, reader: Reader) -> None:
        self.number = connector.kernel.new_number()
        self._connector = connector
        self._operation = operation
        self._reader = reader
        self._connection: ClientConnection | None = None
        self._task: asyncio.Task[None] | None = None

    async def open(self) -> None:
        """Open the stream and begin to poll it. Raises the member's error, or a `CallError` if no member answers."""
        try:
            await self._open(now() + self._connector.kernel.config.call_timeout)
        except BaseException:
            self.close()
            raise
        self._task = self._connector.tasks.spawn(self._follow(), self._operation)
        self._task.add_done_callback(lambda task: self._reader.ended(None) if task.cancelled() else None)

    async def _open(self, deadline: float) -> None:
        timeout = 2 * self._connector.kernel.config.call_timeout + SLACK  # a history is collected after subscribing
        while True:
            connection = self._connection = await self._connector.current(deadline)
            with suppress(NodeDown):
                reply = await connection.request(self._operation, (self.number, *self._reader.arguments()), timeout)
                break
        reply.result()

    async def _follow(self) -> None:
        try:
            while True:
                await self._poll()
                await self._reopen()
                self._reader.restarted()
        except Exception as error:  # noqa: BLE001 - the reader raises it
            self._reader.ended(error)

    async def _poll(self) -> None:
        """Deliver items until the stream is lost."""
        connection = self._connection
        assert connection is not None
        while connection.is_usable:
            try:
                reply = await connection.request("stream.poll", (self.number,), _POLL_TIMEOUT)
            except CallError:
                return
            if _may_pass(reply.error):
                return
            if (items := reply.result()) is None:
                connection.retire("it is stopping")
                await asyncio.sleep(PAUSE)
                return
            await self._reader.deliver(items)

    async def _reopen(self) -> None:
        while True:
            try:
                return await self._open(inf)
            except ClusterError as error:
                if not _may_pass(error):
                    raise
                logger.debug("%s failed, and is tried again: %s", self._operation, error)
                await asyncio.sleep(PAUSE)

    def close(self) -> None:
        """Stop polling, and tell the member to close the stream."""
        if self._task is not None:
            self._task.cancel()
        connection, self._connection = self._connection, None
        if connection is not None and connection.is_usable and not self._connector.kernel.closed:
            self._connector.tasks.spawn(self._tell(connection), "stream.close")

    async def _tell(self, connection: ClientConnection) -> None:
        with suppress(ClusterError):  # the stream ends with the connection
            await connection.request("stream.close", (self.number,), _POLL_TIMEOUT)


def _may_pass(error: Exception | None) -> bool:
    return isinstance(error, (CallError, NoQuorum)) and not isinstance(error, (MessageTooLarge, NoSuchMethod))
