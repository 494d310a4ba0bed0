"""Lazy exports: a package lists each public name once, and imports it when a program first uses it.

A package writes ordinary imports for type checkers, and lets `lazy_exports` serve the same names at run time::

    if TYPE_CHECKING:
        from clusterkit.topics.topic import Topic as Topic
    else:
        __getattr__, __dir__ = lazy_exports(__name__)

This keeps ``import clusterkit`` cheap: a program that needs only `HashRing` does not load asyncio.
"""

import sys
from collections.abc import Callable, Collection, Mapping
from functools import cache
from importlib import import_module
from typing import Any


@cache
def exported_names(package: str) -> dict[str, str]:
    """Map each name that a package's ``__init__`` imports from clusterkit to the module that it is imported from.

    This reads the compiled code, as `modulefinder` does, so it also works in a bundle that has no source files.
    """
    import dis  # noqa: PLC0415 - not needed until a name is looked up

    loader: Any = sys.modules[package].__loader__
    names, module = {}, ""
    for instruction in dis.get_instructions(loader.get_code(package)):
        if instruction.opname == "IMPORT_NAME":
            module = instruction.argval
        elif instruction.opname == "IMPORT_FROM" and module.startswith("clusterkit"):
            names[instruction.argval] = module
    return {name: module for name, module in names.items() if name not in ("lazy_exports", "FormerPaths")}


def lazy_exports(
    package: str, *, optional: Collection[str] = (), at_run_time: Mapping[str, str] | None = None
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` functions of a package.

    ``optional`` names need an extra, so they are left out of ``__all__``, as are subpackages. ``at_run_time`` maps
    names to the modules that provide them, where that differs from what type checkers are told.
    """
    namespace = vars(sys.modules[package])

    def load(name: str) -> Any:
        modules = exported_names(package) | dict(at_run_time or {})
        if name == "__all__":
            value: Any = sorted(name for name, module in modules.items() if name not in optional and module != package)
        elif name not in modules:
            raise AttributeError(f"module {package!r} has no attribute {name!r}")
        elif modules[name] == package:
            value = import_module(f"{package}.{name}")
        else:
            value = getattr(import_module(modules[name]), name)
        namespace[name] = value
        return value

    return load, lambda: sorted({*namespace, *exported_names(package)})
