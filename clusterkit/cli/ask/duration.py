"""Durations as people type them: seconds, or numbers with units."""

import re
from typing import Any

import click

_UNITS = {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3_600, "d": 86_400}
_PART = re.compile(r"\s*(\d+(?:\.\d*)?|\.\d+)\s*([a-z]+)\s*")
_EXAMPLES = "write seconds (5, 0.5), or numbers with units (500ms, 5s, 1m30s, 2h)"


def parse_duration(text: str) -> float:
    """Read a duration as seconds; raises `ValueError`.

    >>> [parse_duration(text) for text in ("5", "5s", "250ms", "1m30s", "2 h")]
    [5.0, 5.0, 0.25, 90.0, 7200.0]
    """
    if re.search(r"\d", text) and not re.search("[a-df-z]", text.lower()):
        return float(text)
    parts = _PART.findall(text.lower())
    if not parts or _PART.sub("", text.lower()) or any(unit not in _UNITS for _, unit in parts):
        raise ValueError(f"{text!r} is not a duration")
    return sum(float(number) * _UNITS[unit] for number, unit in parts)


class Duration(click.FloatRange):
    """A duration within limits that are given in seconds."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a text or a number of seconds."""
        try:
            seconds = parse_duration(value) if isinstance(value, str) else value
        except ValueError:
            self.fail(f"{value!r} is not a valid float or duration: {_EXAMPLES}", param, ctx)
        return super().convert(seconds, param, ctx)
