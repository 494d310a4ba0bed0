"""A back end for Django's Tasks: ``"BACKEND": "clusterkit.contrib.django.TaskBackend", "OPTIONS": {"group": "shop"}``.

Each queue is one job, named ``django:<alias>:<queue>``. Its arguments are the path of a task and the task's arguments as
JSON, and it runs only paths that lead to a `Task`. A job's record describes its last attempt, while Django lists all of
them, so each attempt is also noted in a store. A result can still be read if those notes are missing.
"""

import asyncio
import builtins
import json
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from datetime import UTC, datetime
from functools import cached_property, partial
from inspect import iscoroutinefunction
from typing import Any, NamedTuple
from zlib import crc32

from asgiref.sync import async_to_sync
from django.conf import settings
from django.core import checks
from django.tasks import task_backends
from django.tasks.backends.base import BaseTaskBackend
from django.tasks.base import Task, TaskContext, TaskError, TaskResult, TaskResultStatus
from django.tasks.exceptions import InvalidTask, TaskResultDoesNotExist
from django.tasks.signals import task_enqueued, task_finished, task_started
from django.utils import timezone
from django.utils.json import normalize_json
from django.utils.module_loading import import_string

from clusterkit.base.foreign_errors import module_of, name_of, trace_of
from clusterkit.base.introspection.libraries import set_return_value
from clusterkit.base.stored_names import as_present
from clusterkit.contrib.django.unique_tasks import Uniqueness
from clusterkit.contrib.django_process import shared_access
from clusterkit.core.actors.parameters import signature_of
from clusterkit.errors import ClusterError, ConfigError, UnknownJob, UsageError
from clusterkit.jobs import isolation
from clusterkit.jobs.declaring.control import FailJob, RetryJob, allowed_retries
from clusterkit.jobs.declaring.definition import (
    JobOptions,
    JobType,
    check_interruptible,
    check_soft_timeout,
    job,
    job_type,
)
from clusterkit.jobs.declaring.importable import FINDER
from clusterkit.jobs.model.info import JobInfo, describe_job
from clusterkit.jobs.producing.enqueueing import EnqueueRequest, enqueue_blocking
from clusterkit.jobs.running.context import current_job, storable
from clusterkit.jobs.running.invocation import soft_limit_of
from clusterkit.jobs.transactions import django as outbox
from clusterkit.sync.shared import Settings
from clusterkit.sync.source import Cluster

_STORE = "django.tasks"
_JOB_OPTIONS = sorted(signature_of(job).parameters.keys() - {"function", "name", "priority", "queue"})
_DEFAULTS = {"retries": 0, "keep_result": 86_400.0}  # Django's own back ends do not retry
_STATUSES = {"scheduled": "READY", "waiting": "READY", "running": "RUNNING", "done": "SUCCESSFUL"}
_DROPPED = {"cancelled": "clusterkit.errors.JobCancelled", "expired": "clusterkit.errors.JobExpired"}
_MAX_TRACEBACK = 20_000  # characters
_PAUSE = 2.0  # seconds before a task that could not begin is offered again
_tasks: dict[str, Callable[..., Any]] = {}  # the functions of the tasks that this process has imported
_jobs: dict[tuple[str, str], Callable[..., str]] = {}  # Django makes a back end for each thread and ASGI request


class _Attempt(NamedTuple):
    worker: str
    started: float
    error_class: str = ""
    traceback: str = ""


class _QueueType(JobType):
    """The job of a queue. A task that this worker lacks, or whose parameters differ, waits for another worker."""

    def __init__(self, options: JobOptions, function: Callable[..., Any]) -> None:
        super().__init__(options, function)
        self.soft_timeout = 0.0  # `_call` applies it, to the task alone

    @cached_property
    def fingerprint(self) -> str:
        """A short text that differs between versions of the project whose tasks differ."""
        tasks = sorted((path, JobType(self.options, function).fingerprint) for path, function in _tasks.copy().items())
        return f"{crc32(repr(tasks).encode()):08x}"

    def check(self, args: Any, kwargs: Any) -> None:
        """Raise `InvalidTask` or `TypeError` unless this process can call the task."""
        super().check(args, kwargs)
        task = _find(args[0])
        try:
            signature_of(task.func).bind(*[None] * task.takes_context, *json.loads(args[1]), **json.loads(args[2]))
        except TypeError as error:
            raise TypeError(f"the arguments do not fit the task {args[0]}: {error}") from error


class TaskBackend(BaseTaskBackend):
    """Runs Django's tasks as jobs, in the workers of ``manage.py clusterkit_worker``. See docs/guides/django-tasks.md.

    ``OPTIONS`` has the ``group``, and may have ``role``, the settings of a `Node`, and the options of ``@job``.

    ``enqueue`` raises ``TypeError`` for arguments that do not fit the function. An async task has its own event loop,
    in a thread of the worker. A ``timeout`` cancels it. With ``soft_timeout`` and without ``process``, defining a task
    that is not async raises ``InvalidTask``. A task is ``unique`` by its own arguments. For a duplicate, ``enqueue``
    sends no signal and returns the waiting task's result, whose ``is_duplicate`` is true. ``errors`` and ``worker_ids``
    list every attempt. A cancelled task has failed with ``JobCancelled``, an expired one with ``JobExpired``, and an
    attempt whose worker or process died with ``JobFailed``.

    If a task waits for a commit, so does ``task_enqueued``. ``task_started`` is sent for each attempt.
    ``task_finished`` is sent after the last attempt, just before the result is stored, and not after a timeout, a
    crash, a cancellation or an expiry. An exception from its receivers is only logged.

    The worker refuses a ``--queue`` that no back end lists and no ``@job`` names, unless it is in
    ``CLUSTERKIT["queues"]``. A back end with ``"QUEUES": []`` accepts tasks for any queue, so the worker cannot know
    their names. It then takes only ``default``, unless you name the queues with ``--queue``. If a back end has the
    queue ``default``, ``--queue default`` includes its tasks, but only the jobs with ``@job(queue="default")``. Jobs
    that name no queue are left out.
    """

    supports_defer = supports_async_task = supports_get_result = supports_priority = True

    def __init__(self, alias: str, params: dict[str, Any]) -> None:
        super().__init__(alias, params)
        known = ["group", "role", *_JOB_OPTIONS, *Settings.__annotations__]
        if unknown := [name for name in self.options if name not in known]:
            raise ConfigError(f"TASKS[{alias!r}] has the unknown option {unknown[0]!r}: it takes {', '.join(known)}")
        if not self.options.get("group") or isinstance(params.get("QUEUES"), str):
            raise ConfigError(f'TASKS[{alias!r}] needs "OPTIONS": {{"group": "shop"}}, and any "QUEUES" as a list')
        options = _DEFAULTS | self.options
        self._unique = Uniqueness.take_from(options)
        self._job_options: dict[str, Any] = {name: options.pop(name) for name in _JOB_OPTIONS if name in options}
        self.group: str = options.pop("group")
        self._access = shared_access(self.group, options)
        self._prefix = f"django:{alias}:"
        self.job_of("default")  # reports invalid options now

    def validate_task(self, task: Task) -> None:
        """Check a task, as Django does when it is defined, and remember it."""
        super().validate_task(task)
        self._unique.check(task)
        if self._job_options.get("soft_timeout") is not None:
            try:
                check_interruptible(task.func, job_type(self.job_of("default")).options)
            except ConfigError as error:
                raise InvalidTask(f"TASKS[{self.alias!r}]: {error}") from error
        _tasks[task.module_path] = task.func

    def job_of(self, queue: str) -> Callable[..., str]:
        """Return the job that runs the tasks of a queue."""
        key = self._prefix + queue, repr(self._job_options)
        if key not in _jobs:

            def run_task(path: str, args: str, kwargs: str, run_after: float) -> str:  # noqa: ARG001 - see `_result`
                return self._run(options)

            given: dict[str, Any] = {**self._job_options, "soft_timeout": None}
            options = job_type(job(name=key[0], **given)(run_task)).options
            soft_timeout = check_soft_timeout(self._job_options.get("soft_timeout"), options.timeout)
            options = options._replace(soft_timeout=soft_timeout)  # an async task needs no process for it
            vars(run_task)["__clusterkit_job__"] = _QueueType(options, run_task)
            vars(run_task)[FINDER] = partial(_job_of, self.alias, queue)
            _jobs.setdefault(key, run_task)
        return _jobs[key]

    # -- in the producer

    def enqueue(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        """Store a task. Raises `InvalidTask`, `TypeError` for arguments that do not fit or are not JSON, and `NoQuorum`."""
        store = partial(self._store, task, args, kwargs)
        if isolation.current is None:
            return store()
        return isolation.current.run_call(store, lambda result: result.refresh())  # after `task_enqueued`

    def _store(self, task: Task, args: Any, kwargs: Any) -> TaskResult:
        self.validate_task(task)
        args, kwargs = normalize_json(args), normalize_json(kwargs)
        at = task.run_after
        if at is not None and timezone.is_naive(at):
            at = timezone.make_aware(at, timezone.get_default_timezone())
        call = task.module_path, json.dumps(args), json.dumps(kwargs), at.timestamp() if at else 0.0
        function, enqueued_at = self.job_of(task.queue_name), timezone.now()
        options: dict[str, Any] = {"at": at, "priority": int(task.priority)}
        if self._unique.by:
            job_type(function).check(call, {})
            options |= self._unique.options_for(task, call[1], call[2])
        ready = partial(self._ready, task, enqueued_at=enqueued_at, args=args, kwargs=kwargs)

        def committed(ids: list[str]) -> None:
            task_enqueued.send(type(self), task_result=ready(ids[0]))

        request = EnqueueRequest(job_type(function), [(call, {})], options)
        [added] = enqueue_blocking(self._access.reach(), request, committed)
        result = ready(added.id)
        if added.is_duplicate:
            with suppress(TaskResultDoesNotExist):
                result = self.get_result(added.id)
        elif not added.is_pending:
            task_enqueued.send(type(self), task_result=result)
        return self._unique.marked(result, is_duplicate=added.is_duplicate)

    def check(self, **_: Any) -> list[Any]:
        """Report what would make each ``enqueue`` in a transaction fail."""
        option = self._job_options.get("enqueue_in_transaction")
        problem = outbox.problem_with(option) if option else ""
        return [checks.Error(f"TASKS[{self.alias!r}]: {problem}.", id="clusterkit.E001")] if problem else []

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current state of a task.

        Raises `TaskResultDoesNotExist` for an unknown or expired id, and for a task that still waits for the commit.
        """
        if self._job_options.get("enqueue_in_transaction"):
            with suppress(TaskResultDoesNotExist):
                return self._stored_result(result_id)
            if (record := outbox.find(str(result_id))) is not None and record.name.startswith(self._prefix):
                return self._result(describe_job(str(result_id), record, record.enqueued), [])
        try:
            outbox.check_committed(str(result_id), outbox.own_connections())
        except UsageError as error:
            raise TaskResultDoesNotExist(str(error)) from None
        return self._stored_result(result_id)  # again, because a worker may have moved it between the two looks

    def _stored_result(self, result_id: str) -> TaskResult:
        async def read(cluster: Cluster) -> tuple[JobInfo, list[_Attempt]]:
            with suppress(ConfigError, UnknownJob):
                if (info := await cluster.jobs.handle(str(result_id)).info()).name.startswith(self._prefix):
                    return info, _attempts(info, await cluster.store(_STORE).get(info.id, []))
            raise TaskResultDoesNotExist(result_id)

        return self._result(*self._access.run(read))

    def _ready(self, task: Task, result_id: str, enqueued_at: datetime | None, args: Any, kwargs: Any) -> TaskResult:
        unset: dict[str, Any] = {"started_at": None, "last_attempted_at": None, "finished_at": None}
        given = {"task": task, "id": result_id, "enqueued_at": enqueued_at, "args": args, "kwargs": kwargs}
        return TaskResult(status=TaskResultStatus.READY, backend=self.alias, errors=[], worker_ids=[], **given, **unset)

    def _result(self, info: JobInfo, attempts: list[_Attempt]) -> TaskResult:
        path, args, kwargs, run_after = info.args
        queue = info.name.removeprefix(self._prefix)
        task = _find(path).using(priority=info.priority, queue_name=queue, run_after=_at(run_after), backend=self.alias)
        errors = [
            TaskError(exception_class_path=as_present(kind), traceback=trace) for _, _, kind, trace in attempts if kind
        ]
        if info.state in _DROPPED:
            errors.append(TaskError(exception_class_path=_DROPPED[info.state], traceback=""))
        result = replace(
            self._ready(task, info.id, _at(info.enqueued_at.timestamp()), json.loads(args), json.loads(kwargs)),
            status=TaskResultStatus(_STATUSES.get(info.state, "FAILED")),
            started_at=_at(attempts[0].started) if attempts else None,
            last_attempted_at=_at(attempts[-1].started) if attempts else None,
            finished_at=info.finished_at and _at(info.finished_at.timestamp()),
            errors=errors,
            worker_ids=[attempt.worker for attempt in attempts],
        )
        set_return_value(result, json.loads(info.result or "null"))
        return result

    # -- in the worker

    def _run(self, options: JobOptions) -> str:
        """Run the task of the current job, and send the signals. Returns its result as JSON."""
        run = current_job()
        store = run.sync.store(_STORE)
        try:
            info = run.sync.jobs.handle(run.id).info()
            attempts = _attempts(info, store.get(run.id, [])[: run.attempt - 1] if run.attempt > 1 else [])
        except ClusterError as error:
            raise RetryJob(_PAUSE, f"the task could not be read: {error}", use_attempt=False) from error

        def note() -> None:
            with suppress(ClusterError):
                store.put(run.id, [list(attempt) for attempt in attempts], ttl=options.policy.keep)

        def finish(state: str, value: str | None = None) -> None:
            ended = replace(info, state=state, result=value, finished_at=datetime.now(UTC))
            task_finished.send_robust(type(self), task_result=self._result(ended, attempts))

        note()
        try:
            result = self._result(info, attempts)
            task_started.send(type(self), task_result=result)
            value = json.dumps(normalize_json(_call(result, options)))
        except (Exception, SystemExit, KeyboardInterrupt) as error:  # not a cancellation, or the wait of a step
            if not run.is_cancelled and (not isinstance(error, RetryJob) or error.use_attempt):
                kind, trace = f"{module_of(error)}.{name_of(error)}", storable(trace_of(error), _MAX_TRACEBACK)
                attempts[-1] = attempts[-1]._replace(error_class=kind, traceback=trace)
                note()
                is_retried = isinstance(error, (RetryJob, options.retry_on)) and not isinstance(error, FailJob)
                retries = allowed_retries(error)
                if not is_retried or run.attempt > (options.policy.retries if retries is None else retries):
                    finish("failed")
            raise
        if not run.is_cancelled:
            finish("done", value)
        return value


def _job_of(alias: str, queue: str) -> Any:
    return task_backends[alias].job_of(queue)


def _find(path: str) -> Task:
    try:
        task = import_string(path)
    except ImportError as error:
        raise InvalidTask(f"this process cannot import the task {path!r:.200}: {error}") from error
    if not isinstance(task, Task):
        raise InvalidTask(f"{path!r:.200} is not a Task: make @task the outermost decorator of the function")
    return task


def _call(result: TaskResult, options: JobOptions) -> Any:
    """Call a task in this thread. An async task gets its own event loop, but its queries run in this thread."""
    task = result.task
    args = [TaskContext(task_result=result), *result.args] if task.takes_context else result.args
    call = partial(task.func, *args, **result.kwargs)
    limit = soft_limit_of(current_job(), options.soft_timeout) if options.soft_timeout else None
    if iscoroutinefunction(task.func):
        return async_to_sync(asyncio.wait_for)(call() if limit is None else limit.wait(call()), options.timeout)
    return call() if limit is None else limit.call(call)


def _attempts(info: JobInfo, notes: list[list[Any]]) -> list[_Attempt]:
    """Return the attempts of a task, as the task's ``notes`` in the store describe them.

    Missing details come from the job's record ``info``, which also covers an attempt that has timed out or crashed.
    """
    attempts = [_Attempt(*note) for note in notes[: info.attempts]]
    if info.started_at is not None:
        attempts += [_Attempt(info.worker or "", info.started_at.timestamp())] * (info.attempts - len(attempts))
    failed = len(attempts) - 1 - (info.state == "running")
    if info.error and failed >= 0 and not attempts[failed].error_class:
        name = info.error.partition(":")[0]
        kind = f"builtins.{name}" if hasattr(builtins, name) else "clusterkit.errors.JobFailed"
        attempts[failed] = attempts[failed]._replace(error_class=kind, traceback=info.traceback or info.error)
    return attempts


def _at(time: float) -> datetime | None:
    """Return a Unix time as `django.utils.timezone.now` would; None for 0."""
    if not time:
        return None
    moment = datetime.fromtimestamp(time, UTC)
    return moment if settings.USE_TZ else timezone.make_naive(moment, timezone.get_default_timezone())
