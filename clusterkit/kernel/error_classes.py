"""Find a class of exceptions by name among the loaded modules, and create an exception without running its own code.

A name from the wire imports nothing, and creates nothing but exceptions.
"""

from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from typing import Any

from clusterkit.core.foreign_errors import args_of, set_args, set_state
from clusterkit.core.module_names import find_module

_HEAP_TYPE = 1 << 9  # a flag of classes that are made while the program runs


def find_class(name: str) -> type[Exception] | None:
    """Find a class of exceptions by ``module:qualified.name``, in a module that is loaded."""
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
    """Find a class that its module keeps under another name, as `signal.ItimerError`, or in a tuple, as `dbm.error`."""
    for value in list(names.values()):
        for each in value if type(value) is tuple else (value,):
            if _is_exception(each) and each.__qualname__ == own_name:
                return each  # type: ignore[no-any-return]
    return None


def make(kind: type[Exception], args: Sequence[Any], state: dict[str, Any], *, bare: bool = False) -> Exception:
    """Create an exception without calling the ``__init__`` of its class.

    The ``__init__`` of its builtin base is called, unless the class itself did not call it (``bare``).
    """
    base = builtin_base(kind)
    error: Exception
    try:
        error = base.__new__(kind, *args)
    except TypeError:  # a compiled class has a constructor of its own, that of pydantic's errors has a name too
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
    """Return the arguments for `make`; for a compiled class with its own constructor (pydantic's), those that pickle uses."""
    maker = getattr(type(error).__new__, "__self__", None)
    if isinstance(maker, type) and maker.__flags__ & _HEAP_TYPE:
        return tuple(error.__reduce__()[1])
    return args_of(error)
