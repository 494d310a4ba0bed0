"""The exceptions of tasks, under Celery's names. Most are errors that clusterkit or Python has already."""

import builtins
from typing import TYPE_CHECKING

from clusterkit.contrib.celery import unsupported
from clusterkit.contrib.celery.retrying import MaxRetriesExceededError, Retry
from clusterkit.errors import JobCancelled, UnsupportedPayload
from clusterkit.jobs import SoftTimeout

EncodeError = UnsupportedPayload
SoftTimeLimitExceeded = SoftTimeout
TaskRevokedError = JobCancelled
TimeoutError = builtins.TimeoutError  # noqa: A001

__all__ = [
    "EncodeError",
    "MaxRetriesExceededError",
    "Retry",
    "SoftTimeLimitExceeded",
    "TaskRevokedError",
    "TimeoutError",
]

if not TYPE_CHECKING:
    __getattr__ = unsupported.refusing(__name__, unsupported.NAMES)
