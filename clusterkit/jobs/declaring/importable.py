"""How a fresh interpreter finds the function of a job."""

import pickle
from collections.abc import Callable
from typing import Any, NamedTuple

from clusterkit.core.processes.program import main_module
from clusterkit.errors import ConfigError

FINDER = "__clusterkit_find__"
"""The attribute for a function that cannot be imported by name. It holds a picklable callable that returns it."""


class Importable(NamedTuple):
    """A function by its name. Import ``module`` before `load`."""

    module: str
    packed: bytes
    is_finder: bool

    def load(self) -> Any:
        """Return the function."""
        found = pickle.loads(self.packed)  # noqa: S301 - from the worker that has started this process
        return found() if self.is_finder else found


def importable(function: Callable[..., Any]) -> Importable:
    """Return a reference to a job's function for another process. Raises `ConfigError` if it cannot be imported."""
    finder = getattr(function, FINDER, None)
    try:
        packed = pickle.dumps(finder or function)
    except (pickle.PicklingError, AttributeError, TypeError) as error:
        raise ConfigError(
            f"a spawned process has to import {function.__qualname__} by name: define it at the top level of a module,"
            " and keep it under its own name"
        ) from error
    if function.__module__ == "__main__" and not main_module():
        raise ConfigError(
            f"a spawned process cannot import {function.__qualname__} from an interactive session or a"
            " package's __main__.py: move it into a module"
        )
    return Importable(function.__module__, packed, finder is not None)
