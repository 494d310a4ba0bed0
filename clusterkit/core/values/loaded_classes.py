"""Names classes, and finds the class that a message or stored data names, where no annotation says which it is.

Only classes that the program has already loaded are found. A name never causes an import.
"""

import sys
from collections.abc import Callable
from importlib.machinery import PathFinder
from importlib.util import find_spec
from typing import Any, TypeGuard

from clusterkit.base.module_names import find_module, shared_name
from clusterkit.base.stored_names import as_present, present_module, stored_module


def home_of(kind: type, separator: str = ".") -> str:
    """Return the name by which a class is sent. For an exception, pass a colon as the ``separator``."""
    return f"{stored_module(shared_name(kind.__module__), kind.__qualname__)}{separator}{kind.__qualname__}"


def class_at(home: str) -> type | None:
    """Return the class that a loaded module has under a name such as ``shop.models.Line``.

    >>> class_at("importlib.machinery.PathFinder") is PathFinder, class_at("nowhere.Line")
    (True, None)
    """
    parts = home.split(".")
    for length in range(len(parts) - 1, 0, -1):
        if isinstance(found := defined_as(".".join(parts[:length]), ".".join(parts[length:])), type):
            return found
    return None


def defined_as(module: str, name: str) -> Any:
    """Return what a loaded module has under a qualified name, or None. A redefinition replaces the old object."""
    found: Any = find_module(present_module(module, name))
    for part in name.split("."):
        found = getattr(found, "__dict__", {}).get(part)  # a module's `__getattr__` may import
    return found


def exception_at(name: str) -> type[Exception] | None:
    """Return the exception class that a loaded module has under a name such as ``shop.errors:Declined``.

    The module may also keep it under another name (`signal.ItimerError`), or in a tuple (`dbm.error`).
    """
    module, _, path = name.partition(":")
    found = defined_as(module, path)
    if _is_exception(found):
        return found
    for value in list(getattr(find_module(module), "__dict__", {}).values()):
        for candidate in value if type(value) is tuple else (value,):
            if _is_exception(candidate) and candidate.__qualname__ == path:
                return candidate
    return None


def _is_exception(found: Any) -> TypeGuard[type[Exception]]:
    return isinstance(found, type) and issubclass(found, Exception)


def former_module(home: str, kind: type) -> str:
    """Return the module part of the qualified name ``home``, or "" if ``home`` does not end in the class's name."""
    module = home.removesuffix(f".{kind.__qualname__}")
    return "" if module == home else module


def find_class(home: str, fits: Callable[[type], bool], user: str = "") -> type | None:
    """Return the class that once had the qualified name ``home``, or None.

    If the class has moved, look for the only loaded class of the same name for which ``fits`` returns True. If there
    are several such classes, choose the class that the module ``user`` has defined or imported.
    """
    if (found := class_at(home)) is not None:
        return found
    named = {home_of(kind): kind for kind in all_classes() if former_module(home, kind) and fits(kind)}
    if home in named and find_module(former_module(home, named[home])):  # it is defined in a function, for example
        return named[home]
    moved = [
        class_at(name) or kind
        for name, kind in named.items()
        if not name.startswith("clusterkit.") and (class_at(name) or "<locals>" in name)
    ]
    moved = [kind for kind in moved if defined_as(user, kind.__qualname__) is kind] or moved
    return moved[0] if len(moved) == 1 and not is_unimported(former_module(home, moved[0])) else None


def all_classes(root: type = object) -> list[type]:
    """Return ``root`` and all its subclasses.

    If two classes have the same bases, the class that was defined later comes later in the list.
    """
    classes, seen = [root], set()
    for kind in classes:
        subclasses: list[type] = type.__subclasses__(kind)
        for subclass in subclasses:
            if id(subclass) not in seen and type(getattr(subclass, "__module__", None)) is str:
                seen.add(id(subclass))
                classes.append(subclass)
    return classes


def is_unimported(module: str) -> bool:
    """Return whether a module exists, but has not been imported. Neither it nor its packages are imported for this."""
    if find_module(module := as_present(module)) is not None:
        return False
    name, *inner = module.split(".")
    try:
        spec = sys.modules[name].__spec__ if name in sys.modules else find_spec(name)
        for part in inner:
            path = spec and spec.submodule_search_locations
            spec = PathFinder.find_spec(part, list(path)) if path else None
    except ImportError, ValueError, AttributeError:
        return False
    return spec is not None
