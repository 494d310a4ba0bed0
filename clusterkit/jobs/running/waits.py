"""The three things that a job can wait for: a time, its children, and a value that is sent to it.

Each stores the step with which it begins, and says whether and when it has ended. `clusterkit.jobs.running.run` does
the rest.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import nullcontext
from typing import Any

from clusterkit import hooks
from clusterkit.errors import MessageTooLarge
from clusterkit.jobs.declaring.control import FailJob
from clusterkit.jobs.declaring.definition import JobType
from clusterkit.jobs.declaring.preparing import prepare
from clusterkit.jobs.model.history import End, Overview, Step
from clusterkit.jobs.model.records import dump
from clusterkit.jobs.running.step_results import Expected, Results, failing_job
from clusterkit.jobs.storage.inbox import SentValue
from clusterkit.runtime import wall_time

logger = logging.getLogger("clusterkit.jobs")

Ask = Callable[..., Awaitable[Any]]
"""Runs an operation of the attempt's `clusterkit.jobs.working.step_store.StepStore`."""


class Sleep:
    """A wait that ends after ``seconds``.

    Its subclasses add what may end a wait earlier. For them ``seconds`` is a timeout, or None for no deadline.
    """

    def __init__(self, ask: Ask, seconds: float | None) -> None:
        self._ask = ask
        self._seconds = seconds

    def _timed(self, step: Step) -> Step:
        wall = wall_time()
        if self._seconds is None:
            return step._replace(at=wall)
        return step._replace(
            at=wall, until=wall + self._seconds, timeout=0.0 if step.kind == "sleep" else self._seconds
        )

    async def start(self, key: str, step: Step) -> Step:
        """Store the step, and return the stored one."""
        stored: Step = await self._ask("store", key, self._timed(step))
        return stored

    async def look(self, _key: str, step: Step, overview: Overview) -> End | None:
        """Return how the wait has ended, if it has."""
        return End(step.until) if step.ended or _is_over(step, overview) else None

    def described(self, step: Step, _end: End | None) -> Step:
        """Return the step as it should be stored, given how the wait has ended. Only a `Value` adds anything."""
        return step

    def result(self, _step: Step, _end: End) -> Any:
        """Return the result of the ended wait for the job's function. A sleep has none."""

    def give_up(self) -> bool:
        """Note that this wait was cancelled. Return whether the other waits should check again if they have ended."""
        return False


def _is_over(step: Step, overview: Overview) -> bool:
    return 0 < step.until <= max(wall_time(), overview.due)


class Children(Sleep):
    """A ``call`` or a ``map``."""

    def __init__(
        self,
        ask: Ask,
        seconds: float | None,
        kind: JobType,
        inputs: Iterable[Any],
        kwargs: Mapping[str, Any],
        max_payload: Callable[[], int],
    ) -> None:
        super().__init__(ask, seconds)
        self._kind, self._inputs, self._kwargs = kind, inputs, kwargs
        self._max_payload = max_payload
        self._results = Results(kind.function)

    async def start(self, key: str, step: Step) -> Step:
        """Store ``step`` with the records of its children, and return the stored step."""
        kind = self._kind
        step = self._timed(step)._replace(annotation=self._results.annotation, job=kind.name)
        with hooks.sending(hooks.Work("job", kind.name)) as headers:
            options = {"unique": False} if kind.options.unique else {}  # a parent needs the result of its own child
            problem, limit = f"the children of step {step.name!r} cannot be stored", self._max_payload()
            try:
                records = [dump(prepare(kind, args, self._kwargs, headers, limit, options)) for args in self._inputs]
            except MessageTooLarge as error:
                raise FailJob(f"{problem} ({error})") from error
            with failing_job(problem):
                stored: Step = await self._ask("plan", key, step, records)
        return stored

    async def look(self, key: str, _step: Step, _overview: Overview) -> End | None:
        """Start the children that have yet to be started, and return how the wait has ended.

        Return None while some children are unfinished and the timeout has not passed.
        """
        end: End | None = await self._ask("children", key)
        return end

    def result(self, step: Step, end: End) -> Any:
        """Return the result of the child, or the list of results."""
        values = [self._results.unpack(end.results[index], step, orders) for index, orders in enumerate(end.orders)]
        return values if step.kind == "map" else values[0]


class Value(Sleep):
    """A ``wait``. It takes the first value of its name that no other wait has taken, and that has the expected type.

    ``lock`` keeps concurrent waits of one name in their order.
    """

    def __init__(
        self, ask: Ask, seconds: float | None, expected: Expected, job_id: str, lock: asyncio.Lock | None
    ) -> None:
        super().__init__(ask, seconds)
        self._expected, self._job_id, self._lock = expected, job_id, lock
        self._slot = 0  # the number of the value that it has reserved, or else of the next value to be sent
        self._reserved: set[int] = set()  # the overview's set, while that has this wait's reservation
        self._unfit: set[int] = set()

    async def start(self, key: str, step: Step) -> Step:
        """Store the step, and return the stored one."""
        return await super().start(key, step._replace(annotation=self._expected.annotation))

    async def look(self, _key: str, step: Step, overview: Overview) -> End | None:
        """Reserve a value that was sent before the timeout, and return an `End` with that value.

        If there is no such value, return None until the timeout has passed, and then an `End` with a `TimeoutError`.
        """
        if step.ended:
            return End(step.ended, (step.result,))

        # Go through the sent values in their order. The deadline is checked first, so that a value which is sent in
        # time cannot slip in between the search and that check.
        is_over, taken = _is_over(step, overview), overview.taken.setdefault(step.channel, set())
        async with self._lock or nullcontext():
            self._slot = 0
            while True:
                self._slot += 1
                if self._slot in taken or self._slot in self._unfit:
                    continue
                if (sent := await self._ask("sent", step.channel, self._slot)) is None:
                    break
                if 0 < step.until < sent.at:
                    self._slot += 1  # so that this late value does not wake the job again and again
                    break
                # Another wait may have reserved this value during the read.
                if self._slot not in taken and (value := self._fitting(step, sent)) is not None:
                    self._reserved = taken
                    taken.add(self._slot)
                    return End(sent.at, (value,))

        text = f"nothing was sent for {step.channel!r} within {step.timeout:g} s"
        return End(step.until, error=TimeoutError(text)) if is_over else None

    def _fitting(self, step: Step, sent: SentValue) -> bytes | None:
        """Return a value as the wait takes it, or None if it does not fit."""
        packed, reason = self._expected.converted(sent) if sent.is_json or sent.zoned else (sent.value, "")
        if problem := self._expected.problem_with(packed):
            self._unfit.add(self._slot)
            logger.warning(
                "job %s passes over value %d of %r, which does not fit (%s), and keeps waiting: send another one",
                *(self._job_id, self._slot, step.channel, reason or problem),
            )
        return None if problem else packed

    def described(self, step: Step, end: End | None) -> Step:
        """Return ``step`` as it should be stored: with the received value, if the wait has ended with a value.

        While ``end`` is None, the step gets the number and the shape of the awaited value instead.
        """
        if end is None:
            return step._replace(slot=self._slot, annotation=self._expected.annotation, result=self._expected.shape)
        return step if end.error else step._replace(slot=self._slot, result=end.results[0])

    def result(self, step: Step, end: End) -> Any:
        """Return the value."""
        with failing_job(f"the value that the wait {step.name!r} has taken no longer fits its type"):
            return self._expected.unpack(end.results[0])

    def give_up(self) -> bool:
        """Leave the reserved value to other waits."""
        was_reserved = self._slot in self._reserved
        self._reserved.discard(self._slot)
        return was_reserved
