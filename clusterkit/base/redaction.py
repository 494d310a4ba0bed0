"""Keeps passwords and cookies out of the variables that error trackers and debug pages show.

Those tools print the local variables of every frame: of each exception in a chain, and of the current stack when a
record is logged. That includes arguments and the variables of closures. They look inside lists and dicts, and use
``repr`` for everything else.

Rules:

- A function that takes or reads a secret as plain text, and only checks or converts it, is marked `hides_variables`.
- A frame that stays on the stack while other code runs holds a secret only in `Hidden`, as `SecretBytes` or `SecretText`,
  or in another object whose ``repr`` leaves it out.
"""

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from traceback import walk_tb
from typing import Any, cast


class Hidden[T]:
    """Holds a value that must not be printed.

    >>> Hidden({"cookie": "at least 16 bytes long"})
    <hidden>
    """

    __slots__ = ("value",)

    def __init__(self, value: T) -> None:
        self.value = value

    def __repr__(self) -> str:
        return "<hidden>"


class SecretBytes(bytes):
    """A cookie or a key, which works like any bytes but is not printed. What is computed from it is plain again.

    >>> SecretBytes(b"key"), SecretBytes(b"key") == b"key"
    (<hidden>, True)
    """

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"

    __str__ = __repr__


class SecretText(str):
    """A password, or a string that contains one. Only its ``repr`` is hidden."""

    __slots__ = ()

    def __repr__(self) -> str:
        return "<hidden>"


def hides_variables[F: Callable[..., Any]](function: F) -> F:
    """Clear the local variables from the traceback of any exception that a plain function raises.

    This covers the function's own frame, and the frames of the functions that it has called.
    """

    @wraps(function)
    def call(*args: Any, **kwargs: Any) -> Any:
        handled = sys.exception()
        try:
            return function(*args, **kwargs)
        except BaseException as error:
            del args, kwargs
            clear_variables(error, handled)
            raise

    return cast("F", call)


def clear_variables(error: BaseException, handled: BaseException | None = None) -> None:
    """Delete the variables of the finished frames of an exception and its chain.

    ``handled`` is the exception that the caller was already handling. It is the program's own, and stays as it is.
    """
    pending: list[BaseException | None] = [error]
    seen = {id(None), id(handled)}
    while pending:
        if id(current := pending.pop()) in seen or current is None:
            continue
        seen.add(id(current))
        for frame, _ in walk_tb(current.__traceback__):
            with suppress(RuntimeError):  # it is still running
                frame.clear()
        pending += current.__cause__, current.__context__
        if isinstance(current, BaseExceptionGroup):
            pending += current.exceptions
