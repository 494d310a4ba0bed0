"""Watches of a store in a database: each node reads the change log once for all its watchers of that store.

Stamps have no gaps, so a `Feed` knows when changes were trimmed before it read them. Its watchers then get `Resynced`.

They also get it when history has gone back, after a failover to a lagging standby or a restored backup. Stamps are then
given out again, but request ids are not. So each read of the log checks the id of the last change that was read before.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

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

_REQUEST = "SELECT id FROM clusterkit_request WHERE stamp ="
_NEWEST = f"SELECT ({sql.NEWEST}), ({_REQUEST} ({sql.NEWEST}))"
_PAGE = f"{sql.PAGE} UNION ALL SELECT NULL, NULL, ({_REQUEST} ({sql.NEWEST})), NULL"
_CHANGES = f"{sql.CHANGES} UNION ALL SELECT NULL, NULL, ({_REQUEST} $1), ({_REQUEST} ({sql.NEWEST})), NULL, NULL"


class _Mark(NamedTuple):
    """A point in one history of the database: a change and its request id, which is None before the first change."""

    stamp: int
    request: bytes | None


async def read_page(database: Database, prefix: str, after: str, timeout: float | None = None) -> Page:
    """Return the first keys with a prefix that follow a key, and the stamp of the last change that they include."""
    return (await _read_page(database, prefix, after, timeout))[0]


async def _read_page(database: Database, prefix: str, after: str, timeout: float | None = None) -> tuple[Page, _Mark]:
    first, end = key_range(prefix)
    if after:
        first = max(first, key_range(after)[0] + b"\0")
    updates, newest, request = [], 0, None
    for key, value, version, stamp in await database.query(_PAGE, first, end, timeout=timeout):
        if stamp is None:
            request = version
        elif key is None:
            newest = stamp
        else:
            updates.append(KeyUpdate(_PART, key.decode(), value, version.hex()))
    updates.sort(key=lambda update: update.key)
    last = updates[-1].key if sql.is_full([update.packed for update in updates]) else ""
    return Page(updates, {_PART: Position(_TERM, newest)}, last), _Mark(newest, request)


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
        self._position: _Mark | None = None  # up to which the watchers have all changes
        self._reading = asyncio.Lock()

    async def enter(self, prefix: str) -> Watcher:
        """Add a watcher, and give it the first page. Raises `NoQuorum` and `StoreError`."""
        watcher = Watcher(self, prefix)
        self._watchers[watcher] = None
        try:
            if self._position is None:
                [newest] = await self._database.query(_NEWEST)
                self._position = self._position or _Mark(*newest)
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
            page, mark = await _read_page(self._database, watcher.prefix, watcher.backlog.begin_page())
            if mark != self._position:
                await self._catch_up()
            if mark != self._position:
                [(request,)] = await self._database.query(f"SELECT ({_REQUEST} $1)", mark.stamp)
                if request != mark.request:  # the page is from a history that has been lost since
                    watcher.backlog.lose()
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

    async def _read_changes(self, position: _Mark) -> bool:
        """Hand the next changes to the watchers. Return whether more may follow."""
        updates, requests, oldest, newest = [], {}, 0, 0
        found = last = None  # the request ids at the position and of the newest change
        for stamp, key, value, request, expired, first in await self._database.query(
            _CHANGES, position.stamp, *key_range(self._prefix)
        ):
            if stamp is None:
                found, last = value, request
            elif key is None:
                oldest, newest = first, stamp
            else:
                version, requests[stamp] = "" if value is None else request.hex(), request
                updates.append(KeyUpdate(_PART, key.decode(), value, version, stamp=stamp, expired=bool(expired)))
        if found != position.request or not oldest - 1 <= position.stamp <= newest:
            for watcher in self._watchers:
                watcher.backlog.lose()
                watcher.wake()
            self._position = _Mark(newest, last)
            return False
        updates.sort(key=lambda update: update.stamp)
        for update in updates:
            deliver(update, [watcher for watcher in self._watchers if update.key.startswith(watcher.prefix)])
        has_more = sql.is_full([update.packed for update in updates])
        self._position = _Mark(*max(requests.items())) if has_more else _Mark(newest, last)
        return has_more

    def close(self) -> None:
        """Stop `follow`, and the iteration of each watcher."""
        self.is_closed = True
        self.news.set()
        for watcher in self._watchers:
            watcher.wake()
