"""When a task runs again.

A task's job has no retries of its own, so an exception, a time limit or a crash fails it. A `Retry` brings its own
limit, and counts as an attempt, so the number of earlier attempts is ``request.retries``.
"""

import random  # noqa: TID251 - the adapter uses nothing private
from datetime import UTC, datetime, timedelta
from typing import Any

from clusterkit.jobs import RetryJob


class Retry(RetryJob):
    """Is raised by `Task.retry`. ``exc`` is the reason, and ``when`` a number of seconds or a datetime."""

    def __init__(
        self,
        message: str | None = None,
        exc: BaseException | None = None,
        when: float | datetime | None = None,
        *,
        retries: int | None = None,
    ) -> None:
        super().__init__(max(0.0, seconds_until(when or 0, "when")), message or "", retries=retries)
        self.message = message
        self.exc = exc
        self.when = when
        if isinstance(exc, BaseException):
            self.__cause__ = exc


class MaxRetriesExceededError(Exception):
    """Is raised by `Task.retry` without ``exc`` when no retries are left."""


def backoff(factor: float, retries: int, maximum: int = 600, *, has_jitter: bool = True) -> int:
    """Return the delay before a retry, in whole seconds.

    It doubles with each retry, up to ``maximum``. With jitter, the result is a random number from 0 to that delay.
    """
    limit = min(maximum, int(max(1, factor)) << min(retries, maximum.bit_length()))
    return random.randint(0, limit) if has_jitter else limit  # noqa: S311


def moment(value: Any, option: str) -> datetime:
    """Convert a datetime or its ISO text to an aware datetime. A naive time counts as UTC. Raises `TypeError`."""
    value = datetime.fromisoformat(value) if isinstance(value, str) else value
    if not isinstance(value, datetime):
        raise TypeError(f"{option} is {value!r:.80}: it must be a datetime")
    return value.replace(tzinfo=UTC) if value.utcoffset() is None else value


def seconds_until(value: Any, option: str) -> float:
    """Return the seconds from now, which may be negative, for a duration or a `moment`. Raises `TypeError`."""
    if isinstance(value, datetime):
        value = moment(value, option) - datetime.now(UTC)
    if isinstance(value, timedelta):
        return value.total_seconds()
    if not isinstance(value, (int, float)):
        raise TypeError(f"{option} is {value!r:.80}: it must be a number of seconds")
    return int(value) if isinstance(value, int) else value  # a task may pass ``default_retry_delay`` to ``randint``
