"""Access to the stores in a database through separate connections, without counting as a member.

These stores serve callers that block a member's own event loop. The stores need nothing from that loop, and only notify
the member of their commits. They also serve commands that run without a member. The members find the commits of such a
command at their next poll.
"""

from collections.abc import AsyncGenerator, Sequence
from typing import Self, cast

from clusterkit.base.identity import NodeId
from clusterkit.config import Config
from clusterkit.core.kernel.home import Home
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.errors import StoreError
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.backup.archive import Block
from clusterkit.services.store.sql.backend import DatabaseBackend, SqlBackend
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.plan import RowChange
from clusterkit.services.store.stores import StoreFactory


class _Place:
    """A stand-in for the `Kernel` that stores need, with the member's name and settings but the current event loop."""

    def __init__(self, node: NodeId, config: Config) -> None:
        self.id, self.config, self.home = node, config, Home(node.name)
        self.loop, self.check_loop = self.home.loop, self.home.check_loop


class _DetachedBackend(DatabaseBackend):
    def __init__(self, place: Kernel, database: Database, member: SqlBackend | None) -> None:
        super().__init__(place, database)
        self._member = member

    def _committed(self, changes: Sequence[RowChange]) -> None:
        self._committed_in_thread(changes)

    def _committed_in_thread(self, changes: Sequence[RowChange]) -> None:
        if self._member is not None:
            self._member._committed_in_thread(changes)  # noqa: SLF001 - the same class

    def is_watched(self, store: str) -> bool:
        return self._member is None or self._member.is_watched(store)

    async def aclose(self) -> None:
        await self.database.aclose()


class DetachedStores(StoreFactory):
    """A `StoreFactory` with its own database connections, which supports neither watches nor exports.

    Create it with `open` or `without_member`.
    """

    @classmethod
    async def open(cls, kernel: Kernel, member: SqlBackend) -> Self:
        """Connect to the database of a member, on the current event loop. Raises `StoreError`."""
        place = cast("Kernel", _Place(kernel.id, kernel.config))
        database = await open_database(member.database.url, kernel.config)
        if database.lineage != member.database.lineage:
            await database.aclose()
            raise StoreError(
                f"{database.url} now leads to other tables than when this node started. If they are in another schema,"
                " add schema= with the former one to the parameters of the URL. Then restart the node"
            )
        return cls(place, cast("Backend", _DetachedBackend(place, database, member)), {}, has_database=True)

    @classmethod
    def without_member(cls, database: Database, config: Config) -> Self:
        """Return the stores of an open database, which the caller closes."""
        place = cast("Kernel", _Place(NodeId("command", "", 0), config))
        return cls(place, cast("Backend", _DetachedBackend(place, database, None)), {}, has_database=True)

    def _blocks(self) -> AsyncGenerator[Block]:
        raise NotImplementedError("only the member exports")
