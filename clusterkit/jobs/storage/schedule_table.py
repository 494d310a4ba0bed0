"""The records of schedules: how far each schedule has come, and the definitions of the saved schedules.

Every schedule has a `ScheduleRecord`. A saved schedule also has its definition, a `Declaration`, under a prefix of
its own. A change writes the definition first. If the caller dies then, a dispatcher updates the record.
"""

from collections.abc import Callable
from contextlib import suppress

from clusterkit.errors import Conflict
from clusterkit.jobs.model.cron import approval, approved, redefine
from clusterkit.jobs.model.records import CRON, PROPOSED, SAVED, Declaration, ScheduleRecord, dump, job_key, load
from clusterkit.jobs.storage.table import JobTable, Stored
from clusterkit.runtime import wall_time
from clusterkit.services.store.store import Store


class ScheduleTable:
    """Reads and writes schedules. All methods raise `NoQuorum`, `StoreError` and `ValueUnreadable`."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def read(self, name: str) -> tuple[ScheduleRecord | None, str]:
        """Return the record of a schedule, if any, and its version."""
        item = await self._store.item(CRON + name)
        return load(ScheduleRecord, CRON + name, item.value) if item.exists else None, item.version

    async def read_saved(self, name: str) -> tuple[Declaration | None, str]:
        """Return the definition of a saved schedule, if any, and its version."""
        item = await self._store.item(SAVED + name)
        return load(Declaration, SAVED + name, item.value) if item.exists else None, item.version

    async def define(self, name: str, declaration: Declaration, *, is_new: bool = False) -> ScheduleRecord:
        """Store a new or changed schedule without enqueueing anything, so that it is listed and its downtime counts.

        A schedule that ``is_new`` starts now, even if an earlier schedule of that name has left a record. Return the
        current record.
        """
        while True:
            stored, version = await self.read(name)
            former = stored._replace(expression="") if stored is not None and is_new else stored
            if (record := redefine(former, declaration, wall_time())) is None:
                assert stored is not None
                return stored
            with suppress(Conflict):
                await self._store.put(CRON + name, dump(record), version=version)
                return record

    async def save(self, name: str, decide: Callable[[Declaration | None], Declaration]) -> tuple[Declaration, bool]:
        """Replace the definition of a saved schedule by what ``decide`` returns.

        Return the definition, and whether the schedule is new.
        """
        while True:
            former, version = await self.read_saved(name)
            with suppress(Conflict):
                if (saved := decide(former)) != former:
                    await self._store.put(SAVED + name, dump(saved), version=version)
                return saved, former is None


async def settle_proposal(table: JobTable, job_id: str) -> Stored | None:
    """Return a job, or None if it does not exist, after resolving it if it is a schedule's proposal.

    A proposal is enqueued if its schedule has accepted it, deleted if the schedule has not, and unchanged while the
    schedule has yet to choose. Every reader has to do this, because a schedule shows the id of an occurrence's job as
    soon as it has accepted the proposal.
    """
    while (stored := await table.read(job_id)) is not None and (proposal := stored.record).state == PROPOSED:
        schedule, _ = await ScheduleTable(table.store).read(proposal.schedule)
        waiting = approved(proposal)
        with suppress(Conflict):
            if schedule is not None and (schedule.last_id, schedule.last_token) == (job_id, approval(proposal)):
                return Stored(waiting, await table.write(job_id, waiting, stored.version))
            if schedule is not None and schedule.cursor < waiting.enqueued:  # it has not decided yet
                break
            await table.store.delete(job_key(job_id), version=stored.version)
            return None
    return stored
