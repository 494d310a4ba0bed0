"""Runs the batches of a `services.store.sql.lane.DatabaseLane`: reads their rows, and plans and commits them."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from functools import partial
from operator import attrgetter
from typing import Any, TypeVar

from clusterkit.services.store.protocol.operations import OK, KeyOperation, Outcome
from clusterkit.services.store.protocol.tickets import RepeatedWrite, needs_ticket, query_about
from clusterkit.services.store.sql import additions
from clusterkit.services.store.sql.assumptions import Assumptions
from clusterkit.services.store.sql.dialect import LOAD, CommitAttempt, Dialect, ServerDialect, Unavailable
from clusterkit.services.store.sql.lane import Outdated, QueuedOperation
from clusterkit.services.store.sql.plan import (
    LOWEST,
    NOTHING_READ,
    Plan,
    Row,
    RowChange,
    Snapshot,
    keys_to_read,
    ticket_key,
)

T = TypeVar("T")

_NO_KEY = b"\0"  # of a change that only records a request id
_has_timed_out = attrgetter("has_timed_out")


class Batches:
    """The batches of one node. ``server`` is the same as ``dialect``, or None for SQLite."""

    def __init__(
        self,
        dialect: Dialect,
        server: ServerDialect | None,
        new_request: Callable[[], bytes],
        on_commit: Callable[[Sequence[RowChange]], object],
    ) -> None:
        self._dialect = dialect
        self._server = server
        self._new_request = new_request
        self._on_commit = on_commit
        self._assumptions = Assumptions()
        self._in_doubt: list[bytes] = []  # the ids of attempts that may still commit
        self._under_way: dict[asyncio.Event, Sequence[QueuedOperation]] = {}  # the writes of each attempt, by its end

    async def load(self, keys: Collection[str], requests: list[bytes]) -> Snapshot:
        """Read some keys, and which of some requests were applied."""
        return snapshot_of(await self._dialect.query(LOAD, [key.encode() for key in keys], requests))

    async def read(self, batch: Sequence[QueuedOperation]) -> Sequence[Outcome]:
        """Run a batch that only reads."""
        operations = [queued.operation for queued in batch]
        snapshot = await self.load(keys := keys_to_read(operations), [])
        if self._server is not None and LOWEST in keys:
            self._assumptions.note_read(keys, snapshot.rows)
        return Plan(operations, snapshot).outcomes

    async def write(self, batch: Sequence[QueuedOperation]) -> Sequence[Outcome]:
        """Evaluate and commit a batch of operations, and return their outcomes.

        The batch is evaluated again whenever another process has committed a conflicting write first.
        """
        await self._settle()
        operations = [queued.operation for queued in batch]
        if repeats := [write for write in operations if type(write) is RepeatedWrite and needs_ticket(write)]:
            await self._write(list(map(query_about, repeats)), ())
        return await self._write(operations, batch)

    async def _write(self, operations: Sequence[KeyOperation], batch: Sequence[QueuedOperation]) -> Sequence[Outcome]:
        keys, requests = keys_to_read(operations), [operation.request for operation in operations]
        # Puts without a version, a ttl or a fence depend on no row, so they are committed without a read. If that is
        # refused, read after all.
        if not keys:
            plan = Plan(operations, NOTHING_READ)
            if await self._attempt(batch, partial(self._dialect.commit, plan)):  # all of them write
                return self._committed(plan, keys)

        # With a server, first try the rows that the operations expect. A refusal brings the real rows along.
        server = self._server if keys else None
        keys.update(filter(None, map(ticket_key, operations)))
        if server is not None and (assumed := self._assumptions.plan(operations)) is not None:
            if not (rows := await self._attempt(batch, lambda attempt: server.commit_assumed(assumed, attempt, keys))):
                return self._committed(assumed, keys)
            snapshot = snapshot_of(rows)
        else:
            snapshot = await self.load(keys, requests)

        # Plan and commit, until no other process has changed a guarded row in between.
        while True:
            if self._server is not None:
                self._assumptions.note_read(keys, snapshot.rows)
            plan = Plan(operations, snapshot)
            if not plan.changes:
                return plan.outcomes
            if await self._attempt(batch, partial(self._dialect.commit, plan), plan):
                return self._committed(plan, keys)
            snapshot = await self.load(keys, requests)

    def _committed(self, plan: Plan, keys: Collection[str]) -> Sequence[Outcome]:
        if self._server is not None and keys:
            self._assumptions.note_written(plan.changes)
        self._on_commit(plan.changes)
        return plan.outcomes

    async def _attempt(
        self,
        batch: Sequence[QueuedOperation],
        commit: Callable[[CommitAttempt], Awaitable[T]],
        plan: Plan | None = None,
    ) -> T:
        """Try to commit a batch, and mark its operations as "maybe" executed if the outcome is unknown.

        With a ``plan``, only the operations that write in that plan are marked. Raises `Outdated`.
        """
        if any(map(_has_timed_out, batch)):
            raise Outdated
        if plan is not None:
            written = {change.request for change in plan.changes}
            batch = [queued for queued in batch if queued.operation.request in written]

        attempt = CommitAttempt(self._new_request())
        for queued in batch:
            queued.attempt = attempt
        self._under_way[ended := asyncio.Event()] = batch
        try:
            return await commit(attempt)
        except BaseException:
            if not attempt.abandon():
                self._in_doubt.append(attempt.id)
                for queued in batch:
                    queued.executed = "maybe"
            raise
        finally:
            ended.set()
            for queued in self._under_way.pop(ended):
                queued.attempt = None

    async def add(self, batch: Sequence[QueuedOperation]) -> Sequence[Outcome]:
        """Run a batch of `clusterkit.services.store.counters.Addition`."""
        await self._settle()
        outcomes: dict[QueuedOperation, Outcome] = {}
        if (server := self._server) is not None and server.can_add:
            for part in additions.rounds([queued for queued in batch if queued.operation.packed is not None]):
                outcomes.update(zip(part, await self._add(server, part), strict=True))
        return [outcomes.get(queued) or await self._withdraw(queued.operation) for queued in batch]

    async def _add(self, server: ServerDialect, batch: Sequence[QueuedOperation]) -> Sequence[Outcome]:
        operations, answers = [queued.operation for queued in batch], None
        while answers is None:
            answers = await self._attempt(batch, lambda attempt: server.add(operations, attempt))
        outcomes = list(map(additions.outcome_of, operations, answers, strict=False))
        added = [queued for queued, outcome in zip(batch, outcomes, strict=True) if outcome.code == OK]
        for queued in added:
            queued.executed = "maybe"  # if a later part of its batch fails
        self._on_commit([RowChange(queued.operation.key.encode(), b"", queued.operation.request) for queued in added])
        return outcomes

    async def _withdraw(self, addition: KeyOperation) -> Outcome:
        """Prevent ``addition`` from being applied from now on.

        Return an outcome that says whether the addition had already been applied.
        """
        withdrawal = addition.request + additions.WITHDRAWN
        await self._record(withdrawal)
        recorded = {
            request for (request,) in await self._dialect.query(additions.RECORDED, *additions.id_range(addition))
        }
        if withdrawal not in recorded:
            raise Unavailable("another transaction was faster")
        return additions.outcome_of(addition, min(recorded - {withdrawal}, default=None))

    async def _settle(self) -> None:
        """Make sure that no earlier attempt commits a conditional write or an addition from now on.

        This is needed because a statement can outlive its connection. A write could otherwise be evaluated a second
        time, be reported as a conflict, and then be applied by its first attempt.

        Ruling out an attempt always ends with a commit. A statement that is cancelled while it waits for a synchronous
        standby is visible although the standby lacks it, so its writes may be acknowledged only after a later commit
        has reached the standby.
        """
        # A write that has timed out may be in a commit of another lane, and must not take effect after later writes.
        for ended, batch in tuple(self._under_way.items()):
            if any(queued.has_timed_out and queued.executed == "maybe" for queued in batch):
                await ended.wait()

        for attempt_id in tuple(self._in_doubt):
            if not await self._record(attempt_id) and not (
                (await self.load((), [attempt_id])).applied and await self._record(self._new_request())
            ):
                raise Unavailable("another transaction was faster")
            if attempt_id in self._in_doubt:  # another lane may have removed it
                self._in_doubt.remove(attempt_id)

    async def _record(self, request: bytes) -> bool:
        plan = Plan((), NOTHING_READ)
        plan.changes.append(RowChange(_NO_KEY, None, request))
        return await self._dialect.commit(plan, CommitAttempt(self._new_request()))


def snapshot_of(loaded: Sequence[Sequence[Any]]) -> Snapshot:
    """Convert the answer to `clusterkit.services.store.sql.dialect.LOAD`."""
    rows, applied, time = {}, set(), 0.0
    for key, value, version, expires in loaded:
        if key is not None:
            rows[key.decode()] = Row(value, version, expires)
        elif version is not None:
            applied.add(version)
        else:
            time = expires
    return Snapshot(rows, applied, time)
