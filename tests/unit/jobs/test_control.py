"""What an exception means for the attempt that it ends."""

from dataclasses import dataclass
from datetime import timedelta

import pytest

from clusterkit import FailJob, RetryJob
from clusterkit.jobs.declaring.control import asks_for_retry, judge


def group(*errors):
    return BaseExceptionGroup("branches", errors)


@pytest.mark.parametrize("retry_on", [BaseException, OSError, (), (KeyError, FailJob)])
@pytest.mark.parametrize(
    "error", [FailJob("no"), RetryJob(7), RetryJob(0, use_attempt=False), OSError(), KeyError(), SystemExit()], ids=repr
)
def test_an_exception_means_the_same_in_a_group(error, retry_on):
    assert judge(group(error), retry_on) == judge(group(group(error)), retry_on) == judge(error, retry_on)
    assert judge(error, retry_on).error is error


def test_the_strictest_part_of_a_group_decides():
    final, free = FailJob("no"), RetryJob(9, use_attempt=False)
    assert judge(group(free, OSError(), group(final)), BaseException) == (final, False, None, True)
    assert not judge(group(free, OSError(), KeyError()), OSError).is_retried
    assert judge(mixed := group(free, OSError()), OSError) == (mixed, True, 9.0, True)
    assert judge(group(free, RetryJob(20, use_attempt=False)), ()) == (free, True, 20.0, False)
    assert judge(group(free, RetryJob(1)), ()) == (free, True, 9.0, True)
    assert (asks_for_retry(group(free, free)), asks_for_retry(mixed), asks_for_retry(None)) == (True, False, False)


def test_retry_on_may_name_the_group_itself():
    assert judge(group(KeyError(), group(OSError())), ExceptionGroup).is_retried
    assert not judge(group(KeyError(), FailJob()), ExceptionGroup).is_retried


@dataclass(frozen=True)
class Throttled(RetryJob):
    delay: object


class Broken(RetryJob):
    def __init__(self): ...

    def __getattr__(self, name):
        raise SystemExit


@pytest.mark.parametrize(
    ("error", "delay"),
    [
        (Throttled(2), 2.0),
        (Throttled(timedelta(minutes=1)), 60.0),
        *((Throttled(value), None) for value in (None, "5", -1, float("nan"), float("inf"))),
        (Broken(), None),
    ],
    ids=lambda _: "",
)
def test_a_subclass_without_a_valid_delay_gets_the_backoff(error, delay):
    assert judge(error, ())[1:] == (True, delay, True)


def test_an_invalid_delay_is_logged_once_for_its_class_and_a_missing_one_never(caplog):
    @dataclass
    class RateLimited(RetryJob):
        delay: object

    judge(RateLimited(None), ())
    assert not caplog.records
    for delay in ("300", "60"):
        judge(RateLimited(delay), ())
    [record] = caplog.records
    assert "RateLimited" in record.getMessage()
    assert "300" in record.getMessage()
