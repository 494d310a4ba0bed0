"""The changes of one store, for all its watchers on this node.

A feed asks each member that holds copies, over and over, for the changes since the last answer. It knows how far it is in each
partition, whoever leads it, so the next leader continues where the last one ended.

A watcher that enters reads the state in pages. The feed has all changes from then on, so it has those that a page has not.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

from clusterkit.errors import ClusterError
from clusterkit.runtime import Tasks, now, until
from clusterkit.store.client.backlog import WatchBacklog
from clusterkit.store.client.news import Progress, covering, news_in
from clusterkit.store.client.pages import KeyUpdate, Page, Position, Scope

logger = logging.getLogger("clusterkit.store")
_POLL = 10.0  # seconds that a member may wait for changes
_TICK = 0.25  # seconds between two looks for members
_PAUSE = 0.01  # seconds before the next try when an answer had nothing new


class Members(Protocol):
    """The members that hold copies."""

    timeout: float
    """Seconds that a majority may take to answer."""

    @property
    def names(self) -> list[str]:
        """Those that can be reached now."""

    async def changes(self, name: str, seconds: float, copies: int, prefixes: list[str], stamps: Sequence[int]) -> Any:
        """Ask a member for the changes after some stamps, and wait that long for them. Raises `ClusterError`."""

    async def page(self, scope: Scope, after: str | None) -> Page:
        """Return the first keys after one, or only the positions if it is None. Raises `NoQuorum`."""


class Reader:
    """One watcher of a feed, for the keys that begin with ``prefix``."""

    def __init__(self, feed: "Feed", prefix: str) -> None:
        self.prefix = prefix
        self.backlog = WatchBacklog()
        self.is_due = asyncio.Event()
        """Set when there may be something to read."""
        self._feed = feed

    async def next(self) -> KeyUpdate | None:
        """Return the next update, as soon as there is one; None when the node closes."""
        while (update := self.backlog.take()) is None and not self._feed.is_closed:
            if self.backlog.needs_page:
                await self._feed.read(self)
            else:
                self.is_due.clear()
                await self.is_due.wait()
        return update

    async def aclose(self) -> None:
        """Leave the feed."""
        await self._feed.leave(self)


class Feed:
    """The changes of one store. ``on_unused`` is called when the last watcher has left."""

    def __init__(self, members: Members, scope: Scope, on_unused: Callable[[Scope], object]) -> None:
        self._members = members
        self._scope = scope
        self._on_unused = on_unused
        self._progress: Progress | None = None
        self._beginning = asyncio.Lock()
        self._tasks = Tasks(f"watch {scope.prefix!r}")
        self._polls: dict[str, asyncio.Task[None]] = {}
        self._readers: dict[str, dict[Reader, None]] = {}  # by prefix
        self._lengths: set[int] = set()  # of the prefixes
        self._wanted: tuple[str, ...] = ()  # the prefixes that members are asked for
        self.is_closed = False

    # -- watchers

    async def enter(self, prefix: str) -> Reader:
        """Let a watcher have the state, and then all changes. Raises `NoQuorum`."""
        reader = Reader(self, prefix)
        self._readers.setdefault(prefix, {})[reader] = None
        self._lengths.add(len(prefix))
        try:
            async with self._beginning:
                if self._progress is None:
                    page = await self._members.page(self._scope, None)
                    self._progress = Progress(page.positions)
                    self._tasks.spawn(self._follow_members(), "members")
        except BaseException:
            await self.leave(reader)
            raise
        if not prefix.startswith(self._wanted):
            self._wanted = covering(self._readers)
            self._ask_again()
        return reader

    async def leave(self, reader: Reader) -> None:
        """Let a watcher have no more updates."""
        readers = self._readers[reader.prefix]
        del readers[reader]
        if not readers:
            del self._readers[reader.prefix]
            self._lengths = {len(prefix) for prefix in self._readers}
        if not self._readers:
            self._on_unused(self._scope)
            await self.aclose()

    async def aclose(self) -> None:
        """End all watches."""
        self.is_closed = True
        self._wake()
        await self._tasks.aclose()

    def _wake(self) -> None:
        for readers in self._readers.values():
            for reader in readers:
                reader.is_due.set()

    # -- changes

    async def _follow_members(self) -> None:
        while True:
            self._follow_new()
            await asyncio.sleep(_TICK)

    def _follow_new(self) -> None:
        for name in self._members.names:
            if name not in self._polls:
                self._polls[name] = self._tasks.spawn(self._follow(name), name)

    def _ask_again(self) -> None:
        """Ask all members for other prefixes than before."""
        for poll in self._polls.values():
            poll.cancel()
        self._polls.clear()
        self._follow_new()

    async def _follow(self, name: str) -> None:
        try:
            while True:
                if not await self._ask(name, _POLL):
                    await asyncio.sleep(_PAUSE)
        except ClusterError as error:
            logger.debug("%s reports no changes now: %s", name, error)
        finally:
            if self._polls.get(name) is asyncio.current_task():
                del self._polls[name]

    async def _ask(self, name: str, seconds: float) -> bool:
        """Ask a member for changes, and return whether there were new ones."""
        assert self._progress is not None
        wanted, stamps = self._wanted, self._progress.stamps
        answer = await self._members.changes(name, seconds, self._scope.copies, list(wanted), stamps)
        if wanted != self._wanted:
            return True  # it lacks the changes that a new watcher waits for
        before = self._progress.steps
        found = [self._progress.take(news) for news in news_in(answer)]
        if None in found:
            self._lose()
        for updates in found:
            self._put(updates or ())
        return self._progress.steps > before

    def _put(self, updates: Sequence[KeyUpdate]) -> None:
        for update in updates:
            for length in self._lengths:
                for reader in self._readers.get(update.key[:length], ()):
                    reader.backlog.put(update)
                    reader.is_due.set()

    def _lose(self) -> None:
        """Let the state come again: changes are missing."""
        for readers in self._readers.values():
            for reader in readers:
                reader.backlog.lose()
        self._wake()

    # -- the state

    async def read(self, reader: Reader) -> None:
        """Add the next page of the state to a watcher's backlog, unless no majority answers."""
        backlog = reader.backlog
        try:
            page = await self._members.page(self._scope._replace(prefix=reader.prefix), backlog.begin_page())
            await until(now() + self._members.timeout, self._reach(page.positions))
            backlog.end_page(page)
        except TimeoutError as error:
            logger.warning("a watch of %r waits for a majority: %s", reader.prefix, error)
        finally:
            backlog.cancel_page()

    async def _reach(self, positions: Mapping[int, Position]) -> None:
        """Take all changes up to there."""
        assert self._progress is not None
        if self._progress.enter_branches(positions):
            self._lose()
        while not self._progress.has_reached(positions):
            asked = (self._ask(name, 0.0) for name in self._members.names)
            await asyncio.gather(*asked, return_exceptions=True)
            if not self._progress.has_reached(positions):
                await asyncio.sleep(_PAUSE)
