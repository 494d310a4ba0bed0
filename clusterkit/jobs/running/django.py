"""Jobs in a process where Django is set up. Nothing here imports Django unless the program has done so."""

import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from importlib import import_module
from typing import Any

from clusterkit.base.contexts import contextmanager
from clusterkit.base.introspection.loops import running_loop
from clusterkit.runtime import in_thread, machine_time

_thread = threading.local()

lent_connections: ContextVar[Callable[[], AbstractContextManager[None]] | None] = ContextVar(
    "clusterkit.connections", default=None
)
"""Replaces `like_a_request` for a job that uses its caller's connections, as an eager job in a test does."""


def like_a_request(*, keeps: bool = True) -> AbstractContextManager[None]:
    """Return a block in which a job's function treats Django's database connections as a request does.

    Without ``keeps``, the connections are closed even if ``CONN_MAX_AGE`` has not passed.
    """
    lent = lent_connections.get()
    return with_own_connections(keeps=keeps) if lent is None else lent()


def with_own_connections(*, keeps: bool = True) -> AbstractContextManager[None]:
    """Return a block like that of `like_a_request`, for code that has its own database connections.

    Such code runs in a thread or on an event loop of its own, and does not borrow connections from other code.
    """
    connections = getattr(sys.modules.get("django.db"), "connections", None)
    if connections is None or not sys.modules["django.conf"].settings.configured:
        return nullcontext()
    return _in_thread(connections, keeps=keeps) if running_loop() is None else _on_loop(connections)


async def in_request_thread[T](work: Callable[[], T]) -> T:
    """Call a function of the program in a thread, where it may use Django's ORM."""

    def call() -> T:
        with with_own_connections():
            return work()

    return await in_thread(call)


class _KeptConnections(list[Any]):
    """A thread's connections that ``CONN_MAX_AGE`` keeps open.

    They are closed when the thread ends, instead of waiting for the garbage collector.
    """

    def __del__(self) -> None:
        for connection in self:
            with suppress(Exception):  # Django refuses in another thread, as after a fork
                connection.close()


@contextmanager
def _in_thread(connections: Any, *, keeps: bool) -> Iterator[None]:
    """Close broken and expired connections before and after the block.

    A connection that is in a transaction already belongs to a test, and is left alone.
    """
    foreign = [connection for connection in connections.all(initialized_only=True) if connection.in_atomic_block]
    kept = vars(_thread).setdefault("kept", _KeptConnections())

    def tidy() -> None:
        kept[:] = [connection for connection in connections.all(initialized_only=True) if connection not in foreign]
        for connection in kept:
            connection.queries_log.clear()
            connection.close_if_unusable_or_obsolete()
            if not keeps:
                connection.close()

    tidy()
    try:
        yield
    finally:
        tidy()


@contextmanager
def _on_loop(connections: Any) -> Iterator[None]:
    """Give the async ORM a thread for this attempt alone, as Django's ASGI handler does, and close its connections.

    Leaving ``async with ThreadSensitiveContext()`` would wait for a query that hangs, so this does not use it.
    """
    asgiref = import_module("asgiref.sync")
    context = asgiref.ThreadSensitiveContext()
    token = asgiref.SyncToAsync.thread_sensitive_context.set(context)
    try:
        yield
    finally:
        asgiref.SyncToAsync.thread_sensitive_context.reset(token)
        if (executor := asgiref.SyncToAsync.context_to_thread_executor.pop(context, None)) is not None:
            with suppress(RuntimeError):  # the interpreter is exiting
                executor.submit(connections.close_all)
            executor.shutdown(wait=False)


def close_sqlite_connections() -> None:
    """Close this thread's idle connections to SQLite files, so that the process can be forked. Django reconnects."""
    if "django.db" in sys.modules and sys.modules["django.conf"].settings.configured:
        for connection in sys.modules["django.db"].connections.all(initialized_only=True):
            if connection.vendor == "sqlite" and connection.autocommit and not connection.in_atomic_block:
                with suppress(Exception):  # Django refuses on an event loop
                    connection.close()  # it keeps a database in memory open


@contextmanager
def delaying_requests(seconds: float) -> Iterator[None]:
    """Let Django's new requests wait until the block ends, or ``seconds`` have passed since it began.

    A site whose requests overlap always has a connection open. The delay gives the running requests time to close their
    connections.
    """
    ended, deadline = threading.Event(), machine_time() + seconds

    def wait(**_: object) -> None:
        if running_loop() is None and machine_time() < deadline:
            close_sqlite_connections()  # those that CONN_MAX_AGE keeps
            ended.wait(deadline - machine_time())

    if (signal := getattr(sys.modules.get("django.core.signals"), "request_started", None)) is not None:
        signal.connect(wait, weak=False)
    try:
        yield
    finally:
        ended.set()
        if signal is not None:
            signal.disconnect(wait)
