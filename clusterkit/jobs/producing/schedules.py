"""The methods of `JobQueue` that list schedules, and save, change and remove them at run time."""

import logging
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any, Unpack

from clusterkit.core.values.payload import PayloadError, encode
from clusterkit.errors import ConfigError, UnknownSchedule, UsageError, ValueUnreadable
from clusterkit.jobs.declaring.declarations import ScheduleSettings, schedule_of
from clusterkit.jobs.declaring.definition import JobType, check_int, check_name, job_type
from clusterkit.jobs.declaring.preparing import check_call
from clusterkit.jobs.model.cron import declared_schedules, marks_of, redefine
from clusterkit.jobs.model.cron_rules import EVERY, rule_of
from clusterkit.jobs.model.info import ScheduleInfo, describe_schedule
from clusterkit.jobs.model.records import (
    CRON,
    QUEUE,
    SAVED,
    Declaration,
    ScheduleRecord,
    WorkerRecord,
    load,
    member_of,
    queue_in,
)
from clusterkit.jobs.storage.schedule_table import ScheduleTable
from clusterkit.jobs.storage.table import BATCH, JobTable
from clusterkit.runtime import wall_time

logger = logging.getLogger("clusterkit.jobs")

_MAX_ARGUMENTS = 65_536  # bytes; a dispatcher keeps the arguments of all schedules in memory


class SavedOptions(ScheduleSettings, total=False):
    """The options of a saved schedule."""

    paused: bool
    priority: int


class ScheduleChanges(SavedOptions, total=False):
    """The fields of a saved schedule that can be changed."""

    job: Callable[..., Any] | str
    expression: str | None


class ScheduleMethods:
    """The methods of `clusterkit.jobs.JobQueue` that concern schedules."""

    _table: JobTable
    _known: dict[str, JobType]

    def _type_of(self, job: Callable[..., Any] | str) -> JobType:
        raise NotImplementedError

    async def _workers(self) -> dict[str, WorkerRecord]:
        raise NotImplementedError

    async def save_schedule(
        self, name: str, job: Callable[..., Any] | str, expression: str | None = None, **options: Unpack[SavedOptions]
    ) -> ScheduleInfo:
        """Create or replace a schedule that is kept in the store, and so outlives this process. This starts no worker.

        ``job`` is a function or its name. The options are those of `clusterkit.jobs.Jobs.cron`, and ``priority`` and
        ``paused``. Saving the same again changes nothing, and a paused schedule stays so unless ``paused`` is given.
        Raises `ConfigError`, `TypeError` for arguments that do not fit, and `MessageTooLarge`.

        A schedule that is saved with only the name of its job, as on the command line, has priority 0 unless you give
        one.
        """
        check_call((), {}, options, [*SavedOptions.__annotations__])
        declaration = _declare(self._type_of(job), name, expression, options)

        def decide(former: Declaration | None) -> Declaration:
            return _as_saved(declaration, options.get("paused", bool(former and rule_of(former.expression).is_paused)))

        return await self._save(name, decide)

    async def change_schedule(self, name: str, **changes: Unpack[ScheduleChanges]) -> ScheduleInfo:
        """Change some of the ``job``, ``expression`` and options of a saved schedule, as in ``paused=True``.

        A new timing counts from now on, and so does the end of a pause. With another ``job``, the priority, queue and
        expiry come from that job's ``@job``, unless they are given too. Jobs that were enqueued stay as they are. An
        interval has no time zone, so ``every`` resets the zone to UTC.

        Raises what `save_schedule` does, `UnknownSchedule`, and `UsageError` if the code of a running member
        declares that name.
        """
        check_call((), {}, changes, [*ScheduleChanges.__annotations__])
        if (declared := declared_schedules(await self._workers()).get(check_name(name, "schedule name"))) is not None:
            raise UsageError(
                f"the schedule {name!r} is declared in code on {member_of(declared.workers[0])}, so a saved one does"
                " not apply: change it there, pause its job, or save the schedule under another name"
            )

        def decide(former: Declaration | None) -> Declaration:
            if former is None:
                raise UnknownSchedule(f"there is no saved schedule {name!r}")
            kind = self._type_of(changes.get("job", former.job))
            return _changed(name, former, self._known.get(kind.name, kind), {**changes})

        return await self._save(name, decide)

    async def _save(self, name: str, decide: Callable[[Declaration | None], Declaration]) -> ScheduleInfo:
        table = ScheduleTable(self._table.store)
        saved, is_new = await table.save(name, decide)
        if name not in declared_schedules(await self._workers()):
            return describe_schedule(name, await table.define(name, saved, is_new=is_new), saved, None)
        # This is no error: a release that moves a schedule out of its code starts while the former release still runs.
        logger.warning("the schedule %r was saved, but applies only when no running member declares that name", name)
        return await self.schedule(name)

    async def remove_schedule(self, name: str) -> bool:
        """Remove a schedule that is saved or no longer declared. Return False if a running member declares it."""
        return await self._remove_stored_schedule(name)

    async def _remove_stored_schedule(self, name: str) -> bool:
        await self._table.store.delete(SAVED + check_name(name, "schedule name"))
        if any(name in record.schedules for record in (await self._workers()).values()):
            return False
        await self._table.store.delete(CRON + name)
        return True

    async def schedule(self, name: str) -> ScheduleInfo:
        """Return one schedule. Raises `UnknownSchedule`."""
        table = ScheduleTable(self._table.store)
        (record, _), (saved, _) = await table.read(check_name(name, "schedule name")), await table.read_saved(name)
        if record is None and (saved is None or (record := redefine(None, saved, wall_time())) is None):
            raise UnknownSchedule(f"there is no schedule {name!r}")
        return describe_schedule(name, record, saved, declared_schedules(await self._workers()).get(name))

    async def schedules(
        self,
        prefix: str = "",
        *,
        job: Callable[..., Any] | str | None = None,
        after: str = "",
        limit: int | None = None,
    ) -> list[ScheduleInfo]:
        """List the schedules of one job or all, in the order of their names.

        Only names that begin with ``prefix`` and follow ``after`` are listed.
        """
        if not isinstance(prefix, str) or not isinstance(after, str):
            raise ConfigError(f"prefix is {prefix!r:.80} and after is {after!r:.80}: they must be strings")
        store, records = self._table.store, dict[str, ScheduleRecord]()
        limit = None if limit is None else check_int(limit, "limit", 1)
        job_name = None if job is None else job_type(job).name
        async for key, value in store.items(CRON + prefix, after=after and CRON + after):
            with suppress(ValueUnreadable):
                if job_name in (None, marks_of(record := load(ScheduleRecord, key, value)).job):
                    records[key.removeprefix(CRON)] = record
            if len(records) == limit:
                break
        declared, names, found = declared_schedules(await self._workers()), [*records], []
        for start in range(0, len(names), BATCH):
            values = await store.get_many([SAVED + name for name in names[start : start + BATCH]])
            for name in names[start : start + BATCH]:
                with suppress(ValueUnreadable):
                    saved = load(Declaration, name, values[SAVED + name]) if SAVED + name in values else None
                    found.append(describe_schedule(name, records[name], saved, declared.get(name)))
        return found


def _declare(
    kind: JobType, name: str, expression: str | None, options: Mapping[str, Any], stored: str = ""
) -> Declaration:
    settings = {option: value for option, value in options.items() if option in ScheduleSettings.__annotations__}
    _, declared = schedule_of(
        kind, expression, name=check_name(name, "schedule name"), limit=_MAX_ARGUMENTS, stored=stored, **settings
    )
    return declared._replace(priority=check_int(options.get("priority", declared.priority), "priority"))


def _as_saved(declaration: Declaration, paused: bool) -> Declaration:
    if not isinstance(paused, bool):
        raise ConfigError(f"paused is {paused!r:.80}: it must be True or False")
    return declaration._replace(
        expression=rule_of(declaration.expression)._replace(is_saved=True, is_paused=paused).text
    )


def _changed(name: str, former: Declaration, kind: JobType, changes: dict[str, Any]) -> Declaration:
    """Return the definition of a saved schedule after some changes.

    Arguments that are not given stay packed, since only the job's function can restore their types.
    """
    rule = rule_of(former.expression)
    paused = changes.pop("paused", rule.is_paused)
    if not changes:  # so that a program without cronsim, or with another version of the job, can pause it
        return _as_saved(former, paused)

    # Collect the former options, which the changes then override.
    expression = changes.get("expression", None if changes.get("every") is not None else rule.timing)
    is_cron = isinstance(expression, str) and not expression.startswith(EVERY)
    options: dict[str, Any] = {
        "timezone": former.timezone if is_cron else "UTC",
        "missed": former.missed,
        "overlap": former.overlap,
    }
    needs = set[str]()
    if kind.name == former.job:  # another job brings its own options
        options |= {"priority": former.priority, "expires": rule.expires or None, "queue": queue_in(rule.needs) or None}
        needs = {
            word for word in rule.needs.split() if not word.startswith(QUEUE)
        }  # this program may lack the function

    # If the job or its arguments change and the function is known, all arguments are checked and packed again.
    # Otherwise those that are not given are `kept` as they are stored.
    kept: dict[str, Any] = {"args": former.args, "kwargs": former.kwargs}
    if not changes.keys() & {"job", *kept}:
        kind = JobType(kind.options)  # nothing to check
    elif kind.function is not None:
        if any(kept[part] not in (b"", encode([])) for part in kept if part not in changes):
            try:
                options |= zip(kept, kind.unpack_arguments(former.args, former.kwargs), strict=True)
            except (PayloadError, TypeError) as error:
                text = f"the saved arguments of {name!r} do not fit {kind.name}, so give both args= and kwargs="
                raise TypeError(f"{text}: {error}") from error
        kept = {}

    # Check the result like a new schedule, and put back the needs and the arguments that were kept.
    declared = _declare(kind, name, expression, options | changes, rule.timing)
    rule = rule_of(declared.expression)
    text = rule._replace(needs=" ".join(sorted(needs.union(rule.needs.split())))).text
    return _as_saved(
        declared._replace(expression=text, **{part: kept[part] for part in kept if part not in changes}), paused
    )
