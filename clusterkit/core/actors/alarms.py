"""`alarm`, the decorator for methods that handle the alarms of an actor by key.

An alarm is saved under a tag, with nothing about its handler. So an alarm that was set by an earlier version of a
program reaches the `alarm` method that has its tag, and otherwise ``handle_info``.
"""

from collections.abc import Callable
from typing import Any, NamedTuple, TypeVar, overload

from clusterkit.core.actors.handlers import check_method, check_override
from clusterkit.core.actors.parameters import fits
from clusterkit.errors import ConfigError

F = TypeVar("F", bound=Callable[[Any], Any])
_TAG = "__clusterkit_alarm__"


class AlarmDue(NamedTuple):
    """The signal that runs the `alarm` method with this name."""

    method: str


@overload
def alarm[F: Callable[[Any], Any]](function: F, /) -> F: ...
@overload
def alarm(tag: str = ..., /, *, thread: bool = False) -> Callable[[F], F]: ...
def alarm(given: Any = "", /, *, thread: bool = False) -> Any:
    """Mark a method of an actor by key as the handler of an alarm, which `GenServer.set_alarm` sets.

    The method takes only ``self``, and other actors cannot call it. If it fails, its changes are discarded and the
    alarm is tried again later. With ``thread=True`` it is a plain ``def`` that runs in a thread.

    The alarm's tag is the name of the method. To rename the method without losing saved alarms, keep the tag:
    ``@alarm("expire")``. Raises `TypeError` for a method that cannot handle an alarm.

    The number of failures is saved with the alarm. If the failed handler has changed the state, or the error is in
    ``crash_on``, the actor restarts from its saved state. Queued calls go to the new instance, but unfinished
    concurrent handlers and deferred replies fail with `ServerDown`.

    Only ``concurrent`` handlers run while an alarm's handler does. If both have changed fields, their replies wait for
    the alarm, so that half of its changes are never saved. So in a slow alarm, wait first and change the fields last.
    """

    def mark(function: Any, tag: str = "") -> Any:
        method = check_method(function, "alarm", thread=thread)
        if not fits(function, [None], {}):
            raise TypeError(f"@alarm {function.__qualname__} must take only self: keep its data in the actor's fields")
        setattr(method, _TAG, tag or function.__name__)
        return method

    return (lambda function: mark(function, given)) if isinstance(given, str) else mark(given)


def alarms_of(cls: type, reserved: frozenset[str]) -> dict[str, str]:
    """Return the names of the `alarm` methods of a class and its bases, by tag. Raises `TypeError`."""
    methods: dict[str, str] = {}
    marked: dict[str, Any] = {}  # the last decorated function under each name
    for base in reversed(cls.__mro__):
        own: dict[str, str] = {}
        for name, function in vars(base).items():
            if isinstance(tag := getattr(function, _TAG, None), str):
                if name in reserved:
                    raise TypeError(f"{cls.__qualname__}.{name}: the name {name!r} is reserved by GenServer")
                if own.setdefault(tag, name) != name:
                    raise TypeError(f"{cls.__qualname__}: {own[tag]} and {name} both handle the alarm {tag!r}")
                marked[name] = function
        methods |= own
    for name, function in marked.items():
        check_override(cls, name, function)
    return methods


def tag_of(handler: object, methods: dict[str, str]) -> str:
    """Return the tag of an alarm. ``handler`` is the tag itself, or an `alarm` method that ``methods`` lists."""
    if isinstance(handler, str):
        return handler
    name = getattr(handler, "__name__", None)  # an override need not repeat the decorator
    for tag, method in reversed(methods.items()):
        if method == name:
            return tag
    raise ConfigError(f"the tag of an alarm must be a str or an @alarm method of this actor, not {handler!r:.80}")
