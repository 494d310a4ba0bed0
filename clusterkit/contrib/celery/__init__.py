"""Celery's ``shared_task`` on top of jobs, so that a project keeps its calls of ``delay``. See docs/start/celery.md.

It does not import Celery, and uses only the public interface of clusterkit. Read `task`, `calls` and `result` first.
"""

from typing import TYPE_CHECKING

from clusterkit.contrib.celery import unsupported
from clusterkit.contrib.celery.exceptions import (
    EncodeError,
    MaxRetriesExceededError,
    Retry,
    SoftTimeLimitExceeded,
    TaskRevokedError,
    TimeoutError,  # noqa: A004
)
from clusterkit.contrib.celery.options import configure
from clusterkit.contrib.celery.result import AsyncResult, EagerResult
from clusterkit.contrib.celery.task import Task, shared_task
from clusterkit.contrib.celery.utils.log import get_task_logger

__all__ = [
    "AsyncResult",
    "EagerResult",
    "EncodeError",
    "MaxRetriesExceededError",
    "Retry",
    "SoftTimeLimitExceeded",
    "Task",
    "TaskRevokedError",
    "TimeoutError",
    "configure",
    "get_task_logger",
    "shared_task",
]

if not TYPE_CHECKING:
    __getattr__ = unsupported.refusing(__name__, unsupported.NAMES)
