"""Reads an exception into a `Description`, and rebuilds an exception without running its ``__init__``.

Two formats are written from a description, and both must stay as they are: one for other nodes and processes
(`clusterkit.core.kernel.exceptions`), and one for the history of a job (`clusterkit.jobs.running.step_failures`).
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from clusterkit.base.foreign_errors import args_of, notes_of, set_args, set_state, state_of, text_of
from clusterkit.core.values.loaded_classes import home_of
from clusterkit.core.values.payload import is_far_too_large
from clusterkit.errors import MessageTooLarge

_HEAP_TYPE = 1 << 9  # the type flag of classes created at run time
ITSELF = object()
"""Stands for an exception in a list among its own attributes, such as Django's ``error_list``."""


class Description(NamedTuple):
    """The parts of one exception that may be sent or stored. The methods run code of its class, which may raise."""

    error: BaseException
    text: str
    notes: list[str]
    attributes: dict[str, Any]
    group: dict[str, Any]
    """The ``message`` and the ``exceptions`` of a group; empty for any other exception."""

    @property
    def members(self) -> tuple[BaseException, ...]:
        """The exceptions in a group."""
        return tuple(self.group.get("exceptions", ()))

    def arguments(self) -> tuple[Any, ...]:
        """Return the arguments for `make`, without the members of a group."""
        if self.group:
            return (self.group["message"],)
        maker = getattr(type(self.error).__new__, "__self__", None)
        if isinstance(maker, type) and maker.__flags__ & _HEAP_TYPE:  # compiled, with its own constructor (pydantic)
            return tuple(self.error.__reduce__()[1])
        return args_of(self.error)

    def lineage(self) -> list[str]:
        """Return the names of the exception's class and of its base classes."""
        return [home_of(kind, ":") for kind in type(self.error).__mro__ if issubclass(kind, Exception)]


def describe(error: BaseException) -> Description:
    """Describe an exception. Never raises, whatever its class does (`clusterkit.base.foreign_errors`)."""
    # A value that repeats its own parts may be too large to be ever printed or walked.
    if is_far_too_large(args_of(error)):
        error = MessageTooLarge(f"the arguments of {home_of(type(error))} are too large to be sent")
    return Description(error, text_of(error), notes_of(error), attributes_of(error), group_fields(error))


def attributes_of(error: BaseException) -> dict[str, Any]:
    """Return the attributes of an exception, with an unsendable object in place of any that is far too large."""
    return {name: object() if is_far_too_large(value) else value for name, value in state_of(error).items()}


def group_fields(error: BaseException) -> dict[str, Any]:
    """Return the ``message`` and ``exceptions`` of an exception group, or an empty dict for any other exception."""
    if not issubclass(type(error), BaseExceptionGroup):
        return {}
    return {name: vars(BaseExceptionGroup)[name].__get__(error) for name in ("message", "exceptions")}


def make(kind: type[Exception], args: Sequence[Any], state: dict[str, Any], *, bare: bool = False) -> Exception:
    """Create an exception without calling the ``__init__`` of its class.

    The ``__init__`` of its builtin base is called, unless the class itself did not call it (``bare``).
    """
    base = builtin_base(kind)
    error: Exception
    try:
        error = base.__new__(kind, *args)
    except TypeError:  # a compiled class has its own constructor; pydantic's is `from_exception_data`
        error = getattr(kind, "from_exception_data", partial(kind.__new__, kind))(*args)
    if not bare:
        with suppress(Exception):
            base.__init__(error, *args)
    set_args(error, tuple(args))
    for name, value in state.items():
        set_state(error, name, replaced(value, ITSELF, error))
    return error


def replaced(value: Any, old: object, new: object) -> Any:
    """Return a list with ``new`` in place of ``old``. Any other value is returned as it is."""
    return [new if item is old else item for item in value] if type(value) is list else value


def builtin_base(kind: type[BaseException]) -> type[BaseException]:
    """Return the nearest base class written in C, whose constructor sets the fields that C code reads."""
    while kind.__flags__ & _HEAP_TYPE:
        kind = kind.__base__  # type: ignore[assignment]
    return kind


def stand_in(module: str, name: str, bases: Sequence[type], text: Callable[[Any], str] | None = None) -> Any:
    """Create an exception class with another class's qualified name. ``text`` becomes its ``__str__``."""
    own: dict[str, Any] = {"__module__": module, "__qualname__": name}
    if text is not None:
        own["__str__"] = text
    return type(name.rpartition(".")[2], tuple(bases), own)
