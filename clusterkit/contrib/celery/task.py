"""`shared_task` and `Task`.

A task is itself the function of its job, so that workers, ``@cron`` and tests take it like any other. When a worker
calls it, it applies Celery's rules for retries and results. Any other call is a direct one, also inside a job.
"""

# ruff: noqa: SLF001 - programs see requests and results, so what only this module needs of them is private

import inspect
import logging
import sys
from collections.abc import Callable, Coroutine, Iterable, Mapping, Sequence
from contextvars import ContextVar
from copy import copy, deepcopy
from datetime import UTC, datetime, timedelta
from functools import partial, update_wrapper
from importlib import import_module
from math import inf
from typing import (
    TYPE_CHECKING,
    Any,
    Concatenate,
    Generic,
    Literal,
    ParamSpec,
    Protocol,
    TypedDict,
    TypeVar,
    Unpack,
    cast,
    overload,
)
from uuid import UUID, uuid4  # noqa: TID251 - the adapter uses nothing private

from clusterkit.contrib.celery import failures, unsupported
from clusterkit.contrib.celery.nodes import find_cluster, has_django, send
from clusterkit.contrib.celery.result import TASKS, AsyncResult
from clusterkit.contrib.celery.retrying import MaxRetriesExceededError, Retry, backoff, moment, seconds_until
from clusterkit.contrib.celery.values import Value, storable
from clusterkit.errors import ConfigError, UsageError
from clusterkit.jobs import FailJob, RetryJob, current_job, job

P = ParamSpec("P")
R = TypeVar("R")
R_co = TypeVar("R_co", covariant=True)
T = TypeVar("T")

logger = logging.getLogger("clusterkit.contrib")

_KEEP_RESULT = 86_400  # seconds
_LONG_AGO = datetime(2000, 1, 1, tzinfo=UTC)

try:  # from Python 3.14 on, a signature would evaluate annotations, whose names may not be defined yet
    _AS_TEXT: dict[str, Any] = {"annotation_format": import_module("annotationlib").Format.STRING}
except ModuleNotFoundError:
    _AS_TEXT = {}


class TaskOptions(TypedDict, total=False):
    """The options of `shared_task`, except ``bind``."""

    name: str | None
    queue: str | None
    autoretry_for: Iterable[type[BaseException]]
    max_retries: int | None
    default_retry_delay: float
    retry_backoff: bool | float
    ignore_result: bool
    time_limit: float | None
    soft_time_limit: float | None


class Request:
    """One call of a task, as ``self.request``. In a direct call, ``id`` is None."""

    def __init__(self, task_id: str | None = None, attempt: int = 0) -> None:
        self.id = task_id
        self.retries = max(attempt - 1, 0)
        self.called_directly = not attempt
        self._attempt = attempt  # 0 in a direct call, whatever a test assigns to the attributes above
        self._arguments: tuple[object, object] = (None, None)  # in an attempt: as they are, and as they began
        self._retry: Retry | None = None  # it takes place even if the task catches the exception
        self._max_retries: int | None = None  # from a call of `Task.retry`; ``autoretry_for`` then keeps to it too

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            advice = "a request has id, retries and called_directly; node.jobs.handle(id).info() has more"
            raise unsupported.no_attribute("request", name, unsupported.REQUEST, advice)


class Task(Generic[P, R_co]):
    """A function that `shared_task` has decorated. Calling it runs it directly, and `delay` enqueues it."""

    MaxRetriesExceededError = MaxRetriesExceededError
    __name__: str
    __qualname__: str

    def __init_subclass__(cls) -> None:
        raise TypeError(unsupported.describe("subclasses of Task", unsupported.DECORATOR["base"]))

    def __init__(self, function: Callable[..., R_co], *, bind: bool, options: TaskOptions) -> None:
        self.name = options.get("name") or f"{function.__module__}.{function.__name__}"
        self.queue = options.get("queue")
        self.autoretry_for = _exception_classes(options.get("autoretry_for", ()))
        self.max_retries = _check_retries(options.get("max_retries", 3))
        self.default_retry_delay = seconds_until(options.get("default_retry_delay", 180), "default_retry_delay")
        self.retry_backoff = seconds_until(options.get("retry_backoff") or 0, "retry_backoff")
        self.ignore_result = bool(options.get("ignore_result"))
        self.time_limit = options.get("time_limit") or None
        self.soft_time_limit = options.get("soft_time_limit") or None
        if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
            raise ConfigError(f"{self.name} is a generator: a task returns one result")
        self._may_retry = bind or bool(self.autoretry_for)
        self._function = partial(function, self) if bind else function
        self._call: ContextVar[tuple[object, Request] | None] = ContextVar(self.name, default=None)  # with its attempt
        self._default_request = Request()
        self._resemble(function, bind=bind)
        soft = seconds_until(self.soft_time_limit or 0, "soft_time_limit")
        if 0 < seconds_until(self.time_limit or 0, "time_limit") < soft:
            raise ConfigError(f"the soft_time_limit of {self.name} must not be greater than its time_limit")
        job(
            name=self.name,
            queue=self.queue,
            retries=0,
            keep_result=_KEEP_RESULT,
            timeout=self.time_limit,
            soft_timeout=None if self.soft_time_limit == self.time_limit else self.soft_time_limit,
            process=bool(self.time_limit or self.soft_time_limit),  # nothing can interrupt a thread
            enqueue_on_commit=False,
        )(self)
        TASKS[self.name] = self
        is_in_class = "." in self.__qualname__ and "<locals>" not in self.__qualname__
        if is_in_class and self.__module__ in sys.modules:  # a worker looks only at the globals of a module
            vars(sys.modules[self.__module__])[self.__qualname__] = self

    def _resemble(self, function: Callable[..., R_co], *, bind: bool) -> None:
        """Take the name and the parameters of the function, but not its annotations, which a job would enforce."""

        def untyped(*args: Value, **kwargs: Value) -> Value:
            return self._function(*args, **kwargs)

        for name in ("__module__", "__name__", "__qualname__", "__doc__"):
            setattr(untyped, name, getattr(function, name))
        update_wrapper(self, untyped)
        self.__annotations__ = untyped.__annotations__
        try:  # a decorator below the task may supply arguments itself, so only its own parameters count
            self.__signature__ = inspect.signature(self._function, follow_wrapped=False, **_AS_TEXT)  # noqa: TID251
        except ValueError:
            if bind:
                raise ConfigError(f"{self.name} has bind=True, so it needs a first parameter for the task") from None
            raise

    def __repr__(self) -> str:
        return f"<task {self.name}>"

    def __reduce__(self) -> str:
        return self.__qualname__

    # -- enqueueing

    @overload
    def delay(self: "Task[P, Coroutine[Any, Any, T]]", /, *args: P.args, **kwargs: P.kwargs) -> AsyncResult[T]: ...
    @overload
    def delay(self, /, *args: P.args, **kwargs: P.kwargs) -> AsyncResult[R_co]: ...
    def delay(self, /, *args: Any, **kwargs: Any) -> AsyncResult[Any]:
        """Enqueue the task with these arguments. Raises what `apply_async` raises."""
        return self.apply_async(args, kwargs)

    def delay_on_commit(self, /, *args: P.args, **kwargs: P.kwargs) -> None:
        """Call `delay` after the commit of Django's transaction, or now if there is none. It returns no result."""
        if not has_django():
            raise UsageError(
                "delay_on_commit waits for a transaction of Django, which is not set up here: call delay after your"
                " commit, or use node.jobs.submit(task, args) with after_commit=session or connection=..."
            )
        import_module("django.db.transaction").on_commit(partial(self.delay, *args, **kwargs))

    def apply_async(
        self,
        args: Sequence[Any] | None = None,
        kwargs: Mapping[str, Any] | None = None,
        task_id: str | UUID | None = None,
        *,
        countdown: float | timedelta | None = None,
        eta: datetime | str | None = None,
        expires: float | timedelta | datetime | str | None = None,
        queue: str | None = None,
        **options: Any,
    ) -> AsyncResult[R_co]:
        """Enqueue the task, to start after ``countdown`` seconds or at ``eta``.

        It is dropped unless it starts before ``expires``. Seconds count from now, and a datetime without a zone is in
        UTC. If ``task_id`` belongs to a task that has not ended, nothing is enqueued. Raises `TypeError` for arguments
        that do not fit or cannot be stored, and what ``submit`` raises.
        """
        advice = "use the options of node.jobs.submit(task, args, kwargs)"
        unsupported.refuse_options("apply_async", options, unsupported.APPLY_ASYNC, advice)
        args, kwargs = args or (), kwargs or {}
        if not isinstance(args, list | tuple) or not isinstance(kwargs, Mapping):
            raise TypeError(
                f"args is {args!r:.80} and kwargs is {kwargs!r:.80}: they must be a list or tuple and a dict"
            )
        try:
            self.__signature__.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"the arguments do not fit {self.name}{self.__signature__}: {error}") from None
        stored_args = [storable(value, f"args[{index}]") for index, value in enumerate(args)]
        stored_kwargs = {name: storable(value, f"kwargs[{name!r}]") for name, value in kwargs.items()}
        timing = _timing(countdown, eta, expires)
        result = AsyncResult[R_co](task_id or uuid4())
        result._is_ignored = self.ignore_result
        cluster = find_cluster()

        def submit() -> None:
            add = partial(cluster.jobs.submit, self, stored_args, stored_kwargs, id=result.id, queue=queue or None)
            handle = add(**timing)
            if handle.is_duplicate and handle.purge():  # Celery lets a program use the id of an ended task again
                add(**timing)

        send(cluster, submit)
        return result

    # -- running

    @property
    def request(self) -> Request:
        """The current call of this task. Outside a call, a test may set its attributes for later direct calls."""
        call = self._call.get()
        return self._default_request if call is None else call[1]

    def retry(
        self,
        args: None = None,
        kwargs: None = None,
        exc: BaseException | None = None,
        *,
        countdown: float | timedelta | None = None,
        eta: datetime | str | None = None,
        max_retries: int | None = None,
        throw: bool = True,
        **options: Any,
    ) -> Retry:
        """Have the task run again, by default after ``default_retry_delay``, and raise `Retry` to end this run.

        Without retries left it raises ``exc``, or else `MaxRetriesExceededError`. In a direct call it raises ``exc``,
        or else `Retry`, and nothing runs again. It raises `TypeError` for ``args`` or ``kwargs``, since the arguments
        cannot change. If ``exc`` says that the adapter lacks something, it is raised, since no retry would help.
        """
        advice = "retry takes exc=, countdown=, eta=, max_retries= and throw="
        arguments = {name: value for name, value in (("args", args), ("kwargs", kwargs)) if value is not None}
        unsupported.refuse_options("retry", arguments | options, unsupported.RETRY, advice)
        if exc is not None and unsupported.is_refusal(exc):
            raise exc
        request = self.request
        if request.called_directly:
            raise exc or Retry(f"{self.name} was called directly, so it cannot be retried")
        if max_retries is not None:
            request._max_retries = _check_retries(max_retries)
        limit = self.max_retries if max_retries is None else max_retries
        if limit is not None and request.retries >= limit:
            raise exc or MaxRetriesExceededError(f"task {request.id} ({self.name}) has no retries left, of {limit}")
        if eta and not countdown:
            when: float | datetime = moment(eta, "eta")
        else:
            when = self.default_retry_delay if countdown is None else seconds_until(countdown, "countdown")
        if request._arguments[0] != request._arguments[1]:
            logger.warning(
                "task %s (%s) has changed its arguments, but its retry gets the original ones, unlike with Celery."
                " To continue with the changed ones, enqueue a new task",
                *(request.id, self.name),
            )
        retry = Retry(exc=exc, when=when, retries=request._attempt)
        request._retry = retry
        if throw:
            raise retry
        return retry

    def __call__(self, /, *args: P.args, **kwargs: P.kwargs) -> R_co:
        """Run the function."""
        run, enclosing = current_job(warn=False), self._call.get()
        is_attempt = run.name == self.name and (enclosing is None or enclosing[0] is not run)
        request = Request(run.id, run.attempt) if is_attempt else copy(self._default_request)
        if is_attempt and self._may_retry:
            request._arguments = (args, kwargs), deepcopy((args, kwargs))
        token = self._call.set((run, request))
        try:
            result = self._function(*args, **kwargs)
        except Exception as error:
            self._raised(request, error)
            raise
        finally:
            self._call.reset(token)
        is_async = inspect.iscoroutine(result)
        return cast("R_co", self._await(run, request, result) if is_async else self._returned(request, result))

    async def _await(self, run: object, request: Request, work: Any) -> Any:
        token = self._call.set((run, request))
        try:
            result = await work
        except Exception as error:
            self._raised(request, error)
            raise
        finally:
            self._call.reset(token)
        return self._returned(request, result)

    def _returned(self, request: Request, result: Any) -> Any:
        if not request._attempt:
            return result
        if request._retry is not None:
            raise request._retry
        if isinstance(result, AsyncResult):  # from ``return other.delay()``; this is how Celery stores it
            result = [[result.id, None], None]
        try:
            return None if self.ignore_result else storable(result, "result")
        except Exception as error:
            failures.add_note(error)
            raise

    def _raised(self, request: Request, error: Exception) -> None:
        """Raise the exception that ends the call, unless that is ``error`` itself."""
        if not request._attempt:
            self._autoretry(request, error)  # a test may have patched `retry`
            return
        try:
            if request._retry is None:
                self._retry_after(request, error)
        except Retry:
            raise
        except Exception as last:  # no retries are left
            failures.add_note(last)
            raise
        if request._retry is None:
            failures.add_note(error)
        elif request._retry is not error:
            raise request._retry

    def _retry_after(self, request: Request, error: Exception) -> None:
        is_patched = getattr(self.retry, "__func__", None) is not Task.retry  # a mock must not get a second call
        if not isinstance(error, RetryJob):
            self._autoretry(request, error)
        elif getattr(error, "use_attempt", True) and not is_patched:  # raised without `retry`, but limited like it
            self.retry(exc=error.__cause__, countdown=getattr(error, "delay", None), throw=False)

    def _autoretry(self, request: Request, error: Exception) -> None:
        """Call `retry` for an exception of ``autoretry_for``, with the options that Celery would give it."""
        if not isinstance(error, self.autoretry_for) or isinstance(error, RetryJob | FailJob):
            return
        options: dict[str, Any] = {}
        if self.retry_backoff:
            options["countdown"] = backoff(self.retry_backoff, request.retries)
        if request._max_retries is not None:
            options["max_retries"] = request._max_retries
        raise self.retry(exc=error, **options)

    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            advice = "a task has delay, delay_on_commit, apply_async, retry and request; node.jobs has more"
            raise unsupported.no_attribute("Task", name, unsupported.TASK, advice)


def _exception_classes(given: Any) -> tuple[type[BaseException], ...]:
    classes = tuple(given) if isinstance(given, Iterable) else (None,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in classes):
        raise ConfigError(f"autoretry_for is {given!r:.80}: it must be a tuple of exception classes, as in (OSError,)")
    return cast("tuple[type[BaseException], ...]", classes)


def _check_retries(number: Any) -> int | None:
    if number is None or (isinstance(number, int | float) and number >= 0):
        return None if number in (None, inf) else int(number)
    raise ConfigError(f"max_retries is {number!r:.80}: it must be 0 or more, or None for no limit")


def _timing(countdown: Any, eta: Any, expires: Any) -> dict[str, Any]:
    """Return the options of ``submit``. There, the seconds of ``expires`` count from the time when the job is due."""
    timing: dict[str, Any] = {}
    delay = 0.0
    if countdown:
        timing["delay"] = delay = max(0.0, seconds_until(countdown, "countdown"))
    elif eta:
        timing["at"] = moment(eta, "eta")
        delay = max(0.0, seconds_until(timing["at"], "eta"))
    if isinstance(expires, datetime | str):
        timing["expires"] = moment(expires, "expires")
    elif expires is not None:
        left = seconds_until(expires, "expires") - delay
        timing["expires"] = left if left > 0 else _LONG_AGO
    return timing


class _BindingDecorator(Protocol):
    def __call__(self, function: Callable[Concatenate[Any, P], R], /) -> Task[P, R]: ...


class _Decorator(Protocol):
    def __call__(self, function: Callable[P, R], /) -> Task[P, R]: ...


@overload
def shared_task(function: Callable[P, R], /, **options: Unpack[TaskOptions]) -> Task[P, R]: ...
@overload
def shared_task(*, bind: Literal[True], **options: Unpack[TaskOptions]) -> _BindingDecorator: ...
@overload
def shared_task(*, bind: Literal[False] = False, **options: Unpack[TaskOptions]) -> _Decorator: ...
def shared_task(function: Any = None, /, *, bind: bool = False, **options: Any) -> Any:
    """Make a function a `Task`, which has Celery's ``delay`` and ``apply_async`` and is a job: ``@shared_task``.

    - ``name``: by default the module and the name of the function.
    - ``queue``: for workers that take only some queues.
    - ``bind``: the function gets the task as its first argument, for ``self.retry`` and ``self.request``.
    - ``autoretry_for``: the exceptions that are retried. Otherwise a task is retried only if it calls ``retry``.
    - ``max_retries``, ``default_retry_delay``: by default 3, and 180 seconds. None allows any number.
    - ``retry_backoff``: an automatic retry waits a random time of up to so many seconds, doubled each time up to 600.
    - ``ignore_result``: the result is not stored, and ``get`` does not wait.
    - ``soft_time_limit``, ``time_limit``: the seconds after which the task gets `SoftTimeLimitExceeded`, and after
      which it is killed. With either, it runs in a child process of the worker.

    Raises `TypeError` for Celery's other options, with what to use instead, and `ConfigError` for invalid values.
    """
    others = {name: value for name, value in options.items() if name not in TaskOptions.__annotations__}
    advice = f"use @job, or one of bind, {', '.join(TaskOptions.__annotations__)}"
    unsupported.refuse_options("shared_task", others, unsupported.DECORATOR, advice)

    def decorate(function: Any) -> Task[Any, Any]:
        if isinstance(function, Task) or not inspect.isfunction(inspect.unwrap(function)):
            raise ConfigError(
                f"@shared_task is for a function, not for {function!r:.80}; options are keywords, as in name="
            )
        return Task(function, bind=bind, options=cast("TaskOptions", options))

    return decorate if function is None else decorate(function)
