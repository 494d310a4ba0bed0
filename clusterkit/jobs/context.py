"""`current_job`: what the function of a job can learn about its attempt, and how it reports progress."""

import asyncio
from collections.abc import Callable
from contextvars import ContextVar
from math import isfinite
from numbers import Real
from typing import Any

from clusterkit.actors.subclasses import shown_to_program
from clusterkit.errors import ConfigError
from clusterkit.jobs.info import JobProgress

_MAX_MESSAGE = 500  # characters


class RunningJob:
    """The attempt in which the caller runs. It works in ``async`` jobs and in the threads of plain ones."""

    __slots__ = ("_report", "attempt", "id", "is_cancelled", "name", "node")

    def __init__(self, job_id: str, name: str, attempt: int, node: Any, report: Callable[[JobProgress], None]) -> None:
        self.id = job_id
        """The id of the job, which is the same in all attempts. Use it to make side effects idempotent."""
        self.name = name
        self.attempt = attempt
        """1 for the first attempt."""
        self.node = shown_to_program(node)
        """The `Node` of the worker."""
        self.is_cancelled = False
        """Whether the attempt is over: it was cancelled, timed out, or lost its job. A thread should then return."""
        self._report = report

    def progress(self, done: float, total: float | None = None, message: str = "") -> None:
        """Report progress without waiting. The latest report is stored, up to ten times a second.

        Raises `asyncio.CancelledError` if `is_cancelled`, which ends a job in a thread.
        """
        if self.is_cancelled:
            raise asyncio.CancelledError
        for what, value in (("done", done), ("total", total or 0)):
            if not isinstance(value, Real) or not isfinite(value) or value < 0:
                raise ConfigError(f"{what} is {value!r:.80}: progress is a number, 0 or more")
        self._report(JobProgress(float(done), float(total or 0), storable(str(message), _MAX_MESSAGE)))


CURRENT: ContextVar[RunningJob | None] = ContextVar("clusterkit.job", default=None)


def current_job() -> RunningJob:
    """Return the attempt in which the caller runs.

    In a job's function that was called directly, as in a unit test, its ``attempt`` is 0, its ``node`` is None, and
    progress is ignored.
    """
    return CURRENT.get() or RunningJob("", "", 0, None, lambda _: None)


def storable(text: str, limit: int) -> str:
    """Shorten a string in its middle, and replace what UTF-8 cannot encode."""
    if len(text) > limit:
        text = f"{text[: limit // 4]}\n[...]\n{text[-(limit * 3 // 4 - 7) :]}"
    return text.encode(errors="replace").decode()
