"""The options of a task, and the settings that apply to all tasks of a project."""

import sys
from collections.abc import Iterable, Mapping
from datetime import timedelta
from math import inf
from typing import Any, TypedDict, Unpack, cast

from clusterkit.contrib.celery import nodes, unsupported
from clusterkit.errors import ConfigError


class TaskOptions(TypedDict, total=False):
    """The options of `shared_task`, except ``bind``."""

    name: str | None
    base: type[Any] | None
    queue: str | None
    autoretry_for: Iterable[type[BaseException]]
    max_retries: int | None
    default_retry_delay: float
    retry_kwargs: Mapping[str, Any]
    retry_backoff: bool | float
    retry_backoff_max: float
    retry_jitter: bool
    acks_late: bool | None
    ignore_result: bool
    keep_result: float | timedelta
    time_limit: float | None
    soft_time_limit: float | None


class Settings(TypedDict, total=False):
    """The arguments of `configure`."""

    task_defaults: TaskOptions
    task_always_eager: bool
    task_eager_propagates: bool


_configured = Settings()


def configure(**given: Unpack[Settings]) -> None:
    """Change settings for all tasks. A Django project writes the same keys into ``CLUSTERKIT`` instead.

    - ``task_defaults``: options of `shared_task`, for the tasks that lack them. Set it before you import any task.
    - ``task_always_eager``: ``delay`` and ``apply_async`` run the task in the caller, as `Task.apply` does.
    - ``task_eager_propagates``: the default of ``throw`` in `Task.apply`.

    Raises `ConfigError`.

    With ``task_always_eager``, tasks bypass the test runner and its queue, and ``AsyncResult(id)`` finds neither their
    results nor their progress. Schedules still need a worker.
    """
    _configured.update(_checked(given))


def settings() -> Settings:
    """Return the settings as they are now, since a test may override them. Raises `ConfigError`."""
    project = getattr(sys.modules["django.conf"].settings, "CLUSTERKIT", None) if nodes.has_django() else None
    if not isinstance(project, Mapping):
        return _configured
    return _checked({name: project[name] for name in Settings.__annotations__ if name in project}) | _configured


def _checked(given: Mapping[str, Any]) -> Settings:
    for name, value in given.items():
        if name not in Settings.__annotations__:
            raise ConfigError(f"{name} is not a setting of tasks: these are {', '.join(Settings.__annotations__)}")
        kind, wanted = (Mapping, "a dict of options") if name == "task_defaults" else (int, "True or False")
        if not isinstance(value, kind):
            raise ConfigError(f"{name} is {value!r:.80}: it must be {wanted}")
    known = [name for name in TaskOptions.__annotations__ if name != "name"]
    for name in given.get("task_defaults", ()):
        if name not in known:
            advice = unsupported.DECORATOR.get(name, f"it takes {', '.join(known)}")
            raise ConfigError(f"task_defaults cannot have {name!r:.80}: {advice}")
    return cast("Settings", given)


def exception_classes(given: Any) -> tuple[type[BaseException], ...]:
    """Return ``autoretry_for`` as a tuple. Raises `ConfigError`."""
    classes = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in classes):
        raise ConfigError(f"autoretry_for is {given!r:.80}: it must be a tuple of exception classes, as in (OSError,)")
    return cast("tuple[type[BaseException], ...]", classes)


def check_retries(number: Any) -> int | None:
    """Return ``max_retries`` as a whole number, or None for no limit. Raises `ConfigError`."""
    if number is None or (isinstance(number, (int, float)) and number >= 0):
        return None if number in (None, inf) else int(number)
    raise ConfigError(f"max_retries is {number!r:.80}: it must be 0 or more, or None for no limit")


def check_retry_kwargs(given: Any) -> dict[str, Any]:
    """Check and copy ``retry_kwargs``, so that a mistake is reported now and not at the first retry."""
    if not isinstance(given, Mapping):
        raise ConfigError(f"retry_kwargs is {given!r:.80}: it must be a dict, as in {{'max_retries': 5}}")
    others = {name: value for name, value in given.items() if name not in ("countdown", "eta", "max_retries")}
    unsupported.refuse_options("retry", others, unsupported.RETRY, "retry_kwargs takes countdown, eta and max_retries")
    check_retries(given.get("max_retries"))
    return dict(given)
