"""A test runner that keeps a Django project's jobs and tasks from the real queue, and runs them when they are enqueued.

Set ``TEST_RUNNER = "clusterkit.testing.django_runner.JobsRunner"``. The setting ``CLUSTERKIT_TEST_JOBS`` may change the options
of the suite's `IsolatedJobs`, as in ``{"propagate": False}``. The queue is emptied before each test.
"""

# ruff: noqa: SLF001 - hidden from programs

from typing import Any
from unittest import TestCase, TestSuite, TextTestResult

from django.conf import settings
from django.core.exceptions import ImproperlyConfigured
from django.test.runner import DiscoverRunner, ParallelTestSuite, RemoteTestResult, RemoteTestRunner

from clusterkit.testing.isolated_jobs import IsolatedJobs

_DEFAULTS = {"eager": True, "propagate": True, "delayed": True}


def _queue() -> IsolatedJobs:
    options = getattr(settings, "CLUSTERKIT_TEST_JOBS", {})
    if not isinstance(options, dict) or not options.keys() <= _DEFAULTS.keys():
        raise ImproperlyConfigured(
            f"CLUSTERKIT_TEST_JOBS is {options!r:.80}: it must be a dict of {', '.join(_DEFAULTS)}"
        )
    return IsolatedJobs._for_suite(**_DEFAULTS | options)


class _Clearing:
    """A mixin for a test result class, which empties the suite's queue before each test."""

    def startTest(self, test: TestCase) -> None:  # noqa: N802 - unittest's name
        if (queue := IsolatedJobs._current) is not None and queue._is_for_suite:
            queue.clear()
        super().startTest(test)  # type: ignore[misc]


class _RemoteResult(_Clearing, RemoteTestResult):  # type: ignore[misc]
    pass


class _RemoteRunner(RemoteTestRunner):  # type: ignore[misc]
    """Runs one class of tests in a process of ``--parallel``, which cannot use the queue of its parent."""

    resultclass = _RemoteResult

    def run(self, test: TestSuite) -> Any:
        with _queue():
            return super().run(test)


class _ParallelSuite(ParallelTestSuite):  # type: ignore[misc]
    runner_class = _RemoteRunner


class JobsRunner(DiscoverRunner):  # type: ignore[misc]
    """Django's test runner with an `IsolatedJobs` around the tests. A project's own runner can inherit from it."""

    parallel_test_suite = _ParallelSuite

    def setup_databases(self, **kwargs: Any) -> Any:
        """Create the databases. The jobs that migrations enqueue are dropped."""
        with IsolatedJobs():
            return super().setup_databases(**kwargs)

    def get_resultclass(self) -> type:
        """Return the class of the result, which also empties the queue."""
        base = super().get_resultclass() or getattr(self.test_runner, "resultclass", TextTestResult)
        return type(base.__name__, (_Clearing, base), {})

    def run_suite(self, suite: TestSuite, **kwargs: Any) -> Any:
        """Run the tests."""
        if isinstance(suite, ParallelTestSuite):
            return super().run_suite(suite, **kwargs)
        with _queue():
            return super().run_suite(suite, **kwargs)
