"""Finds the objects of a class, such as the connections that a fork has inherited, and keeps objects alive."""

import ctypes
import gc
from typing import Any


def instances(*classes: type) -> list[Any]:
    """Return all objects of some classes and their subclasses."""
    kinds = list(classes)
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [found for found in gc.get_referrers(*kinds) if type(found) in kinds]


def keep_forever(value: object) -> None:
    """Keep an object from being finalized, even when the interpreter exits."""
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(value))
