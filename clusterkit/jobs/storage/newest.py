"""Lists jobs newest first: in the order of the index by time, or else by sorting the records."""

from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from heapq import heappush, heappushpop
from typing import Any

from clusterkit.errors import UnknownJob
from clusterkit.jobs.model.info import state_of
from clusterkit.jobs.model.times import NEWEST_PLACE, TimePlace, place_in, time_place
from clusterkit.jobs.storage.expiry import Expiry
from clusterkit.jobs.storage.table import JobTable, Stored
from clusterkit.runtime import wall_time

_PAGE = 128  # records that are read together
_FIRST_SORT, _LATER_SORTS = 2_000, 200_000  # places that are kept of one pass through the records

Page = dict[str, Stored]


class NewestFirst:
    """One listing of the jobs of one name or all, in some states. It raises the errors of the store.

    ``ask_index`` is the queue's method, and ``page_by_id`` returns a page of the matching jobs that follow an id, with
    the id after which to continue.
    """

    def __init__(
        self,
        table: JobTable,
        name: str | None,
        states: list[str],
        ask_index: Callable[..., Awaitable[Any]],
        page_by_id: Callable[[str], Awaitable[tuple[Page, str | None]]],
    ) -> None:
        self._table = table
        self._name, self._states = name, states
        self._ask_index = ask_index
        self._page_by_id = page_by_id

    async def pages(self, after: str) -> AsyncIterator[Page | None]:
        """Yield pages of the jobs that are older than a cursor or a job id.

        While the index is being built, it yields None after each try.
        """
        before, limit, has_more = await self._place_of(after), _FIRST_SORT, True
        while has_more:
            answer = await self._ask_index("newest", self._name, self._states, [*before])
            if answer is None:
                places = await self._sort(before, limit)
                has_more, limit = len(places) == limit, _LATER_SORTS
            elif answer["places"] is None:
                yield None
                continue
            else:
                places, has_more = [*map(TimePlace._make, answer["places"])], answer["more"]
            for start in range(0, len(places), _PAGE):
                yield await self._read(places[start : start + _PAGE])
            before = places[-1] if places else before

    async def _place_of(self, after: str) -> TimePlace:
        if not after:
            return NEWEST_PLACE
        if (place := place_in(after)) is not None:
            return place
        if (stored := await self._table.read(after)) is None:
            raise UnknownJob(
                f"there is no job {after!r:.200} to continue after. The cursor of a job also works when the job is gone"
            )
        return time_place(after, stored.record)

    async def _sort(self, before: TimePlace, limit: int) -> list[TimePlace]:
        """Read all matching records, and return the `TimePlace` of each of the newest jobs older than ``before``.

        The result has at most ``limit`` elements, newest first.
        """
        newest: list[TimePlace] = []
        last: str | None = ""
        while last is not None:
            jobs, last = await self._page_by_id(last)
            for job_id, stored in jobs.items():
                if (place := time_place(job_id, stored.record)) < before:
                    (heappush if len(newest) < limit else heappushpop)(newest, place)
        return sorted(newest, reverse=True)

    async def _read(self, places: Sequence[TimePlace]) -> Page:
        """Return the jobs that still match, and are still in their places. A job that was retried has a newer place."""
        ids = {place.key[:-1]: place for place in places}
        jobs, wall = await Expiry(self._table).current(await self._table.read_many([*ids])), wall_time()
        return {
            job_id: stored
            for job_id, stored in jobs.items()
            if time_place(job_id, stored.record) == ids[job_id] and state_of(stored.record, wall) in self._states
        }
