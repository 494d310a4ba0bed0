"""The unread updates of a watcher: first the current values, then `Synced`, then each change. This module is pure.

It follows the rules of `clusterkit.services.store.changes`. The initial state arrives in pages, and a page is fetched
when the reader has consumed the previous one. If even the latest values of the changed keys take too much memory, they
are dropped, and the whole state is sent again after `Resynced`.
"""

from collections import deque

from clusterkit.services.store.changes import MAX_CHANGES, MAX_WAITING, UnreadChanges
from clusterkit.services.store.routing.pages import KeyUpdate, Page

SYNCED = KeyUpdate(0, "", None)  # represents `Synced`; no real key is empty
RESYNCED = KeyUpdate(1, "", None)  # represents `Resynced`


class WatchBacklog(UnreadChanges[KeyUpdate]):
    """The unread updates of one watcher.

    >>> backlog = WatchBacklog()
    >>> backlog.begin_page()
    ''
    >>> backlog.end_page(Page([KeyUpdate(768, "ada", b"x")], {}, last=""))
    >>> backlog.take().key, backlog.take() == SYNCED, backlog.take()
    ('ada', True, None)
    """

    def __init__(self, limit: int = MAX_CHANGES, size: int = MAX_WAITING) -> None:
        super().__init__(limit, size)
        self._state: deque[KeyUpdate] = deque()
        self._passed = ""  # the last key of the last page
        self._is_reading = True  # whether more pages of the state follow
        self._is_asking = False  # whether a page is being fetched
        self._is_synced = False
        self._is_lost = False  # changes are missing

    # -- the state

    @property
    def needs_page(self) -> bool:
        """Whether the reader has consumed everything up to the next page of the state."""
        return self._is_reading and not self._state

    def begin_page(self) -> str:
        """Return the key after which the next page begins. All changes are held until that page arrives."""
        self._is_asking = True
        return self._passed

    def cancel_page(self) -> None:
        """Abandon the page that is being fetched."""
        self._is_asking = False

    def end_page(self, page: Page) -> None:
        """Add a page. All changes that were made before it was read must already have been added with `put`."""
        self._is_asking = False
        self._state.extend(page.updates)
        waiting = [*self._changes, *self._merged.values()]
        self._clear()
        for update in waiting:
            if not self._is_in(page, update):
                self._wait(update)
        self._passed = page.last
        self._is_reading = page.last != ""

    def _is_in(self, page: Page, update: KeyUpdate) -> bool:
        """Return whether the change ``update`` is already reflected in ``page``, or will be in a later page."""
        if update.key <= self._passed:
            return False
        if page.last and update.key > page.last:
            return True
        position = page.positions.get(update.part)
        return position is not None and update.stamp <= position.stamp

    # -- changes

    def put(self, update: KeyUpdate) -> None:
        """Add a change. The changes of one partition arrive in order."""
        if not self._is_lost and (self._is_asking or not self._is_reading or update.key <= self._passed):
            self._wait(update)
            if self._size > self._max_size:
                self.lose()

    def lose(self) -> None:
        """Note that changes were missed, so that the whole state is sent again."""
        self._is_lost = True
        self._clear()

    def _clear(self) -> None:
        self._changes.clear()
        self._merged = {}
        self._size = 0

    # -- the reader

    def take(self) -> KeyUpdate | None:
        """Remove and return the next update, or None if a page is needed or the reader is up to date."""
        if self._state:
            return self._state.popleft()
        if self._is_reading:
            return None
        if self._is_lost:
            self._is_lost = self._is_synced = False
            self._is_reading = True
            return RESYNCED
        if not self._is_synced:
            self._is_synced = True
            return SYNCED
        return self._take_change()
