"""Reads the parameters of handlers and other user functions without evaluating their annotations.

Annotations are evaluated when they are read. While a class is being created, its own name and later
names in the module are still undefined, and names imported only for type checkers are never defined.
`inspect.signature` would raise `NameError` for them, so we ask it to leave annotations as strings.
"""

import inspect
from annotationlib import Format
from collections.abc import Callable
from typing import Any


def signature_of(function: Callable[..., Any], **options: Any) -> inspect.Signature:
    """Like `inspect.signature`, but without evaluating the annotations."""
    return inspect.signature(function, **options, annotation_format=Format.STRING)  # noqa: TID251 - the one use


def positional(function: Callable[..., Any]) -> int:
    """Count the parameters that can be passed by position: with ``self``, without ``*args``."""
    kinds = [parameter.kind for parameter in signature_of(function).parameters.values()]
    return sum(kind in (inspect.Parameter.POSITIONAL_ONLY, inspect.Parameter.POSITIONAL_OR_KEYWORD) for kind in kinds)


def fits(function: Callable[..., Any], args: Any, kwargs: Any) -> bool:
    """Return whether a function can be called with these arguments."""
    try:
        signature_of(function).bind(*args, **kwargs)
    except TypeError:
        return False
    return True
