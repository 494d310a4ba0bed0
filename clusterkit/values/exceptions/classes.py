"""Finds an exception class by name among the loaded modules, and instantiates it without running its ``__init__``.

A name received from the wire never causes an import, and can only create an exception.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from clusterkit.core.foreign_errors import args_of, set_args, set_state
from clusterkit.core.module_names import find_module

_HEAP_TYPE = 1 << 9  # the type flag of classes created at run time


def find_class(name: str) -> type[Exception] | None:
    """Find an exception class by ``module:qualified.name`` in a module that is already loaded."""
    module_name, _, path = name.partition(":")
    if (module := find_module(module_name)) is None:
        return None
    found: Any = module
    for part in path.split("."):
        found = vars(found).get(part) if hasattr(found, "__dict__") else None
    return found if _is_exception(found) else _renamed(vars(module), path)


def _is_exception(found: Any) -> bool:
    return isinstance(found, type) and issubclass(found, Exception)


def _renamed(names: dict[str, Any], own_name: str) -> type[Exception] | None:
    """Find a class that its module stores under another name (`signal.ItimerError`) or in a tuple (`dbm.error`)."""
    for value in list(names.values()):
        for candidate in value if type(value) is tuple else (value,):
            if _is_exception(candidate) and candidate.__qualname__ == own_name:
                return candidate  # type: ignore[no-any-return]
    return None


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
        set_state(error, name, value)
    return error


def builtin_base(kind: type[BaseException]) -> type[BaseException]:
    """Return the nearest base class written in C, whose constructor sets the fields that C code reads."""
    while kind.__flags__ & _HEAP_TYPE:
        kind = kind.__base__  # type: ignore[assignment]
    return kind


def constructor_args(error: BaseException) -> tuple[Any, ...]:
    """Return the arguments for `make`. A compiled class with its own constructor (pydantic) uses pickle's arguments."""
    maker = getattr(type(error).__new__, "__self__", None)
    if isinstance(maker, type) and maker.__flags__ & _HEAP_TYPE:
        return tuple(error.__reduce__()[1])
    return args_of(error)
