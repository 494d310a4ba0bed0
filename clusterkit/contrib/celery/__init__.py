"""Celery's ``shared_task`` on top of jobs, so that a project keeps its calls of ``delay``. See docs/start/celery.md.

It does not import Celery, and uses only the public interface of clusterkit. Read `task`, `result` and `nodes` first.
"""

import builtins
from typing import TYPE_CHECKING

from clusterkit.contrib.celery import unsupported
from clusterkit.contrib.celery.result import AsyncResult
from clusterkit.contrib.celery.retrying import MaxRetriesExceededError, Retry
from clusterkit.contrib.celery.task import Task, shared_task
from clusterkit.errors import JobCancelled, UnsupportedPayload
from clusterkit.jobs import SoftTimeout

# The names in `celery.exceptions` of errors that clusterkit or Python has already
EncodeError = UnsupportedPayload
SoftTimeLimitExceeded = SoftTimeout
TaskRevokedError = JobCancelled
TimeoutError = builtins.TimeoutError  # noqa: A001

__all__ = [
    "AsyncResult",
    "EncodeError",
    "MaxRetriesExceededError",
    "Retry",
    "SoftTimeLimitExceeded",
    "Task",
    "TaskRevokedError",
    "TimeoutError",
    "shared_task",
]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Raise `ImportError` for Celery's other names, since ``from ... import`` would hide any other message."""
        if name in unsupported.NAMES:
            raise ImportError(unsupported.describe(name, unsupported.NAMES[name]))
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
