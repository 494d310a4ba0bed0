"""Sizes as people type them: bytes, or a number with a unit."""

from typing import Any

import click

from clusterkit.core.units import parse_size

_EXAMPLES = "write bytes (65536), or a number with a unit (512kB, 64MB, 1.5GiB)"


class Size(click.IntRange):
    """A size within limits that are given in bytes."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a string or a number of bytes."""
        try:
            size = parse_size(value) if isinstance(value, str) else value
        except ValueError:
            self.fail(f"{value!r} is not a valid integer or size: {_EXAMPLES}", param, ctx)
        return super().convert(size, param, ctx)
