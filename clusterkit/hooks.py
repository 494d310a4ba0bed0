"""Hooks that run when a message or a job is sent, and around its handler or attempt. See docs/operations/tracing.md.

A hook takes a `Work`, and returns a context manager or None. Hooks belong to the process, not to a node. They are
entered in the order of their registration, and left in reverse.

Rules:

- An exception from a hook counts as an exception from the code that the hook surrounds: the message is not sent, or the
  handler or attempt fails. A hook sees that code's exception, but cannot suppress it.
- When a job begins to wait, its hooks see a `BaseException`. A hook with ``on_wait="return"`` sees an ordinary exit.
- clusterkit's own messages get no hooks.
"""

import inspect
import logging
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import dataclass, field
from functools import partial
from types import TracebackType
from typing import Any, Final, Literal, NamedTuple

from clusterkit.errors import ConfigError, UsageError

logger = logging.getLogger("clusterkit.jobs")

MAX_HEADERS: Final = 16
MAX_HEADER_BYTES: Final = 2_048
"""The limit on all names and values of one message or job together, in UTF-8."""

_SENT = ("call", "cast", "job")
_HANDLED = (*_SENT, "info")


@dataclass(slots=True)  # not frozen, which would make it three times as slow to create
class Work:
    """The message, job or step that is being sent or run, as a hook sees it.

    A value from ``ref.send``, a timer and an alarm have the kind "info" and the name "handle_info". They have no
    headers, and neither has a step.
    """

    kind: str
    """One of "call", "cast", "info" (which includes timers and alarms), "job" and "step"."""
    name: str
    """The name of the handler, the job or the step."""
    owner: str = ""
    """The class of the actor, or the name of the job that a step belongs to."""
    id: str = ""
    """The name or key of the actor, or the id of the job."""
    attempt: int = 0
    """For a running job, the number of the attempt, starting at 1."""
    headers: dict[str, str] = field(default_factory=dict)
    """The map that travels with the message or job. `on_send` hooks fill it, and `around` hooks read it."""
    task: str = ""
    """The path of the Django task, if the job runs one."""


Hook = Callable[[Work], AbstractContextManager[Any] | None]
Headers = dict[str, str] | None
OnWait = Literal["raise", "return"]


class Registered(NamedTuple):
    """A hook with its options. Not part of the public interface."""

    hook: Hook
    on_wait: OnWait | None = None


# The hooks by kind of work. A kind without hooks has no entry. Tuples are replaced, so other threads need no lock.
SENDING: Final[dict[str, tuple[Registered, ...]]] = {}
RUNNING: Final[dict[str, tuple[Registered, ...]]] = {}
FAILING: Final[set[Callable[[Work, BaseException], AbstractContextManager[Any]]]] = set()
"""For clusterkit's own adapters; see `failing`."""
_TRACING: Final = {"traceparent", "tracestate", "baggage", "sentry-trace"}


def on_send[H: Hook](hook: H, *, kinds: Collection[str] = _SENT) -> H:
    """Call ``hook(work)`` in the sender's context for each call, cast and job, so that it can fill ``work.headers``.

    If the hook returns a context manager, that context manager surrounds the sending, and for a call also the wait for
    the reply.

    If the hook raises, nothing is sent, and the sender gets the exception.
    """
    _register(SENDING, Registered(hook), kinds, _SENT)
    return hook


def around[H: Hook](hook: H, *, kinds: Collection[str] = _HANDLED, on_wait: OnWait | None = None) -> H:
    """Enter the context manager ``hook(work)`` around each handler and each attempt of a job.

    The hook runs in the task, thread or process of the handler or job, and context variables that it sets end with that
    function. ``kinds`` selects the work; steps are included only if ``kinds`` has "step".

    ``on_wait`` says how a job that begins to wait leaves the hook: with a `BaseException` ("raise"), or as if its function
    had returned ("return"), so that a transaction commits. Without ``on_wait``, the hook sees the exception, and the
    worker logs one warning.

    The work that a handler passes to ``defer`` gets the hooks again, with the same headers. ``init``, ``terminate`` and
    the tasks of ``create_task`` get none.

    If the hook raises, before or after the function or when its job waits, a caller gets the exception, the handler of
    a cast crashes its actor, and an attempt fails. A hook sees the function's exception, but cannot suppress it. For a
    job, that includes arguments that do not fit and a result that cannot be stored.
    """
    if on_wait not in (None, "raise", "return"):
        raise ConfigError(f"on_wait is {on_wait!r:.80}: it must be 'raise' or 'return'")
    _register(RUNNING, Registered(hook, on_wait), kinds, (*_HANDLED, "step"))
    return hook


def remove(hook: Hook) -> None:
    """Unregister a hook, if it is registered. Work that has begun is not affected."""
    for table in (SENDING, RUNNING):
        for kind, hooks in list(table.items()):
            if others := tuple(other for other in hooks if other.hook != hook):
                table[kind] = others
            else:
                del table[kind]


def mark_tracing(*names: str) -> None:
    """Mark headers that only trace where work came from, such as a request id, and do not change what the work does.

    Calls of a unique job that differ only in such headers become one job. Call this in every process that enqueues.
    """
    if not all(isinstance(name, str) for name in names):
        raise ConfigError(f"the names of headers are {names!r:.80}: give each as a string")
    _TRACING.update(name.lower() for name in names)


def _register(
    table: dict[str, tuple[Registered, ...]], new: Registered, kinds: Collection[str], known: Collection[str]
) -> None:
    hook = new.hook
    checks = (inspect.iscoroutinefunction, inspect.isgeneratorfunction, inspect.isasyncgenfunction)
    if not callable(hook) or any(check(hook) for check in checks) or inspect.isasyncgenfunction(inspect.unwrap(hook)):
        raise ConfigError(f"{hook!r:.80} cannot be a hook: use a plain `def`, with @contextmanager if it yields")
    if isinstance(kinds, str) or not kinds or not set(kinds) <= set(known):
        raise ConfigError(f"kinds is {kinds!r:.80}: it must be a list with some of {', '.join(known)}")
    for kind in kinds:
        if all(other.hook != hook for other in table.get(kind, ())):
            table[kind] = (*table.get(kind, ()), new)
        elif new.on_wait is not None:
            table[kind] = tuple(new if other.hook == hook else other for other in table[kind])


# -- for the code that sends and runs


@dataclass(slots=True)
class Wait:
    """Tells the hooks of an attempt whether its job has begun to wait, and records how the hooks have ended then."""

    has_begun: Callable[[], bool]
    undecided: tuple[str, ...] = ()
    """The names of the hooks that have seen the wait as an exception because they have no ``on_wait``."""
    has_failed: bool = False
    """Whether a hook that sees the wait as an ordinary exit has raised, as when a commit fails."""


def without_tracing(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    """Return the names and values of the headers that may change what work does, in sorted order."""
    return sorted(header for header in headers.items() if header[0].lower() not in _TRACING)


def sending(work: Work) -> AbstractContextManager[dict[str, str]]:
    """Run the `on_send` hooks around a block, which gets the headers to send. Invalid headers raise `UsageError`."""
    hooks = SENDING.get(work.kind)
    return _Entered((*hooks, Registered(_check)), work) if hooks else nullcontext(work.headers)


def running(
    work: Work, normal: tuple[type[BaseException], ...] = (), wait: Wait | None = None
) -> AbstractContextManager[Any]:
    """Return a context manager that runs the `around` hooks around a block.

    The caller must use it in a `contextvars.Context` that is discarded when ``work`` ends.

    To the hooks, the ``normal`` exceptions look like a return.
    """
    return _Entered(hooks, work, normal, wait) if (hooks := RUNNING.get(work.kind)) else nullcontext()


def failing(work: Work, error: BaseException) -> AbstractContextManager[Any]:
    """Return the block in which a worker reports a failed attempt, in a copy of the function's context.

    The `around` hooks may never see that failure: a thread can outlive its timeout, and a child process can be killed.
    """
    stack = ExitStack()
    for adapter in tuple(FAILING):
        try:
            stack.enter_context(adapter(work, error))
        except Exception:  # the outcome must be recorded anyway
            logger.exception("the failure of a job could not be reported to %s", adapter.__module__)
    return stack


class _Entered:
    """Nests the hooks. An `ExitStack` would assign to the attributes of a hook's exception, which its class may refuse."""

    def __init__(
        self,
        hooks: tuple[Registered, ...],
        work: Work,
        normal: tuple[type[BaseException], ...] = (),
        wait: Wait | None = None,
    ) -> None:
        self._hooks, self._work, self._normal, self._wait = hooks, work, normal, wait
        self._managers: list[tuple[Registered, Any]] = []

    def __enter__(self) -> Any:
        try:
            for entry in self._hooks:
                manager: Any = entry.hook(self._work)
                if hasattr(manager, "__enter__"):
                    manager.__enter__()
                    self._managers.append((entry, manager))
                elif hasattr(manager, "__aenter__") or inspect.isawaitable(manager):
                    raise UsageError(
                        f"the hook {entry.hook!r:.80} returned {manager!r:.80}: hooks cannot be asynchronous"
                    )
        except BaseException as error:
            self._unwind(error, None)
            raise
        return dict(self._work.headers)

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._unwind(error, self._wait if self._wait is not None and self._wait.has_begun() else None)

    def _unwind(self, error: BaseException | None, wait: Wait | None) -> None:
        """Leave the hooks that were entered. If one of them raises, the others see that exception."""
        while self._managers:
            entry, manager = self._managers.pop()
            is_ordinary = wait is not None and entry.on_wait == "return"
            if wait is not None and error is not None and entry.on_wait is None:
                wait.undecided += (_name_of(entry.hook),)
            try:
                if error is None or is_ordinary or issubclass(type(error), self._normal):
                    manager.__exit__(None, None, None)
                else:
                    _leave_with(manager, error, error.__traceback__)
            except BaseException as raised:
                if wait is not None and is_ordinary:
                    wait.has_failed = True
                self._unwind(raised, None if is_ordinary else wait)
                raise


def _leave_with(manager: Any, error: BaseException, trace: TracebackType | None) -> None:
    """Call a hook's ``__exit__`` with an exception, and ignore the result, so that the hook cannot suppress it."""
    try:
        manager.__exit__(type(error), error, trace)
    except BaseException as raised:
        if raised is not error and not _is_refusal(raised, error):
            raise
        BaseException.with_traceback(error, trace)


def _is_refusal(raised: BaseException, error: BaseException) -> bool:
    """Return whether ``raised`` only means that ``error`` is frozen, and `contextlib` could not set its traceback."""
    try:
        error.__traceback__ = error.__traceback__
    except Exception as refusal:  # noqa: BLE001 - its class may raise anything
        return type(raised) is type(refusal) and raised.args == refusal.args
    return False


def _name_of(hook: Any) -> str:
    """Name a hook without its ``repr``, which could show the password of a database."""
    hook = hook.func if isinstance(hook, partial) else hook
    named = hook if hasattr(hook, "__qualname__") else type(hook)
    return f"{named.__module__}.{named.__qualname__}"


def _check(work: Work) -> None:
    if problem := header_problem(work.headers):
        raise UsageError(f"the headers for {work.name!r:.80} cannot be sent: {problem}. Change the on_send hook")


def header_problem(headers: object) -> str:
    """Return why a value is not a valid map of headers, or an empty string."""
    if type(headers) is not dict:
        return "they are not a map"
    try:
        size = sum(len(str.encode(name)) + len(str.encode(value)) for name, value in headers.items())
    except TypeError, UnicodeError:
        return "each name and value must be a string that UTF-8 can encode"
    if len(headers) > MAX_HEADERS or size > MAX_HEADER_BYTES:
        return f"{len(headers)} headers have {size:,} bytes, and the limit is {MAX_HEADERS} with {MAX_HEADER_BYTES:,}"
    return ""


async def send_message(work: Work, send: Callable[..., Awaitable[Any]], *message: Any) -> Any:
    """Await ``send(*message, headers=...)`` inside the `on_send` hooks."""
    with sending(work) as headers:
        return await send(*message, headers=headers)
