"""Wakes a job when what it waits for has happened. Everything here may be repeated, also concurrently.

A job's ``waits_for`` has one word for each group of children, and one for each value. A list that is too long for the
record is stored under ``step/<generation>/waits/<token>``. The word of a value ends with its type if that is one of
`CHECKED_TYPES`, or else with the hash under which ``step/<generation>/waits/`` has the JSON that it accepts.

A parent marks one unfinished child of a group and then reads it again. A child ends and then reads its mark. So at
least one of the two notices the other. When the marked child ends, another unfinished child is marked, or else the
parent is woken. Since that child is chosen at random, n children are listed about ln(n) times, however they finish. In
the same way, a job begins to wait and is then checked for values, and a sender writes and then reads the job.

A job must be woken when any one of its groups has ended, because its branch may have won a race. But each run replays
all branches, so a job with several groups *lingers*: it is woken after a delay that grows with the number of groups, or
when the last group has ended.
"""

from collections.abc import AsyncIterator, Iterable, Sequence
from hashlib import sha256
from typing import Final

from clusterkit.jobs.model.history import Step
from clusterkit.jobs.model.records import FINAL, JOB, WAITING, JobRecord, job_id_of, load
from clusterkit.jobs.storage.inbox import STEP, JobInbox, address_of
from clusterkit.jobs.storage.table import BATCH, JobTable
from clusterkit.runtime import in_batches, rng, wall_time

_VALUE: Final = "="  # begins the word of a value: its address, a colon, and its type if a sender can check that
_SHAPE: Final = "#"  # begins the hash of a shape
_STORED, _LINGERING, _ALL = "@", "!", "*"  # the last stands for all groups, and may be a stored record's word
CHECKED_TYPES: Final = {kind.__name__: kind for kind in (bool, int, float, str, bytes)}
_HASH_LENGTH = 12
_MAX_WORDS = 20  # in a record
_MAX_STORED = 25_000  # words; a job with more is woken by the first of these
_LINGER, _LONGEST_LINGER = 0.05, 60.0  # seconds; the first is multiplied by the square of the number of groups


async def children_of(table: JobTable, generation: str, group: str = "") -> AsyncIterator[tuple[str, JobRecord]]:
    """Iterate over the children of a job, in one group or all."""
    async for key, value in table.store.items(f"{JOB}{generation}.{group}"):
        yield job_id_of(key), load(JobRecord, key, value)


def group_of(child_id: str) -> str:
    """Return the group in the id of a child."""
    return child_id.partition(".")[2].partition(".")[0]


class Waking:
    """Wakes waiting jobs. All methods raise the errors of the store."""

    def __init__(self, table: JobTable) -> None:
        self._table = table
        self._store = table.store

    async def words_for(self, generation: str, token: str, waits: Iterable[Step]) -> str:
        """Return the record's ``waits_for`` field for an attempt that is suspended at ``waits``.

        A wait for a value must be given as `Value.described` returns it. This also stores the shapes of the awaited
        values, and stores the list of waits separately if it is too long for the record.
        """
        words, shapes = [], {}
        for step in waits:
            kind = step.annotation if step.annotation in CHECKED_TYPES else ""
            if step.channel and step.result and not kind:
                kind = _SHAPE + sha256(step.result).hexdigest()[:_HASH_LENGTH]
                shapes[kind] = step.result
            if step.group or step.channel:
                words.append(step.group or f"{_VALUE}{address_of(step.channel, step.slot)}:{kind}")
        for kind, shape in shapes.items():
            await self._store.put(_list_key(generation, kind), shape)
        if len(words) <= _MAX_WORDS:
            return " ".join(words)
        await self._store.put(_list_key(generation, token), " ".join(words[:_MAX_STORED]))
        return _STORED

    async def _words(self, record: JobRecord) -> list[str]:
        """Return one word for each group of children and each value that a job waits for now."""
        words = record.waits_for.split() if record.state == WAITING else []
        if _STORED in words:
            return str(await self._store.get(_list_key(record.generation, record.token), _ALL)).split()
        return [word for word in words if word != _LINGERING]

    async def waits_without(self, record: JobRecord, group: str) -> bool:
        """Return whether a job is suspended, but is not waiting for its children in ``group``."""
        return record.state == WAITING and bool(record.waits_at) and {group, _ALL}.isdisjoint(await self._words(record))

    async def types_for(self, record: JobRecord, name: str, slot: int) -> list[type | None]:
        """Return the expected type of each wait that would receive the value ``slot`` sent under ``name``.

        An element is None if a sender cannot check that wait's type.
        """
        return [CHECKED_TYPES.get(kind) for kind in await self._kinds_for(record, name, slot)]

    async def shapes_for(self, record: JobRecord, name: str, slot: int) -> list[type | bytes | None]:
        """Like `types_for`, but with the packed shape for a wait that has described the JSON that it accepts."""
        return [
            await self._store.get(_list_key(record.generation, kind))
            if kind.startswith(_SHAPE)
            else CHECKED_TYPES.get(kind)
            for kind in dict.fromkeys(await self._kinds_for(record, name, slot))
        ]

    async def _kinds_for(self, record: JobRecord, name: str, slot: int) -> list[str]:
        start = f"{_VALUE}{address_of(name, slot)}:"
        return [word.removeprefix(start) for word in await self._words(record) if word.startswith(start)]

    # -- the three occasions

    async def after_suspension(self, job_id: str, record: JobRecord) -> bool:
        """Wake a job that has begun to wait or to linger, if the job's wait is over already.

        Otherwise mark unfinished children, so that their end is noticed. Return whether the job's record was changed.
        """
        words = await self._words(record)
        if await self._has_value(record, words):
            return await self._wake(job_id, record)
        if not (groups := _groups_in(words)):
            return False
        if len(groups) == 1 or is_lingering(record):
            return not await self._mark_one(record, groups) and await self._wake(job_id, record)
        marked = await in_batches(BATCH, (self._mark_one(record, [group]) for group in groups))
        if all(marked):
            return False
        return await (self._linger(job_id, record, len(groups)) if any(marked) else self._wake(job_id, record))

    async def after_child(self, child_id: str, parent_id: str) -> None:
        """Handle the end of a marked child: wake its parent, or mark another child that the parent still waits for."""
        if not await self._store.get(_mark_key(child_id)) or (parent := await self._table.read(parent_id)) is None:
            return
        if is_lingering(record := parent.record) and not await self._store.get(_mark_key(child_id, is_last=True)):
            return
        groups = _groups_in(await self._words(record))
        if len(groups) == 1 or (groups and is_lingering(record)):
            if not await self._mark_one(record, groups):
                await self._wake(parent_id, record)
            elif groups == [_ALL]:  # that includes the children of branches that were given up
                await self._linger(parent_id, record, _MAX_WORDS)
        elif (group := group_of(child_id)) in groups and not await self._mark_one(record, [group]):
            await self._linger(parent_id, record, len(groups))

    async def after_value(self, job_id: str, record: JobRecord) -> None:
        """Wake a job if one of the values that the job waits for has arrived."""
        if await self._has_value(record, await self._words(record)):
            await self._wake(job_id, record)

    # -- looking

    async def _has_value(self, record: JobRecord, words: list[str]) -> bool:
        inbox = JobInbox(self._store, record.generation)
        addresses = dict.fromkeys(word[1:].partition(":")[0] for word in words if word.startswith(_VALUE))
        return any(await in_batches(BATCH, map(inbox.read, addresses)))

    async def _mark_one(self, record: JobRecord, groups: Sequence[str]) -> bool:
        """Mark one unfinished child in ``groups``, and return True. Return False if all these children have ended."""
        for prefix in groups if len(groups) <= _MAX_WORDS else [_ALL]:
            wanted = None if prefix in groups else set(groups)
            children = [
                child
                async for child, state in children_of(self._table, record.generation, prefix.strip(_ALL))
                if state.state not in FINAL and (wanted is None or group_of(child) in wanted)
            ]
            rng(f"jobs:{record.token}").shuffle(children)
            for child in children:
                if await self.is_unfinished(child):
                    if is_lingering(record):
                        await self._store.put(_mark_key(child, is_last=True), True)
                    await self._store.put(_mark_key(child), True)
                    if await self.is_unfinished(child):
                        return True
        return False

    async def is_unfinished(self, job_id: str) -> bool:
        """Return whether a job exists and has not ended."""
        return (stored := await self._table.read(job_id)) is not None and stored.record.state not in FINAL

    # -- changing the job

    async def _wake(self, job_id: str, record: JobRecord) -> bool:
        def wake(current: JobRecord) -> JobRecord | None:
            if not _is_same_wait(current, record):
                return None
            return current._replace(due=wall_time(), waits_for="", waits_at="", unsettled=False)

        return bool(await self._table.change(job_id, wake))

    async def _linger(self, job_id: str, record: JobRecord, groups: int) -> bool:
        def linger(current: JobRecord) -> JobRecord | None:
            if not _is_same_wait(current, record) or is_lingering(current):
                return None
            due = min(current.due, wall_time() + min(_LINGER * groups**2, _LONGEST_LINGER))
            return current._replace(due=due, waits_for=f"{current.waits_for} {_LINGERING}", unsettled=True)

        return bool(await self._table.change(job_id, linger))


def _groups_in(words: list[str]) -> list[str]:
    return [word for word in words if not word.startswith(_VALUE)]


def is_lingering(record: JobRecord) -> bool:
    """Return whether some of a job's groups of children have ended, so that the job is due soon."""
    return record.waits_for.endswith(_LINGERING)


def _is_same_wait(current: JobRecord, record: JobRecord) -> bool:
    return current.state == WAITING and bool(current.waits_for) and current.token == record.token


def _list_key(generation: str, token: str) -> str:
    return f"{STEP}{generation}/waits/{token}"


def _mark_key(child_id: str, *, is_last: bool = False) -> str:
    """Return the store key that marks a child as awaited by its parent.

    A lingering parent ignores the marks that it has set earlier in each group. It sets a second kind of mark, whose key
    is selected by ``is_last``.
    """
    return f"{STEP}{child_id.partition('.')[0]}/{'last' if is_last else 'awaited'}/{child_id}"
