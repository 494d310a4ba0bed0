"""Which node a task uses, and how its blocking calls reach that node from async code.

``delay`` is a plain method, also where an event loop runs. As with Celery, that loop is then blocked. The node's own
loop must not block, since it has to store the task. An ``async`` job runs on that loop, so a ``delay`` in such a job
stores the task in the background, and the job's attempt does not end until the task is stored.
"""

import asyncio
import sys
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from importlib import import_module
from typing import Protocol

from clusterkit.errors import ConfigError, UsageError
from clusterkit.jobs import current_job
from clusterkit.sync import JobQueue, Node, only_node


class Cluster(Protocol):
    """The part that the adapter needs of a `clusterkit.sync.Node`, or of ``current_job().sync``."""

    @property
    def jobs(self) -> JobQueue:
        """The queue."""

    @property
    def runs_on_this_loop(self) -> bool:
        """Whether the caller is on the event loop of the node."""


def has_django() -> bool:
    """Return whether the program has loaded the settings of a Django project. This does not import Django."""
    return "django.conf" in sys.modules and sys.modules["django.conf"].settings.configured


def find_cluster() -> Cluster:
    """Return the Django project's node, the running job's node, or the process's only node. Raises `ConfigError`."""
    problem_of_django = None
    if has_django():
        try:
            node: Node = import_module("clusterkit.contrib.django").get_node()
            return node
        except ConfigError as error:
            setting = getattr(sys.modules["django.conf"].settings, "CLUSTERKIT", None)
            if isinstance(setting, Mapping) and "group" in setting:  # otherwise the project has no node
                raise
            problem_of_django = error
    if (run := current_job(warn=False)).id:
        worker: Cluster = run.sync
        return worker
    try:
        return only_node()
    except ConfigError as error:
        raise ConfigError(f"a task needs a node, but {problem_of_django or error}") from None


def _has_loop() -> bool:
    try:
        asyncio.get_running_loop()
    except RuntimeError:
        return False
    return True


def blocking[T](cluster: Cluster, method: str, work: Callable[[], T]) -> T:
    """Call ``work``, which uses the blocking methods of a node, and return its result.

    Raises `UsageError` on the node's own event loop. ``method`` names the caller in that error.
    """
    if _has_loop() and cluster.runs_on_this_loop:
        raise UsageError(
            f"{method} would block the event loop that runs the node: use `await asyncio.to_thread({method}, ...)`"
        )
    return without_loop(work)


def without_loop[T](work: Callable[[], T]) -> T:
    """Call a function in this thread, or in another thread if an event loop runs here."""
    if not _has_loop():
        return work()
    with ThreadPoolExecutor(1) as thread:
        return thread.submit(copy_context().run, work).result()


def send(cluster: Cluster, submit: Callable[[], None]) -> None:
    """Call ``submit`` to store a task.

    Inside an ``async`` job on the node's event loop, the job runs ``submit`` in the background instead.
    """
    if cluster.runs_on_this_loop and (run := current_job(warn=False)).id:
        run.in_background(submit)
    else:
        blocking(cluster, "task.delay", submit)
