"""Lazy exports: a package lists each public name once, and imports it when a program first uses it.

A package writes ordinary imports for type checkers, and lets `lazy_exports` serve the same names at run time::

    if TYPE_CHECKING:
        from clusterkit.topics.topic import Topic as Topic
    else:
        __getattr__, __dir__ = lazy_exports(__name__)

Those imports never run. At the first use of a name, `lazy_exports` parses them to learn which module has it, as the
lazy-loader package does with stub files. This keeps ``import clusterkit`` cheap: a program that needs only `HashRing`
does not load asyncio.

The rule is that every name of a ``from clusterkit... import`` in such a file is exported under its own name, except the
helpers that make the exports. So the file must not rename a name, or import a name for its own use. A static test
checks both.
"""

import sys
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cache
from importlib import import_module
from typing import Any


@cache
def exported_names(package: str) -> dict[str, str]:
    """Map each name that a package's ``__init__`` imports from clusterkit to the module that it is imported from."""
    return {
        name: module
        for module, names in _imports(package)
        if module.startswith("clusterkit") and not module.startswith("clusterkit.importing.")
        for name in names
    }


def _imports(package: str) -> list[tuple[str, Sequence[str]]]:
    """Return the module and the names of each ``from ... import`` statement in a package's ``__init__``."""
    loader: Any = sys.modules[package].__loader__
    if (source := loader.get_source(package)) is None:  # a bundle, such as PyInstaller's, has only compiled files
        from modulefinder import ModuleFinder  # noqa: PLC0415

        found: Any = ModuleFinder().scan_opcodes(loader.get_code(package))
        return [(details[1], details[0] or ()) for kind, details in found if kind == "absolute_import"]
    import ast  # noqa: PLC0415 - not needed until a name is looked up

    statements = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.ImportFrom)]
    return [(statement.module or "", [alias.name for alias in statement.names]) for statement in statements]


def lazy_exports(
    package: str, *, optional: Collection[str] = (), at_run_time: Mapping[str, str] | None = None
) -> tuple[Callable[[str], Any], Callable[[], list[str]]]:
    """Return the ``__getattr__`` and ``__dir__`` functions of a package.

    `dir` lists only the exported names, and none of the package's own imports or loaded modules.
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

    def names() -> list[str]:
        return sorted({*exported_names(package), *(name for name in namespace if name.startswith("__"))})

    return load, names
