"""Takes the context of some code from a child process to the parent, which logs on its behalf.

A `contextvars.Context` cannot be pickled. So each variable travels under the name that it has in a module, and each
value is pickled alone: a value that cannot travel does not affect the others.
"""

import io
import pickle
import sys
from contextlib import suppress
from contextvars import Context, ContextVar, copy_context
from functools import lru_cache
from types import ModuleType
from typing import Any, NamedTuple

from clusterkit.base.trackers import Tracked

_MAX_VARIABLE = 65_536  # bytes; it is sent with every record
_MAX_DEPTH = 10
_LOCAL = ("sentry_sdk", "opentelemetry", "clusterkit.jobs", "decimal")  # modules whose objects belong to one process


class Surroundings(NamedTuple):
    """The context variables, the span and the Sentry scope of some code."""

    variables: dict[tuple[str, str], bytes]
    """The pickled values, by the module and the global name of their variables."""
    tracked: bytes

    @classmethod
    def here(cls, *, with_sentry: bool = True) -> "Surroundings":
        """Describe the current context."""
        variables = {}
        for variable, value in copy_context().items():
            with suppress(Exception):
                is_local = type(value).__module__.startswith(_LOCAL) or variable.name.startswith("clusterkit.")
                if (
                    not is_local
                    and (place := _place_of(variable))
                    and len(packed := pickle.dumps(value)) <= _MAX_VARIABLE
                ):
                    variables[place] = packed
        return cls(variables, pack(tuple(Tracked.here(with_sentry=with_sentry))))

    def restore(self, base: Context) -> Context:
        """Return a copy of a context of the parent, with these surroundings."""
        context = base.copy()
        for (module, name), packed in self.variables.items():
            with suppress(Exception):
                context.run(vars(sys.modules[module])[name].set, unpack(packed))
        with suppress(Exception):
            context.run(Tracked(*unpack(self.tracked)).restore)
        return context


@lru_cache(maxsize=1_024)
def _place_of(variable: ContextVar[Any]) -> tuple[str, str] | None:
    """Return the module and the name of a global that holds a context variable.

    The first match counts, because modules that were imported early are the likeliest to be in the parent too.
    """
    for module_name, module in sys.modules.copy().items():
        if issubclass(type(module), ModuleType):
            for name, value in object.__getattribute__(module, "__dict__").copy().items():  # loads no lazy module
                if value is variable:
                    return module_name, name
    return None


def pack(value: object) -> bytes:
    """Pickle a value. The parts of it that cannot be pickled become their text."""
    try:
        return pickle.dumps(value)
    except Exception:  # noqa: BLE001 - the value's own methods may raise anything
        return pickle.dumps(_picklable(value, _MAX_DEPTH))


def _picklable(value: Any, depth: int) -> Any:
    with suppress(Exception):
        pickle.dumps(value)
        return value
    if depth and isinstance(value, dict):
        return {_picklable(key, 0): _picklable(item, depth - 1) for key, item in value.items()}
    if depth and isinstance(value, (list, tuple)):
        items = [_picklable(item, depth - 1) for item in value]
        return items if isinstance(value, list) else tuple(items)
    return text_or_type(value)


def text_or_type(value: object) -> str:
    """Return the text of a value, or the name of its class if it has none."""
    try:
        return str(value)
    except Exception:  # noqa: BLE001 - as above
        return f"<{type(value).__qualname__}>"


def unpack(packed: bytes) -> Any:
    """Unpickle a value of a child. Raises an exception if that would need a module that the parent has not imported."""
    return _Unpickler(io.BytesIO(packed)).load()


class _Unpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str, /) -> Any:
        if module not in sys.modules and module.partition(".")[0] not in sys.stdlib_module_names:
            raise pickle.UnpicklingError(f"the parent has not imported {module}")
        return super().find_class(module, name)
