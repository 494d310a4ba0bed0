"""Watches of a store in a database: each node reads the change log once for all its watchers of that store.

Stamps have no gaps, so a `Feed` knows when changes were trimmed before it read them. Its watchers then get `Resynced`.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from clusterkit.errors import NoQuorum, StoreError
from clusterkit.runtime import now, until
from clusterkit.store.client.pages import KeyUpdate, Page, Position
from clusterkit.store.client.watch import Watcher, deliver
from clusterkit.store.protocol.entries import Term
from clusterkit.store.sql import dialect as sql
from clusterkit.store.sql.database import Database, key_range

logger = logging.getLogger("clusterkit.store")

_POLL = 0.5  # seconds between two reads of the log when no member reports a change
_PART = 0  # a database is one partition with one term
_TERM = Term(0, "", "")


async def read_page(database: Database, prefix: str, after: str, timeout: float | None = None) -> Page:
    """Return the first keys with a prefix that follow a key, and the stamp of the last change that they include."""
    first, end = key_range(prefix)
    if after:
        first = max(first, key_range(after)[0] + b"\0")
    updates, newest = [], 0
    for key, value, version, stamp in await database.query(sql.PAGE, first, end, timeout=timeout):
        if key is None:
            newest = stamp
        else:
            updates.append(KeyUpdate(_PART, key.decode(), value, version.hex()))
    updates.sort(key=lambda update: update.key)
    last = updates[-1].key if sql.is_full([update.packed for update in updates]) else ""
    return Page(updates, {_PART: Position(_TERM, newest)}, last)


class Feed:
    """The changes of the keys that begin with ``prefix``. ``on_unused`` is called when the last watcher has left."""

    def __init__(self, database: Database, prefix: str, on_unused: Callable[[], object]) -> None:
        self.is_closed = False
        self.news = asyncio.Event()
        """Set it when the log may have new changes."""
        self._database = database
        self._prefix = prefix
        self._on_unused = on_unused
        self._watchers: dict[Watcher, None] = {}
        self._position: int | None = None  # the stamp up to which the watchers have all changes
        self._reading = asyncio.Lock()

    async def enter(self, prefix: str) -> Watcher:
        """Add a watcher, and give it the first page. Raises `NoQuorum` and `StoreError`."""
        watcher = Watcher(self, prefix)
        self._watchers[watcher] = None
        try:
            if self._position is None:
                [(newest,)] = await self._database.query(sql.NEWEST)
                self._position = newest if self._position is None else self._position
            await self._give_page(watcher)
        except BaseException:
            await self.leave(watcher)
            raise
        return watcher

    async def leave(self, watcher: Watcher) -> None:
        """Remove a watcher."""
        self._watchers.pop(watcher, None)
        if not self._watchers and not self.is_closed:
            self.close()
            self._on_unused()

    async def read(self, watcher: Watcher) -> None:
        """Add the next page to a watcher's backlog, unless the database does not answer."""
        with suppress(NoQuorum):  # a watch waits while the database is away
            await self._give_page(watcher)

    async def _give_page(self, watcher: Watcher) -> None:
        """Give a watcher its next page, after all changes that the page includes, which its backlog then drops."""
        try:
            page = await read_page(self._database, watcher.prefix, watcher.backlog.begin_page())
            if page.positions[_PART].stamp != self._position:
                await self._catch_up()
        except BaseException:
            watcher.backlog.cancel_page()
            raise
        watcher.backlog.end_page(page)

    async def follow(self) -> None:
        """Read the log whenever there is news, and every `_POLL` seconds, until the feed is closed."""
        is_failing = False
        while True:
            with suppress(TimeoutError):
                await until(now() + _POLL, self.news.wait())
            if self.is_closed:
                return
            self.news.clear()
            try:
                await self._catch_up()
                is_failing = False
            except (NoQuorum, StoreError) as error:
                if not is_failing:
                    logger.warning("the watchers of store %r are waiting: %s", self._prefix[:-1], error)
                is_failing = True

    async def _catch_up(self) -> None:
        async with self._reading:
            while self._position is not None and await self._read_changes(self._position):
                pass

    async def _read_changes(self, position: int) -> bool:
        """Hand the next changes to the watchers. Return whether more may follow."""
        updates, oldest, newest = [], 0, 0
        for stamp, key, value, request, expired, first in await self._database.query(
            sql.CHANGES, position, *key_range(self._prefix)
        ):
            if key is None:
                oldest, newest = first, stamp
            else:
                version = "" if value is None else request.hex()
                updates.append(KeyUpdate(_PART, key.decode(), value, version, stamp=stamp, expired=bool(expired)))
        if not oldest - 1 <= position <= newest:  # changes were trimmed, or a backup was restored
            for watcher in self._watchers:
                watcher.backlog.lose()
                watcher.wake()
            self._position = newest
            return False
        updates.sort(key=lambda update: update.stamp)
        for update in updates:
            deliver(update, [watcher for watcher in self._watchers if update.key.startswith(watcher.prefix)])
        has_more = sql.is_full([update.packed for update in updates])
        self._position = updates[-1].stamp if has_more else newest
        return has_more

    def close(self) -> None:
        """Stop `follow`, and the iteration of each watcher."""
        self.is_closed = True
        self.news.set()
        for watcher in self._watchers:
            watcher.wake()
