"""Module names that mean the same on all nodes.

A module that runs as a script has the name ``__main__`` in its own process, and ``bank`` in a process that imports it.
Nodes use the second name for its classes: the stem of the file, or the argument of ``python -m``.
"""

import sys
from pathlib import PurePath
from types import ModuleType

SCRIPTS = ("__main__", "__mp_main__")
"""The names of the main module. The second is its name in a process of `multiprocessing`."""


def shared_name(module: str) -> str:
    """Return the name under which other nodes import a module.

    >>> shared_name("shop.prices")
    'shop.prices'
    """
    if module not in SCRIPTS:
        return module
    script = sys.modules.get(module)
    spec, file = getattr(script, "__spec__", None), getattr(script, "__file__", None)
    if spec is not None:
        return str(spec.name)
    return PurePath(file).stem if file else module


def find_module(name: str) -> ModuleType | None:
    """Find a loaded module by its shared name; None when it is not loaded. Imports nothing."""
    found = sys.modules.get(name)
    if found is None:
        found = next((sys.modules.get(own) for own in SCRIPTS if shared_name(own) == name), None)
    return found
