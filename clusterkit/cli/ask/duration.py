"""Durations as people type them: seconds, or numbers with units."""

import math
import re
from typing import Any

import click

_NAMES = {
    0.001: "ms msec millisecond milliseconds",
    1: "s sec secs second seconds",
    60: "m min mins minute minutes",
    3_600: "h hr hrs hour hours",
    86_400: "d day days",
    604_800: "w week weeks",
}
_UNITS = {name: seconds for seconds, names in _NAMES.items() for name in names.split()}
_PART = re.compile(r"\s*(\d+(?:\.\d*)?|\.\d+)\s*([a-z]+)\s*")
_EXAMPLES = "(5, 0.5), or numbers with units (500ms, 5s, 1m30s, 2h)"


def parse_duration(text: str, unit: str = "seconds") -> float:
    """Read a duration as a number of ``unit``, which is also the unit of a bare number; raises `ValueError`.

    >>> [parse_duration(text) for text in ("5", "5s", "250ms", "1m30s", "2 h")]
    [5.0, 5.0, 0.25, 90.0, 7200.0]
    """
    if re.search(r"\d", text) and not re.search("[a-df-z]", text.lower()):
        return float(text)
    parts = _PART.findall(text.lower())
    if not parts or _PART.sub("", text.lower()) or any(name not in _UNITS for _, name in parts):
        raise ValueError(f"{text!r} is not a duration")
    return sum(float(number) * _UNITS[name] for number, name in parts) / _UNITS[unit]


class Duration(click.FloatRange):
    """A duration within limits that are given in seconds."""

    unit = "seconds"

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Convert a string or a number."""
        try:
            number = parse_duration(value, self.unit) if isinstance(value, str) else value
        except ValueError:
            self.fail(f"{value!r} is not a valid float or duration: write {self.unit} {_EXAMPLES}", param, ctx)
        duration = super().convert(number, param, ctx)
        if math.isnan(duration):  # TOML allows nan, and a range check does not catch it
            self.fail(f"nan is not a duration: write {self.unit} {_EXAMPLES}", param, ctx)
        return duration


class Minutes(Duration):
    """A duration whose bare numbers, limits and result are minutes."""

    unit = "minutes"


last_minutes_option = click.option(
    "--last",
    "minutes",
    type=Minutes(0, 10_080, min_open=True),
    default=10,
    show_default=True,
    metavar="MINUTES",
    help="Include problems from the last MINUTES, or from a duration such as 30s or 1h.",
)
