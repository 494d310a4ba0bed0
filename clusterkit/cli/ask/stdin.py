"""Read standard input in the encoding that the sender used: Windows programs write byte-order marks and UTF-16."""

import io
import json
import sys
from collections.abc import Iterator
from functools import cache
from typing import Any, TextIO

from clusterkit.base.contexts import contextmanager
from clusterkit.cli.ask.failure import usage

_MAX_SIZE = 1 << 20  # characters; the most that fits into a message


def read_stdin() -> str:
    """Read the rest of stdin, up to the size of a message; raises `Failure`."""
    with _reading() as stdin:
        text = stdin.read(_MAX_SIZE + 1)
    if len(text) > _MAX_SIZE:
        raise usage(f"stdin has more than {_MAX_SIZE} characters", "that is the size limit of one message")
    return text


def read_line() -> str:
    """Read the next line of stdin, or an empty string at the end of the input. Raises `Failure`."""
    with _reading() as stdin:
        return stdin.readline()


@contextmanager
def _reading() -> Iterator[TextIO]:
    if sys.stdin is None:
        raise usage("stdin is closed")
    try:
        yield _decoded(sys.stdin)
    except ValueError as error:
        raise usage(f"stdin is not text: {error}", "it must be UTF-8 or UTF-16") from error


@cache
def _decoded(stdin: TextIO) -> TextIO:
    """Return ``stdin`` in the encoding that its first bytes indicate. A terminal is returned unchanged.

    The result is cached, because the new wrapper reads ahead.
    """
    if not isinstance(stdin, io.TextIOWrapper) or stdin.isatty():
        return stdin
    buffer: Any = stdin.buffer
    if not hasattr(buffer, "peek"):
        buffer = io.BufferedReader(buffer)
    return io.TextIOWrapper(buffer, json.detect_encoding(buffer.peek(4)))
