"""A link's opening connections: those that are authenticated but have not yet exchanged RESUME."""

import asyncio
from collections.abc import Iterator

from clusterkit.core.transport.connection import Connection
from clusterkit.runtime import now

CROSSING = 1.0  # seconds for which an opening dial of ours takes precedence over the peer's


class Openings:
    """The opening connections of one link, each with the time at which it was authenticated."""

    def __init__(self) -> None:
        self._since: dict[Connection, float] = {}  # when each was authenticated
        self._timers: dict[Connection, asyncio.TimerHandle] = {}  # has the same keys; each cuts its connection

    def __iter__(self) -> Iterator[Connection]:
        return iter(list(self._since))

    def __len__(self) -> int:
        return len(self._since)

    def begin(self, connection: Connection, timeout: float) -> None:
        """Add a connection that was proven just now. It is cut unless it opens within ``timeout`` seconds."""
        self._since[connection] = now()
        self._timers[connection] = asyncio.get_running_loop().call_later(timeout, connection.cut, "no RESUME in time")

    def end(self, connection: Connection) -> None:
        """Remove a connection that opened or ended."""
        if connection in self._since:
            del self._since[connection]
            self._timers.pop(connection).cancel()

    def cut(self, why: str, *, but: Connection | None = None) -> None:
        """Cut all connections except ``but``."""
        for connection in self:
            if connection is not but:
                connection.cut(why)

    def has_second_dial(self) -> bool:
        """Return whether a connection that this node dialled is already opening.

        A dial that has taken more than a second is cut, and does not count. Only one RESUME of ours may be in flight,
        because the peer could not tell which of two RESUMEs is older.
        """
        if self.has_fresh_dial:
            return True
        for connection in self._dials:
            connection.cut("dialled again")
        return False

    @property
    def has_fresh_dial(self) -> bool:
        """Whether a dial of ours began to open less than a second ago."""
        return any(now() - self._since[connection] < CROSSING for connection in self._dials)

    @property
    def _dials(self) -> list[Connection]:
        return [connection for connection in self._since if connection.dialled and not connection.closed]
