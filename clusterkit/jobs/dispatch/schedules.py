"""Enqueues the occurrences of schedules. Any number of members may do this at the same time.

A schedule exists while a running member declares it in its lease, or while it is saved in the store. If declarations differ,
the newest one counts. Any of them counts before a saved one, which a dispatcher of 0.3.0 does not see.

The store has no transactions over two keys, and a unique id is not enough: a member that was paused could create a job again
after its result has expired. So an occurrence takes three conditional writes, which any member can complete:

1. Its job is created as *proposed*, with a random token. It cannot run yet.
2. The schedule moves its cursor to the occurrence and names that token. This succeeds once, and is the decision.
3. The proposal with that token becomes a waiting job. Any other proposal up to the cursor is deleted.
"""

import logging
from collections.abc import Mapping
from contextlib import suppress
from itertools import islice
from math import inf

from clusterkit.errors import ConfigError, Conflict, ValueUnreadable
from clusterkit.jobs.dispatch.mirror import Mirror
from clusterkit.jobs.model.cron import (
    Declared,
    approval,
    declared_schedules,
    following,
    is_ahead,
    is_leftover,
    is_stranded,
    marks_of,
    occurrence_id,
    plan,
    propose,
)
from clusterkit.jobs.model.cron_rules import rule_of
from clusterkit.jobs.model.records import (
    CRON,
    FINAL,
    PROPOSED,
    Declaration,
    JobRecord,
    ScheduleRecord,
    WorkerRecord,
    dump,
    member_of,
)
from clusterkit.jobs.storage.expiry import Expiry
from clusterkit.jobs.storage.schedule_table import ScheduleTable, settle_proposal
from clusterkit.jobs.storage.table import JobTable
from clusterkit.runtime import entropy, gather_all, in_batches, now, wall_time

logger = logging.getLogger("clusterkit.jobs")

_FORGET_AFTER = 7 * 86_400.0  # seconds since the first occurrence for which nobody declared the schedule
_MIN_UPTIME = 600.0  # seconds, so that members which are starting after a long downtime can declare their schedules
_RECHECK = 60.0  # seconds after which a schedule that waits for something other than a time is looked at anyway
_BATCH = 200  # schedules in one review, which lost workers and other requests may have to wait for
_JUMP = 1.0  # seconds by which the clock must go back to count as changed


class Schedules:
    """Advances schedules. Its methods raise the errors of the store.

    There may be many thousands, so a review takes only those that are due or have changed.
    """

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._records = ScheduleTable(table.store)
        self._expiry = Expiry(table)
        self._began = now()
        self._wake_at: dict[str, float] = {}
        self._seen: object = None  # the mirror and the workers for which those times were decided
        self._offset = -inf  # the largest difference between the wall clock and the loop's clock since then
        self._warned: set[tuple[str, str]] = set()

    async def review(self, mirror: Mirror) -> float:
        """Take the steps that are due according to a mirror. Return the seconds until the next one."""
        workers = mirror.workers()
        declared = declared_schedules(workers)
        await in_batches(_BATCH, map(self._settle, list(mirror.backlog.proposed)))
        wall, seen = wall_time(), (mirror, workers, [*map(mirror.is_alive, workers)])
        if seen != self._seen or wall - now() < self._offset - _JUMP:
            self._seen, self._offset = seen, -inf
            mirror.changed_schedules.update(declared, mirror.saved, mirror.schedules)
        self._offset = max(self._offset, wall - now())
        self._wake_at |= dict.fromkeys(sorted(mirror.changed_schedules), -inf)
        mirror.changed_schedules.clear()
        due = list(islice((name for name, at in self._wake_at.items() if at <= wall), _BATCH))
        await gather_all(self._review(name, declared.get(name), mirror) for name in due)
        return min(self._wake_at.values(), default=inf) - wall_time()

    async def _review(self, name: str, declared: Declared | None, mirror: Mirror) -> None:
        self._wake_at[name] = self._wake_at.pop(name)  # to the end, so that all get their turn
        saved, stored, wake_at = mirror.saved.get(name), mirror.schedules.get(name), inf
        try:
            if declared is None:
                if saved is None:
                    await self._forget(name, stored)
                else:
                    wake_at = await self._look(name, Declared(saved, 0.0, []), mirror)
            elif any(map(mirror.is_alive, declared.workers)):
                if saved is not None:
                    text = "the schedule %r is saved, but the declaration of %s counts instead: remove one of them"
                    self._warn(text, name, member_of(declared.workers[0]))
                wake_at = await self._look(name, declared, mirror)
        except (ConfigError, ValueUnreadable) as error:  # this member lacks cronsim, the time zone or the format
            if declared or saved:
                self._warn("this member leaves the schedule %r to the others: %s", name, error)
        if declared or saved or stored:
            self._wake_at[name] = wake_at if wake_at < inf else wall_time() + _RECHECK
        else:
            del self._wake_at[name]

    def _warn(self, text: str, name: str, detail: object) -> None:
        if (text, name) not in self._warned:
            self._warned.add((text, name))
            logger.warning(text, name, detail)

    async def _look(self, name: str, declared: Declared, mirror: Mirror) -> float:
        """Take the next step of a schedule, if it has one. Return when it is due, unless a change comes first."""
        stored, wall = mirror.schedules.get(name), wall_time()
        step = plan(stored, declared.newest, declared.since, wall, is_busy=False)
        if step.record is None:
            return step.wake_at
        if stored is not None and is_ahead(stored, wall):
            text = (
                "the schedule %r is %d s ahead of this member's clock, so a clock is or was wrong. Unless another member"
                " advances it, it continues by this clock after one period"
            )
            self._warn(text, name, stored.cursor - wall)
        return await self._advance(name, declared, mirror.workers())

    async def _forget(self, name: str, stored: ScheduleRecord | None) -> None:
        """Delete the record of a schedule that nobody has declared for long, or that is no longer saved."""
        if stored is None:
            return
        if not (rule := rule_of(stored.expression)).is_saved and (
            now() < self._began + _MIN_UPTIME
            or following(rule.timing, stored.timezone, stored.cursor) >= wall_time() - _FORGET_AFTER
        ):
            return
        current, version = await self._records.read(name)
        if current == stored and (await self._records.read_saved(name))[0] is None:
            with suppress(Conflict):
                await self._table.store.delete(CRON + name, version=version)

    async def _advance(self, name: str, declared: Declared, workers: Mapping[str, WorkerRecord]) -> float:
        """Take the next step of a schedule, based on the store itself. If another member is faster, nothing happens."""
        stored, version = await self._records.read(name)
        # In this order: a caller that pauses or removes a saved schedule then changes its record, so the write below fails.
        declaration = declared.newest if declared.workers else (await self._records.read_saved(name))[0]
        if declaration is None:
            return inf
        is_busy = False
        if stored is not None and stored.last_id and (last := await self._settle(stored.last_id)) is not None:
            is_busy = not (is_leftover(last, declaration, workers.values()) or is_stranded(last, stored, wall_time()))
        step = plan(stored, declaration, declared.since, wall_time(), is_busy=is_busy)
        if (record := step.record) is None:
            return step.wake_at
        with suppress(Conflict):
            if step.enqueues:
                job_id = occurrence_id(name, record.cursor, is_repeated=bool(marks_of(record).reached))
                token = await self._propose(job_id, name, declaration, record.cursor)
                record = record._replace(last_id=job_id, last_token=token)
            await self._table.store.put(CRON + name, dump(record), version=version)
            if step.enqueues:
                await self._settle(record.last_id)
        return inf

    async def _propose(self, job_id: str, name: str, declaration: Declaration, occurrence: float) -> str:
        """Return the token of the proposal for an occurrence, which another member may have made. Raises `Conflict`."""
        if (stored := await self._table.read(job_id)) is not None:
            return approval(stored.record) if stored.record.state == PROPOSED else ""
        record = propose(name, declaration, occurrence, entropy(8).hex())
        await self._expiry.announce(job_id, record)
        await self._table.write(job_id, record, "")
        return approval(record)

    async def _settle(self, job_id: str) -> JobRecord | None:
        """Enqueue or delete a proposal if its schedule has decided. Return the job if it is unfinished."""
        stored = await settle_proposal(self._table, job_id)
        return None if stored is None or stored.record.state in (*FINAL, PROPOSED) else stored.record
