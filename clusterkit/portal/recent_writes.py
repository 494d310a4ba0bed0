"""Remembers the ids of the writes to a `LocalStore`, so that a Portal applies a repeated write only once.

A ring or a database does this itself. The rules are those of `clusterkit.services.store.routing.repeats`:

- A client that has had no answer asks about its write. It sends the write again only if `RecentWrites.memory` reaches
  back to its first attempt. Nothing is saved, so after a restart of the process it does not.
- A query or a copy of a write waits for the copy that is running, which may be waiting for the disk.
- An abandoned copy may arrive long after its repetition. So the outcome of a write that a client has asked about is
  kept apart from the ordinary traffic, even if it is a conflict.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Awaitable, Callable
from weakref import WeakKeyDictionary

from clusterkit.errors import Conflict
from clusterkit.runtime import waking_clock
from clusterkit.services.store.local import LocalStore

_GENERATION = 25_000  # writes that are remembered at least; twice as many take 8 MB
_MAX_ASKED = 10_000  # writes


class RecentWrites:
    """The latest writes to one store, by id. No method needs a task, as `PortalSession` requires."""

    def __init__(self) -> None:
        self._now = waking_clock()
        self._running: dict[bytes, asyncio.Event] = {}
        self._asked: OrderedDict[bytes, str | Conflict | None] = OrderedDict()  # None until there is an outcome

        # The versions of the writes that succeeded, in two generations. A delete has an empty version.
        self._new: dict[bytes, str] = {}
        self._old: dict[bytes, str] = {}
        self._new_since = self._complete_since = self._now()

    @property
    def memory(self) -> float:
        """For how many seconds no write has been forgotten."""
        return self._now() - self._complete_since

    async def ask(self, once: bytes) -> str | None:
        """Return the version of a write, or None if it is not known to have been applied. Raises its `Conflict`."""
        version = self._asked[once] = await self._find(once)
        if len(self._asked) > _MAX_ASKED:
            self._asked.popitem(last=False)
        return version

    async def apply(self, once: bytes, write: Callable[[], Awaitable[str | None]]) -> str:
        """Call ``write`` unless a write with this id has an outcome already, and return the version."""
        if (version := await self._find(once)) is not None:
            return version

        self._running[once] = asyncio.Event()
        try:
            version = self._new[once] = await write() or ""
        except Conflict as conflict:
            self._keep_if_asked(once, conflict)
            raise
        except asyncio.CancelledError:  # the store may still apply it
            self._complete_since = self._now()
            raise
        finally:
            self._running.pop(once).set()

        self._keep_if_asked(once, version)
        if len(self._new) >= _GENERATION:
            self._old, self._new = self._new, {}
            self._complete_since, self._new_since = max(self._complete_since, self._new_since), self._now()
        return version

    def _keep_if_asked(self, once: bytes, outcome: str | Conflict) -> None:
        if once in self._asked:
            self._asked[once] = outcome

    async def _find(self, once: bytes) -> str | None:
        while once in self._running:
            await self._running[once].wait()
        if isinstance(outcome := self._asked.get(once), Conflict):
            raise outcome
        return self._new.get(once, self._old.get(once, outcome))


RECENT_WRITES: WeakKeyDictionary[LocalStore, RecentWrites] = WeakKeyDictionary()
"""The writes of each store that a Portal has served. All Portals of a store share them."""
