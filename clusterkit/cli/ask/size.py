"""Sizes as people type them: bytes, or a number with a unit."""

import re
from decimal import Decimal
from typing import Any

import click

_SIZE = re.compile(r"\s*([+-]?(?:\d+(?:_\d+)*(?:\.\d*)?|\.\d+))\s*(?:([kmgt])(i?)b?|b|bytes?)?\s*", re.IGNORECASE)
_EXAMPLES = "write bytes (65536), or a number with a unit (512kB, 64MB, 1.5GiB)"


def parse_size(text: str) -> int:
    """Read a size as bytes; raises `ValueError`. kB, MB, GB and TB are powers of 1000; KiB, MiB and so on of 1024.

    >>> [parse_size(text) for text in ("100", "64MB", "64 MiB", "1.5k")]
    [100, 64000000, 67108864, 1500]
    """
    found = _SIZE.fullmatch(text)
    if found is None or ("." in text and not found[2]):
        raise ValueError(f"{text!r} is not a size")
    number, prefix, binary = found.groups()
    power = "kmgt".index(prefix.lower()) + 1 if prefix else 0
    return int(Decimal(number) * (1024 if binary else 1000) ** power)


class Size(click.IntRange):
    """A size within limits that are given in bytes."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a string or a number of bytes."""
        try:
            size = parse_size(value) if isinstance(value, str) else value
        except ValueError:
            self.fail(f"{value!r} is not a valid integer or size: {_EXAMPLES}", param, ctx)
        return super().convert(size, param, ctx)
