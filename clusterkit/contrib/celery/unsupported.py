"""The parts of Celery that the adapter does not have, and what to use in their place."""

from collections.abc import Callable, Mapping
from typing import Any

_PAGE = "docs/start/celery.md"
_CANVAS = "write a parent job that uses current_job().call and current_job().map"
_JSON = "arguments and results always follow the rules of Celery's JSON; for other types, use @job with annotations"
_QUEUES = "use queue=, and --queue for the worker"
_HEADERS = "pass an argument, or fill work.headers in hooks.on_send and read it in hooks.around"
_RUNNING = "node.jobs.handle(id).info().state says whether a task is running"
_ON_DECORATOR = "give it to @shared_task"
_NEW_TASK = "a retry keeps the arguments and the queue: remove it, or enqueue a new task with apply_async"
_MAY_WAIT = "remove it: a task may wait for another one, if a worker has a free slot for that"
_CANCEL = "use node.jobs.handle(id).cancel()"
_CRON = 'put @cron("0 3 * * *") or @cron(every=90) above @shared_task'


def _all(names: str, advice: str) -> dict[str, str]:
    return dict.fromkeys(names.split(), advice)


NAMES = {
    **_all("Celery current_app", "decorate tasks with @shared_task, and give the settings to a node"),
    **_all("chain chord chunks group signature subtask xmap xstarmap canvas GroupResult ResultSet", _CANVAS),
    **_all("allow_join_result", _MAY_WAIT),
    **_all("OperationalError", "catch NoQuorum"),
    **_all("signals", "use hooks.around and hooks.on_send"),
    **_all("crontab schedules", _CRON),
    **_all("current_task", "use bind=True, or current_job()"),
    **_all("states", 'compare with the strings "PENDING", "RETRY", "SUCCESS", "FAILURE" and "REVOKED"'),
    **_all("Ignore Reject", "return from the task, or raise FailJob"),
    **_all("TimeLimitExceeded WorkerLostError", "get() raises JobFailed"),
}
"""For ``from clusterkit.contrib.celery import ...``."""

SCHEDULES = _all("crontab schedule solar", _CRON)

SIGNALS = {
    **_all("task_prerun task_postrun task_success task_failure task_retry", "use base=, or hooks.around"),
    **_all("before_task_publish after_task_publish task_sent", "use hooks.on_send"),
    **_all("task_received task_revoked task_rejected task_unknown", "use node.telemetry.attach"),
    **_all(
        "celeryd_init celeryd_after_setup worker_init worker_ready worker_process_init beat_init",
        "run the code when the module is imported, or once for each process in hooks.around",
    ),
    **_all("worker_shutting_down worker_shutdown worker_process_shutdown", "use atexit, or clean up in hooks.around"),
    **_all("setup_logging after_setup_logger after_setup_task_logger", "configure logging as in any program"),
}

DECORATOR = {
    **_all("serializer compression pydantic typing", _JSON),
    **_all("exchange routing_key", _QUEUES),
    "reject_on_worker_lost": "acks_late=True runs a task once more if its whole worker dies. If only the process of a"
    " task with a time limit is killed, the task fails; @job(process=True) is retried then",
    "acks_on_failure_or_timeout": "use autoretry_for=, with a soft_time_limit for a task that takes too long",
    "throws": "catch the exceptions in the task, since each failure is logged as an error",
    "Request": "use on_failure, which sees a soft_time_limit but no time_limit",
    "dont_autoretry_for": "narrow autoretry_for=, or catch the exception and raise FailJob",
    "rate_limit": "use @job(rate_limit=(10, 60)), which counts for the whole cluster",
    "priority": "use @job(priority=), where the highest number starts first",
    "expires": "give expires= to apply_async or to @cron, or use @job(expires=)",
    "track_started": _RUNNING,
    "store_errors_even_if_ignored": "remove it: errors are always stored",
}

APPLY_ASYNC = {
    **_all("link link_error chain chord", _CANVAS),
    **_all("exchange routing_key", _QUEUES),
    **_all("serializer compression", _JSON),
    **_all("time_limit soft_time_limit max_retries", _ON_DECORATOR),
    **_all("retry retry_policy", "catch NoQuorum, and repeat node.jobs.submit(task, args, id=...) with the same id"),
    "priority": "use node.jobs.submit(task, args, priority=), where the highest number starts first",
    "headers": _HEADERS,
}

RETRY = _all("args kwargs queue", _NEW_TASK)

GET = {"disable_sync_subtasks": _MAY_WAIT}

TASK = {
    **_all("s si signature subtask map starmap chunks replace add_to_chord", _CANVAS),
    **_all("app backend", "use the node: node.jobs has the queue and the results"),
    **_all("push_request pop_request", 'use patch.object(task.request, "retries", 2) around a direct call'),
    **_all("name _call _lacks_defaults", "a class alone is no task, so pass it to @shared_task(base=...)"),
    "apply_async_on_commit": "use transaction.on_commit(lambda: task.apply_async(...))",
    "AsyncResult": "import AsyncResult from clusterkit.contrib.celery",
    "get_logger": "use get_task_logger",
}

REQUEST = {"headers": _HEADERS}

RESULT = {
    **_all("parent children collect then", _CANVAS),
    "wait": "use get()",
    "revoke": _CANCEL,
    "forget": "use node.jobs.handle(id).purge()",
    "traceback": "use node.jobs.handle(id).info().traceback",
}


def describe(what: str, advice: str) -> str:
    """Return the message for something that the adapter does not have."""
    return f"clusterkit.contrib.celery does not have {what}: {advice}. See {_PAGE}"


def is_refusal(error: object) -> bool:
    """Return whether an exception says that the adapter lacks something. A retry would hide it."""
    return getattr(error, "_is_celery_refusal", False) is True


def _as_refusal[E: Exception](error: E) -> E:
    vars(error)["_is_celery_refusal"] = True
    return error


def refuse_options(call: str, options: Mapping[str, Any], known: Mapping[str, str], otherwise: str) -> None:
    """Raise `TypeError` unless ``options`` is empty.

    The error names all the unsupported options, so that the user can fix them in one edit.
    """
    if options:
        advice = "; ".join(
            f"for {name}, {known.get(name, otherwise)}" if len(options) > 1 else known.get(name, otherwise)
            for name in options
        )
        raise _as_refusal(TypeError(describe(f"{call}({', '.join(f'{name}=' for name in options)})", advice)))


def no_attribute(owner: str, name: str, known: Mapping[str, str], otherwise: str) -> AttributeError:
    """Return the error for a missing attribute."""
    return _as_refusal(AttributeError(describe(f"{owner}.{name}", known.get(name, otherwise))))


def refusing(module: str, known: Mapping[str, str]) -> Callable[[str], Any]:
    """Return a module-level ``__getattr__`` that raises `ImportError` with advice for the names in ``known``.

    `AttributeError` would not do, because an ``import`` statement hides that error's text.
    """

    def refuse(name: str) -> Any:
        if name in known:
            raise _as_refusal(ImportError(describe(name, known[name])))
        raise AttributeError(f"module {module!r} has no attribute {name!r}")

    return refuse
