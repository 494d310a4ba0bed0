"""The worker's side of the steps of one attempt: it reads, stores and forgets them.

The function's side (`clusterkit.jobs.running.run`) may be in another process, so only values that can be pickled pass
between the two. `clusterkit.jobs.storage.family` has the keys.

Rules:

- A job gets the need `HISTORY` before it gets a step that `Step.needs_history`.
- A superseded attempt may still be running. The first stored result of a step wins, and so does the first stored end of
  a wait. Only the current attempt replaces a failure.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import partial
from math import inf, nextafter
from typing import Any, Protocol

from clusterkit.errors import Conflict
from clusterkit.jobs.model import transitions, uniqueness
from clusterkit.jobs.model.history import NEVER, Blame, End, Overview, Step, overview_of, to_forget
from clusterkit.jobs.model.records import HISTORY, JobRecord
from clusterkit.jobs.storage.family import Families, each, forget_failure, named_prefix
from clusterkit.jobs.storage.inbox import JobInbox, SentValue, address_of
from clusterkit.jobs.storage.table import JobTable
from clusterkit.jobs.storage.waking import Waking
from clusterkit.jobs.storage.watches import JobIds
from clusterkit.jobs.working.children import Children, Parent, check_size, store_plan
from clusterkit.runtime import entropy, wall_time

_KEPT = 200  # bytes of a result
_SHOWN = 700  # bytes of a record that name its waits


class Holder(Protocol):
    """The attempt that has claimed a job."""

    id: str
    is_stopping: bool
    """Whether the worker is stopping, so that the job should go back to the queue before its next step."""

    @property
    def record(self) -> JobRecord:
        """The job, as the attempt has last written it."""

    def amend(self, change: Callable[[JobRecord], JobRecord]) -> Awaitable[bool]:
        """Change the record, and return False if the job is no longer this attempt's."""

    def note_progress(self) -> Awaitable[None]:
        """Note that a new step or wait was stored."""


class StepStore:
    """The steps of an attempt. ``ending`` is set once its function has begun to wait."""

    def __init__(self, table: JobTable, holder: Holder, max_payload: int) -> None:
        self.ending: Callable[[JobRecord], JobRecord] | None = None
        self.awaited = ""
        """The job for which the function has last called ``handle.result()``."""
        self._table, self._store = table, table.store
        self._holder = holder
        self._job = Parent(table, holder.id, holder.record, "", max_payload, asyncio.Event())
        self._unread: dict[str, Step] | None = None  # the stored steps that the function has not asked for yet
        self._steps: dict[str, Step] = {}  # all steps, with only the first byte of a large result
        self._children: dict[str, Children] = {}
        self._saved: set[tuple[str, float, float]] = set()
        self._blame = Blame()
        self._latest = 0.0
        self._needs_history = HISTORY in holder.record.needs.split()
        self._lock = asyncio.Lock()  # for opening and saving
        self._marking = asyncio.Lock()

    async def ask(self, operation: str, *args: Any) -> Any:
        """Run one of the operations below. It waits through outages of the store, so that no result is thrown away."""
        return await self._job.persist(partial(getattr(self, operation), *args))

    def _key(self, key: str) -> str:
        return named_prefix(self._job.generation) + key

    def _remember(self, key: str, step: Step) -> Step:
        is_small = len(step.result) + len(step.exception) <= _KEPT
        self._steps[key] = step if is_small else step._replace(result=step.result[:1], exception=b"")
        self._latest = max(self._latest, step.at, step.ended)
        return step

    def _stamp(self, time: float) -> float:
        """Return ``time``, increased if necessary so that it is later than all previous timestamps of this job."""
        self._latest = max(time, nextafter(self._latest, inf))
        return self._latest

    async def _amend(self, change: Callable[[JobRecord], JobRecord]) -> None:
        if not await self._holder.amend(change):
            raise asyncio.CancelledError

    async def _mark(self) -> None:
        """Add `HISTORY` to the job's needs, before a step that needs it is stored."""
        async with self._marking:
            if not self._needs_history:
                await self._amend(partial(transitions.require, feature=HISTORY))
                self._needs_history = True

    async def _is_current(self) -> bool:
        stored = await self._table.read(self._job.id)
        return stored is not None and transitions.is_held_by(stored.record, self._job.record.token)

    # -- reading

    async def open(self, is_ordered: bool) -> Overview:
        """Read all stored steps. This is the first operation.

        ``is_ordered`` says that the first step will have a position. A new job then gets `HISTORY` in the same write as
        its generation.
        """

        def begin(record: JobRecord) -> JobRecord:
            record = record._replace(generation=record.generation or JobIds().next(wall_time()))
            return transitions.require(record, feature=HISTORY) if is_ordered else record

        async with self._lock:
            if self._unread is None:
                if is_new := not self._holder.record.generation:
                    await self._amend(begin)
                    self._needs_history |= is_ordered
                self._job = self._job._replace(generation=self._holder.record.generation)
                steps = {} if is_new else await Families(self._table).stored_steps(self._job.generation)
                start = len(self._key(""))
                self._unread = {key[start:]: self._remember(key[start:], step) for key, step in steps.items()}
        record = self._job.record
        return overview_of(self._steps, record.due, self._job.max_payload)._replace(is_retried=record.is_retried)

    async def find(self, key: str) -> tuple[Step | None, bool]:
        """Return a stored step, and whether the worker is stopping. This is the first operation for each step."""
        assert self._unread is not None
        if (step := self._unread.get(key)) is None and (value := await self._store.get(self._key(key))) is not None:
            step = self._remember(key, Step.load(key, value))  # another attempt has stored it meanwhile
        if step is not None and step.timeout and not step.ended and step.enqueued != self._job.record.enqueued:
            step = step._replace(until=wall_time() + step.timeout)  # the job was retried by hand
            step = step if step.group else step._replace(enqueued=self._job.record.enqueued)
            await self._store.put(self._key(key), self._remember(key, step).dump())
        self._unread.pop(key, None)
        return step, self._holder.is_stopping

    async def sent(self, name: str, slot: int) -> SentValue | None:
        """Return the n-th value that was sent under a name, if there is one."""
        return await JobInbox(self._store, self._job.generation).read(address_of(name, slot))

    async def children(self, key: str) -> End | None:
        """Start the children of the step ``key`` that have yet to be started, and return how the children have ended.

        Return None while some children are unfinished and the step's timeout has not passed.
        """
        step, record = self._steps[key], self._job.record
        children = self._children.get(key) or self._children.setdefault(key, Children(self._job, step))
        end = await children.look(0.0 if step.ended else step.until, max(wall_time(), record.due))
        if step.enqueued != record.enqueued:
            async with self._lock:
                await self._store.put(self._key(key), self._steps[key]._replace(enqueued=record.enqueued).dump())
                self._steps[key] = self._steps[key]._replace(enqueued=record.enqueued)
        if end is not None:
            del self._children[key]
        return end

    # -- writing

    async def store(self, key: str, step: Step, is_late: bool = False) -> Step:
        """Store a step or the start of a wait, unless another attempt has done so. Return the step that is stored.

        A step ``is_late`` if it has ended after its attempt was cancelled. Raises `MessageTooLarge`.
        """
        check_size(len(step.result), self._job.max_payload, "its result")
        if step.needs_history and not is_late:
            await self._mark()
        elif not self._needs_history:
            step = step._replace(position=0.0, pause=0.0)
        step = step._replace(at=self._stamp(step.at), enqueued=self._job.record.enqueued if step.is_wait else 0.0)
        stored = self._remember(key, await self._job.persist(partial(self._put_first, key, step)))
        if is_late:  # its job may have been deleted already
            await Families(self._table).review(self._job.id, self._job.generation)
        elif stored == step and not step.error:
            await self._holder.note_progress()
        return stored

    async def _put_first(self, key: str, step: Step) -> Step:
        """Write ``step`` unless a result or a wait is stored under ``key``. Return the step that the job must use."""
        version = ""
        while True:
            with suppress(Conflict):
                await self._store.put(self._key(key), step.dump(), version=version)
                return step
            item = await self._store.item(self._key(key))
            if item.exists and ((stored := Step.load(key, item.value)) == step or stored.is_wait or stored.result):
                return stored
            if item.exists and not await self._is_current():
                return stored if stored.error else step
            version = item.version

    async def plan(self, key: str, step: Step, children: list[list[Any]]) -> Step:
        """Store a step with the records of its children. The ids of later groups sort behind those of earlier ones."""
        self._latest = max(step.at, self._latest + 2e-6)
        group = await store_plan(self._job, key, f"{int(self._latest * 1e6):013x}{entropy(2).hex()}", children)
        return await self.store(key, step._replace(group=group, children=len(children)))

    async def save(self, steps: Mapping[str, Step]) -> None:
        """Store how some waits have ended, and that some steps were cancelled."""
        async with self._lock:
            new = [key for key, step in steps.items() if (key, step.ended, step.cancelled_after) not in self._saved]
            if new:
                await self._mark()
                await each(
                    lambda key: self._job.persist(partial(self._save, key, steps[key], self._stamp(wall_time()))), new
                )

    async def _save(self, key: str, step: Step, at: float) -> None:
        while True:
            item = await self._store.item(self._key(key))
            stored = Step.load(key, item.value) if item.exists else None

            # Merge what the function has learned into the stored step.
            if not step.is_wait:  # it was cancelled, perhaps after its result was stored
                fits = len(step.result) <= self._job.max_payload
                new = stored or step._replace(at=at, result=step.result * fits)
                lasted = max(step.cancelled_after, new.cancelled_after)
                new = new._replace(cancelled_after=lasted, position=step.position, pause=step.pause)
            elif stored is None:
                raise asyncio.CancelledError  # the job was deleted
            elif not step.ended:  # the wait continues, and the function has got branches since it began
                new = stored._replace(is_ordered=True)
            elif stored.ended not in (0.0, at, self._steps[key].ended):
                self.ending = transitions.release  # another attempt was first, and the next run follows that
                raise asyncio.CancelledError
            else:
                new = step._replace(at=stored.at, until=stored.until, enqueued=stored.enqueued, ended=at)

            with suppress(Conflict):
                await self._store.put(self._key(key), new.dump(), version=item.version)
                self._remember(key, new)
                self._saved.add((key, step.ended, step.cancelled_after))
                return

    async def note_repeated(self, keys: list[str]) -> None:
        """Mark some stored failures as repeated: the function has made the same calls again."""
        async with self._lock:
            await each(self._note_repeated, [key for key in keys if key in self._steps])

    async def _note_repeated(self, key: str) -> None:
        while not self._steps[key].is_repeated:
            item = await self._store.item(self._key(key))
            if not (item.exists and (stored := Step.load(key, item.value)).has_failed):
                return
            with suppress(Conflict):
                await self._store.put(self._key(key), stored._replace(is_repeated=True).dump(), version=item.version)
                self._remember(key, stored._replace(is_repeated=True))

    # -- the end of the attempt

    def close(self) -> None:
        """Note that the attempt is over, so that nothing waits for the store any more."""
        self._job.is_over.set()

    async def note_awaited(self, job_id: str) -> None:
        """Record in `awaited` that the job's function is waiting for the job ``job_id``.

        A unique job gives up its key's turn, because the awaited job may be its successor, or wait for it.
        """
        self.awaited = job_id
        if self._holder.record.is_unique:
            turn = await self._store.item(key := uniqueness.turn_key(self._holder.record))
            if uniqueness.Pointer.load(key, turn.value).id == self._holder.id:
                with suppress(Conflict):
                    await self._store.delete(key, version=turn.version)

    async def suspend(self, waits: list[Step], is_leaving: bool) -> None:
        """End the attempt until the first of some waits ends. A job that ``is_leaving`` its worker stays ready."""
        record = self._job.record
        if is_leaving:
            ending = partial(transitions.suspend, due=record.due, waits_for="")
        else:
            due = min((step.until for step in waits if step.until), default=NEVER)
            words = await Waking(self._table).words_for(self._job.generation, record.token, waits)
            ending = partial(transitions.suspend, due=due, waits_for=words, waits_at=_described(waits))
        self.ending = self.ending or ending

    async def blame(self, blame: Blame) -> None:
        """Note how the exception of the function relates to the failures of its steps."""
        self._blame = blame

    async def forget_incomplete(self, keys: set[str]) -> bool:
        """Do what `forget` does, including the incompletely stored failures ``keys``, and return True.

        If any of these failures has to stay, forget nothing and return False.
        """
        blame = self._blame._replace(chained={*self._blame.chained, *keys})
        if not keys <= {*to_forget(self._steps, blame)}:
            return False
        self._blame = blame
        await self._job.persist(self.forget)
        return True

    async def forget(self) -> None:
        """Forget the failures that the next attempt has to try again.

        Call this before the attempt's failure is stored.
        """
        if not (keys := to_forget(self._steps, self._blame)) or not await self._is_current():
            return
        async with self._lock:
            await each(self._forget, keys)
        if not any(step.needs_history for step in self._steps.values()):
            await self._holder.amend(partial(transitions.require, feature=HISTORY, is_needed=False))

    async def _forget(self, key: str) -> None:
        item = await self._store.item(self._key(key))
        with suppress(Conflict):  # a later attempt has stored something else
            if (left := await forget_failure(self._store, self._key(key), item)) is None:
                del self._steps[key]
            else:
                self._remember(key, left)


def _described(waits: list[Step]) -> str:
    """Return the text for a record's ``waits_at`` field, with one line for each wait.

    Waits for values come first, because a person may have to send those values.
    """
    lines = dict.fromkeys(f"{s.kind} {s.channel or s.name}" for s in sorted(waits, key=lambda step: not step.channel))
    text = "\n".join(lines).encode()
    return (text if len(text) <= _SHOWN else text[:_SHOWN].rpartition(b"\n")[0]).decode()
