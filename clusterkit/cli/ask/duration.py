"""Durations as people type them: seconds, or numbers with units."""

import math
from collections.abc import Callable
from typing import Any, TypeVar

import click

from clusterkit.base.units import parse_duration

F = TypeVar("F", bound=Callable[..., Any])
_EXAMPLES = "(5, 0.5), or numbers with units (500ms, 5s, 1m30s, 2h)"


class DurationRange(click.FloatRange):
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


class Minutes(DurationRange):
    """A duration whose bare numbers, limits and result are minutes."""

    unit = "minutes"


def seconds_option(*names: str, **options: Any) -> Callable[[F], F]:
    """Declare an option that takes a `DurationRange`, as `click.option` does. Its help shows any default."""
    return click.option(*names, metavar="SECONDS", show_default="default" in options, **options)


last_minutes_option = click.option(
    "--last",
    "minutes",
    type=Minutes(0, 10_080, min_open=True),
    default=10,
    show_default=True,
    metavar="MINUTES",
    help="Include problems from the last MINUTES, or from a duration such as 30s or 1h.",
)
