"""Watches of a store in a database: each node reads the change log once for all its watchers of that store.

Stamps have no gaps, so a `Feed` knows when changes were trimmed before it read them. Its watchers then get `Resynced`.

Watchers also get `Resynced` when history has gone back, after a failover to a lagging standby or a restored backup.
Stamps are then given out again, but request ids are not. So each read of the log checks the id of the last change that
was read before.
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from operator import itemgetter
from typing import Any

from clusterkit.base.warning_limit import WarningLimit
from clusterkit.errors import NoQuorum, StoreError
from clusterkit.runtime import now, on_beat
from clusterkit.runtime.timer import ResettableTimer
from clusterkit.services.store.protocol.entries import Term, from_fields
from clusterkit.services.store.routing.pages import KeyUpdate, Page, Position, Scope
from clusterkit.services.store.routing.watch import ByPrefix, Watcher, deliver
from clusterkit.services.store.sql import dialect as sql
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.dialect import key_range
from clusterkit.services.store.sql.mark import Mark

logger = logging.getLogger("clusterkit.store")

LOG = "-"  # the prefix of a watcher that sets `LogWatcher.on_log`; no key of its store may have it
_POLL = 0.5  # seconds between two reads of the log that no member has asked for
_POLL_AFTER_REST = 0.25  # seconds after a rest for which the log is read at its pace, without news from others
_PART = 0  # a database is one partition with one term
_TERM = Term(0, "", "")

_REQUEST = "SELECT id FROM clusterkit_request WHERE stamp ="
_NEWEST = f"SELECT ({sql.NEWEST}), ({_REQUEST} ({sql.NEWEST}))"
_PAGE = f"{sql.PAGE} UNION ALL SELECT NULL, NULL, ({_REQUEST} ({sql.NEWEST})), NULL"
_PAGE_OF_SLOTS = _PAGE.replace("key < $2", f"key < $2 AND {sql.IN_SLOTS}")
_CHANGES = sql.Quick(
    f"{sql.CHANGES} UNION ALL SELECT NULL, NULL, ({_REQUEST} $1), ({_REQUEST} ({sql.NEWEST})), NULL, NULL"
)


async def read_page(
    database: Database, prefix: str, after: str, timeout: float | None = None, slots: bytes = b""
) -> Page:
    """Return the first keys after ``after`` that have a prefix, and the stamp of the last change that they include.

    ``slots`` limits the keys as `clusterkit.services.store.sql.dialect.IN_SLOTS` says.
    """
    return (await _read_page(database, prefix, after, timeout, slots))[0]


async def _read_page(
    database: Database, prefix: str, after: str, timeout: float | None = None, slots: bytes = b""
) -> tuple[Page, Mark]:
    first, end = key_range(prefix)
    if after:
        first = max(first, key_range(after)[0] + b"\0")
    updates, newest, request = [], 0, None
    statement = (_PAGE_OF_SLOTS, first, end, slots) if slots else (_PAGE, first, end)
    for key, value, version, stamp in await database.query(*statement, timeout=timeout):
        if stamp is None:
            request = version
        elif key is None:
            newest = stamp
        else:
            updates.append(KeyUpdate(_PART, key.decode(), value, version.hex()))
    updates.sort(key=lambda update: update.key)
    last = updates[-1].key if sql.is_full([update.packed for update in updates]) else ""
    return Page(updates, {_PART: Position(_TERM, newest)}, last), Mark(newest, request)


async def newest_mark(database: Database) -> Mark:
    """Return the end of the log."""
    return Mark(*(await database.query(_NEWEST))[0])


async def read_changes(database: Database, prefix: str, position: Mark) -> tuple[list[KeyUpdate] | None, Mark, bool]:
    """Return the next changes of the keys with a prefix, the position after them, and whether more may follow.

    If the position is no longer in the log, the changes are None and the returned position is the end of the log.
    """
    updates, oldest, newest = [], 0, 0
    found = last = None  # the request ids at the position and of the newest change
    rows = []
    for row in await database.query(_CHANGES, position.stamp, *key_range(prefix)):
        if row[0] is None:
            found, last = row[2:4]
        elif row[1] is None:
            newest, oldest = row[0], row[5]
        else:
            rows.append(row)
    if found != position.request or not oldest - 1 <= position.stamp <= newest:
        return None, Mark(newest, last), False
    rows.sort(key=itemgetter(0))
    for stamp, key, value, request, expired, _ in rows:
        version = "" if value is None else request.hex()
        updates.append(from_fields(KeyUpdate, (_PART, key.decode(), value, version, None, stamp, bool(expired))))
    has_more = sql.is_full([row[2] for row in rows])
    return updates, Mark(rows[-1][0], rows[-1][3]) if has_more else Mark(newest, last), has_more


class LogWatcher(Watcher):
    """A watcher whose owner may take the changes of the whole store in batches instead, as `read_changes` returns them."""

    on_log: Callable[[list[KeyUpdate] | None], object] | None = None
    is_at_rest: Callable[[], bool] | None = None
    """Says whether the watcher's owner can wait until the next read to learn of this node's routine writes."""
    rest = 0.0
    """The seconds by which the owner wants to put off the next read. The owner sets this in `on_log`, for one read."""


class Feed:
    """The changes of the keys that begin with ``prefix``. ``on_unused`` is called when the last watcher has left."""

    def __init__(self, database: Database, prefix: str, on_unused: Callable[[], object]) -> None:
        self.is_closed = False
        self.is_polling = False
        """Whether the feed reads the log so often that other members need not tell it of their commits."""
        self.news = asyncio.Event()
        """Set it when the log may have new changes."""
        self._database = database
        self._prefix = prefix
        self._on_unused = on_unused
        self._timer = ResettableTimer()
        self._watchers: dict[Any, None] = {}
        self._by_prefix: Any = ByPrefix()  # the same watchers
        self._position: Mark | None = None  # up to which the watchers have all changes
        self._reading = asyncio.Lock()

    @property
    def is_at_rest(self) -> bool:
        """Whether all watchers are resting, so that a routine write of this node need not wake the feed.

        This is False while the feed is reading, because that read may end the rest.
        """
        return not self._reading.locked() and all(w.is_at_rest is not None and w.is_at_rest() for w in self._watchers)

    async def enter(self, scope: Scope) -> Watcher:
        """Add a watcher, and give it the first page. Raises `NoQuorum` and `StoreError`."""
        watcher = LogWatcher(self, scope)
        self._watchers[watcher] = None
        self._by_prefix.add(watcher)
        try:
            if self._position is None:
                newest = await newest_mark(self._database)
                self._position = self._position or newest
            await self._give_page(watcher)
        except BaseException:
            await self.leave(watcher)
            raise
        return watcher

    async def leave(self, watcher: Watcher) -> None:
        """Remove a watcher."""
        if watcher in self._watchers:
            del self._watchers[watcher]
            self._by_prefix.remove(watcher)
        if not self._watchers and not self.is_closed:
            self.close()
            self._on_unused()

    async def read(self, watcher: Watcher) -> None:
        """Add the next page to a watcher's backlog, unless the database does not answer."""
        with suppress(NoQuorum):  # a watch waits while the database is away
            await self._give_page(watcher)

    async def _give_page(self, watcher: Watcher) -> None:
        """Give a watcher its next page.

        The changes that the page includes are delivered first, so that the watcher's backlog can drop them.
        """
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
        watcher.add_page(page)

    async def follow(
        self, may_rest: Callable[[], bool] = bool, on_polling: Callable[[], object] = lambda: None
    ) -> None:
        """Read the log whenever there is news, and every `_POLL` seconds, until the feed is closed.

        The feed pauses after a read if its only watcher asks for a rest, and ``may_rest()`` is true. Such a request
        means that changes are frequent, so for a while the feed polls at the interval of the rest, without being woken.
        ``on_polling`` is called whenever `is_polling` changes.
        """
        warnings, interval, polls_until = WarningLimit(), _POLL, -inf
        self._poll()
        while True:
            await self.news.wait()
            if self.is_closed:
                return
            self.news.clear()

            try:
                await self._catch_up()
                warnings.reset()
            except (NoQuorum, StoreError) as error:
                if warnings.allows():
                    logger.warning("the watchers of store %r are waiting: %s", self._prefix[:-1], error)

            # A watcher asks for a rest when changes are frequent. The feed then polls at that pace, so other members
            # need not wake it.
            asked = self._take_rest()
            rest = asked if asked and may_rest() else 0.0
            if rest:
                interval, polls_until = rest, now() + _POLL_AFTER_REST
            if self.is_polling != (now() < polls_until) and not self.is_closed:
                self.is_polling = not self.is_polling
                on_polling()

            # After a rest, read again immediately. Without one, wait for news or for the next poll.
            if asked:
                await asyncio.sleep(rest)
            if rest:
                self.news.set()
            elif self.is_polling and not self.is_closed:
                self._timer.call_later(interval, partial(self._poll, is_due=True))

    def _take_rest(self) -> float:
        if len(self._watchers) != 1:
            return 0.0
        watcher = next(iter(self._watchers))
        rest: float = watcher.rest
        watcher.rest = 0.0
        return rest

    def _poll(self, *, is_due: bool = False) -> None:
        if is_due:
            self.news.set()
        if not self.is_closed:
            self._timer.call_later(on_beat(_POLL), partial(self._poll, is_due=True))

    async def _catch_up(self) -> None:
        async with self._reading:
            while self._position is not None and await self._read_changes(self._position):
                pass

    async def _read_changes(self, position: Mark) -> bool:
        """Hand the next changes to the watchers. Return whether more may follow."""
        updates, self._position, has_more = await read_changes(self._database, self._prefix, position)
        log_readers = [watcher for watcher in self._by_prefix.get(self._prefix + LOG, ()) if watcher.on_log]
        if updates != []:
            for watcher in log_readers:
                watcher.on_log(updates)
        if updates is None:
            for watcher in [watcher for watcher in self._watchers if watcher.on_log is None]:
                watcher.backlog.lose()
                watcher.wake()
        elif len(self._watchers) > len(log_readers):
            for update in updates:
                deliver(update, self._by_prefix.of(update.key))
        return has_more

    def close(self) -> None:
        """Stop `follow`, and the iteration of each watcher."""
        self.is_closed = True
        self._timer.cancel()
        self.news.set()
        for watcher in self._watchers:
            watcher.wake()
