"""Reads and writes the notices of one actor class in the store.

A *notice* says that a key may have an alarm from some time on. `clusterkit.services.keyed.model.notices` has the rules
and the format.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

from clusterkit.errors import Conflict, NoQuorum
from clusterkit.runtime import wall_time
from clusterkit.services.keyed.model.notices import COVERAGE, NOTICES, AlarmNotice, Coverage, notice_name
from clusterkit.services.store.store import Store


class Needed(NamedTuple):
    """A key that needs a notice at ``time`` or earlier. ``recorded`` is the notice time that its snapshot has."""

    key: str
    time: int
    recorded: int | None


class StoredNotice(NamedTuple):
    """A notice with its version."""

    notice: AlarmNotice
    version: str


class NoticeStore:
    """Reads and writes notices and their `Coverage`. Any method but `remove` may raise `NoQuorum`."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def add(self, key: str, time: int, base: str | None) -> None:
        """Write a notice that ``key`` may have an alarm from ``time`` on.

        An existing notice gets a new version, so a concurrent `remove` of the former version has no effect.
        """
        notice = AlarmNotice(key, time, base, wall_time())
        await self._store.put(notice.name, notice.pack())

    async def add_missing(self, needed: Sequence[Needed]) -> None:
        """Write a notice for each key in ``needed`` that lacks one.

        A key already has a notice if there is one at `Needed.time`, or at `Needed.recorded` if that time is earlier.
        """
        names = {need: {notice_name(need.key, time) for time in _times_of(need)} for need in needed}
        found = await self._store.get_many([name for either in names.values() for name in either])
        missing = [
            AlarmNotice(need.key, need.time, None, wall_time()) for need in needed if names[need].isdisjoint(found)
        ]
        await self._store.put_many({notice.name: notice.pack() for notice in missing})

    async def read(self, key: str, time: int) -> StoredNotice | None:
        """Return a notice, if it exists."""
        item = await self._store.item(name := notice_name(key, time))
        notice = AlarmNotice.unpack(name, item.value)
        return None if notice is None else StoredNotice(notice, item.version)

    async def remove(self, stored: StoredNotice | None) -> None:
        """Delete a notice, unless it has been written again since it was read."""
        if stored is not None:
            with suppress(Conflict, NoQuorum):  # a leftover notice costs only a read
                await self._store.delete(stored.notice.name, version=stored.version)

    async def until(self, time: float) -> AsyncIterator[AlarmNotice]:
        """Iterate over the notices up to the Unix time ``time``, in order. Later notices do not add to the cost."""
        async for name, value in self._store.items(NOTICES):
            if (notice := AlarmNotice.unpack(name, value)) is not None:
                if notice.time > time:
                    return
                yield notice

    async def coverage(self) -> Coverage | None:
        """Return the coverage, if any has been recorded."""
        return Coverage.unpack(await self._store.get(COVERAGE))

    async def begin_round(self, coverage: Coverage, former: Coverage | None) -> Coverage:
        """Store ``coverage`` as the start of a new round, and return the coverage that the store has afterwards.

        ``former`` is the coverage that the caller last read. If another member has begun a round since then, that
        member's coverage stays.
        """

        def replace(value: Any) -> Any:
            stored = Coverage.unpack(value)
            is_newer = stored is not None and (former is None or stored.round != former.round)
            return value if is_newer else coverage.pack()

        return Coverage.unpack(await self._store.update(COVERAGE, replace)) or coverage

    async def extend(self, coverage: Coverage) -> Coverage | None:
        """Merge ``coverage`` into the stored coverage, unless another round has begun.

        Return the coverage that the store has afterwards, or None if it has none.
        """

        def merge(value: Any) -> Any:
            stored = Coverage.unpack(value)
            return value if stored is None else stored.merged(coverage).pack()

        return Coverage.unpack(await self._store.update(COVERAGE, merge))


def _times_of(need: Needed) -> Iterable[int]:
    return (need.time,) if need.recorded is None else (need.time, min(need.time, need.recorded))
