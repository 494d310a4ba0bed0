"""Formats users' values as text of limited length. The page never parses them, so large integers stay exact."""

import json
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

MAX_TEXT = 20_000
"""The characters of one value that the page gets."""
_MAX_DEPTH = 32


class Shown(NamedTuple):
    """The text of a value, and whether its end was cut off."""

    text: str
    is_cut: bool


def show_value(value: Any, limit: int = MAX_TEXT, *, indent: bool = True) -> Shown:
    r"""Format a value like JSON, with Python's notation for what JSON lacks. The cost depends on ``limit`` only.

    >>> print(show_value({b"\xff": [1, None], "n": float("nan")}, indent=False).text)
    {b'\xff': [1, null], "n": NaN}
    >>> show_value("x" * 100, 5)
    Shown(text='"xxxx', is_cut=True)
    """
    parts, length = [], 0
    for part in _parts(value, limit, 0, indent=indent):
        parts.append(part)
        if (length := length + len(part)) > limit:
            break
    return Shown("".join(parts)[:limit], length > limit)


def _parts(value: Any, limit: int, depth: int, *, indent: bool) -> Iterator[str]:
    if not isinstance(value, Mapping | list | tuple | set | frozenset):
        yield _scalar(value, limit)
        return
    opening, closing = "{}" if isinstance(value, Mapping) else "[]"
    if not value or depth >= _MAX_DEPTH:
        yield f"{opening}{'...' if value else ''}{closing}"
        return
    inner, outer = (f"\n{'  ' * (depth + 1)}", f"\n{'  ' * depth}") if indent else ("", "")
    for number, item in enumerate(value):
        yield f",{inner or ' '}" if number else opening + inner
        yield from _parts(item, limit, depth + 1, indent=indent)
        if isinstance(value, Mapping):
            yield ": "
            yield from _parts(value[item], limit, depth + 1, indent=indent)
    yield outer + closing


def _scalar(value: Any, limit: int) -> str:
    if isinstance(value, bytes | bytearray | memoryview):
        return repr(bytes(value[:limit]))
    if isinstance(value, str):
        return json.dumps(value[:limit], ensure_ascii=False)
    if isinstance(value, int) and value.bit_length() > 4_096:
        return f"<an integer of {value.bit_length():,} bits>"
    if isinstance(value, int | float | None):
        return json.dumps(value)
    return str(value.isoformat() if hasattr(value, "isoformat") else value)
