"""Finds the Django task in a job, so that every view of the job can name it. Pure.

All tasks of a queue share the job ``django:<alias>:<queue>``, whose arguments are the task's path, two JSON strings and
a time. The path is read from these arguments, so it needs no field of its own, and members without Django know it too.
"""

from typing import Any

from clusterkit.core.values.payload import PayloadError, decode_plain
from clusterkit.jobs.model.records import JobRecord

PREFIX = "django:"
_SHAPE = [str, str, str, float]
_MAX_PATH = 200  # characters


def task_in(name: str, args: Any) -> str:
    """Return the path of the task that a job with these arguments runs; empty if it is an ordinary job."""
    is_task = name.startswith(PREFIX) and isinstance(args, (list, tuple)) and [*map(type, args[:4])] == _SHAPE
    return str(args[0][:_MAX_PATH]) if is_task else ""


def task_of(record: JobRecord) -> str:
    """Return the path of the task that a stored job runs; empty if it is an ordinary job."""
    if not (record.args and record.name.startswith(PREFIX)):
        return ""
    try:
        return task_in(record.name, decode_plain(record.args))
    except PayloadError:
        return ""


def title(name: str, task: str) -> str:
    """Return the name of a job for a message, with its task if it has one."""
    return f"{name}, task {task}" if task else name


def title_of(record: JobRecord) -> str:
    """Return the `title` of a stored job."""
    return title(record.name, task_of(record))
