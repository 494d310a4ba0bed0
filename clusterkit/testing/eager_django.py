"""Eager jobs in a Django project: they use the database connections of the code that has enqueued them.

A ``TestCase`` never commits, so no other connection sees its rows. Django keeps connections by thread, so every query of a job
has to reach the thread in which its caller's queries run. Nothing here imports Django unless the program has done so.
"""

import sys
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, Future
from contextlib import AbstractContextManager, nullcontext
from contextvars import copy_context
from functools import partial
from importlib import import_module
from typing import Any, TypeAlias

from clusterkit.base.contexts import contextmanager
from clusterkit.base.introspection.loops import running_loop
from clusterkit.runtime import Tasks

Start: TypeAlias = Callable[[Callable[[], object]], None]
"""Schedules a function to run in a particular thread, and returns without waiting for it."""


def _is_set_up() -> bool:
    return "django.db" in sys.modules and sys.modules["django.conf"].settings.configured


def orm_thread(tasks: Tasks) -> Start | None:
    """Return a `Start` for the thread in which the current task's async queries run, or None without Django."""
    if not _is_set_up():
        return None
    context, sync_to_async = copy_context(), import_module("asgiref.sync").sync_to_async

    def start(function: Callable[[], object]) -> None:
        tasks.spawn(sync_to_async(function)(), "query", context.copy())

    return start


def with_connections_of(start: Start | None) -> AbstractContextManager[None]:
    """Stand in for `clusterkit.jobs.running.django.like_a_request`. The connections are the caller's, so none is closed."""
    is_on_loop = running_loop() is not None
    return _querying_through(start) if start is not None and is_on_loop and _is_set_up() else nullcontext()


@contextmanager
def _querying_through(start: Start) -> Iterator[None]:
    asgiref = import_module("asgiref.sync")
    context = asgiref.ThreadSensitiveContext()
    asgiref.SyncToAsync.context_to_thread_executor[context] = _Borrowed(start)
    token = asgiref.SyncToAsync.thread_sensitive_context.set(context)
    try:
        yield
    finally:
        asgiref.SyncToAsync.thread_sensitive_context.reset(token)
        del asgiref.SyncToAsync.context_to_thread_executor[context]  # for the tasks that outlive the job


class _Borrowed(Executor):
    def __init__(self, start: Start) -> None:
        self._start = start

    def submit(self, function: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        done: Future[Any] = Future()
        self._start(partial(_fulfil, done, partial(function, *args, **kwargs)))
        return done


def _fulfil(done: Future[Any], work: Callable[[], Any]) -> None:
    if done.set_running_or_notify_cancel():
        try:
            done.set_result(work())
        except BaseException as error:  # noqa: BLE001 - the job gets it
            done.set_exception(error)


def is_from_broken_transaction(error: BaseException | None) -> bool:
    """Return whether Django has refused a query, as it does when an earlier error has broken the test's transaction."""
    return _is_set_up() and isinstance(error, import_module("django.db.transaction").TransactionManagementError)
