"""The text in which a schedule stores its timing and its further options. Pure.

The timing is a cron expression, or an interval such as ``@every 1h30m``. Options that have no field in the record
follow it as notes: ``0 3 * * * (saved, paused, expires 60.0, +queue=mail)``. An unknown note, such as one of a later
release, makes the expression invalid. A member lists such a schedule, but neither advances nor forgets it.

The record of a schedule cannot gain fields instead, because a reader would refuse the whole lease that lists it.
"""

import re
from functools import lru_cache
from typing import NamedTuple

from clusterkit.errors import ConfigError

EVERY = "@every "
_UNITS = {"d": 86_400, "h": 3_600, "m": 60, "s": 1}
_PART = r"([0-9]{1,12}(?:\.[0-9]{1,6})?)([dhms])"
_MAX_INTERVAL = 2**31  # seconds
_NUMBER = r"[0-9]+(?:\.[0-9]+)?(?:e-[0-9]+)?"
_NOTES = re.compile(rf"(.*) \((saved)?(?:, )?(paused)?(?:, )?(?:expires ({_NUMBER}))?(?:, )?(\+[^,()]+)?\)")
_FIELDS = (
    ("seconds", 60),
    ("minutes", 60),
    ("hours", 24),
    ("days of the month", 31),
    ("months", 12),
    ("days of the week", 7),
)


class Rule(NamedTuple):
    """The meaning of a stored expression."""

    timing: str
    is_saved: bool = False
    """Whether the schedule is defined by a record in the store, and not by the leases of members."""
    is_paused: bool = False
    expires: float = 0.0
    """The seconds after an occurrence within which its job must start; 0.0 without a limit."""
    needs: str = ""
    """The `JobRecord.needs` of the schedule's jobs, which include their queue."""

    @property
    def text(self) -> str:
        """The stored expression."""
        expires = f"expires {self.expires}" if self.expires else ""
        notes = ", ".join(filter(None, ["saved" * self.is_saved, "paused" * self.is_paused, expires, self.needs]))
        return f"{self.timing} ({notes})" if notes else self.timing


@lru_cache(4_096)
def rule_of(text: str) -> Rule:
    """Read a stored expression. Unknown notes stay in the timing, and so make it invalid.

    >>> rule_of("@daily (saved, expires 60.0)")
    Rule(timing='@daily', is_saved=True, is_paused=False, expires=60.0, needs='')
    """
    if (match := _NOTES.fullmatch(text)) is None:
        return Rule(text)
    return Rule(match[1], bool(match[2]), bool(match[3]), float(match[4] or 0), match[5] or "")


def interval_text(seconds: float) -> str:
    """Return the timing for an interval.

    >>> interval_text(5_400.5)
    '@every 1h30m0.5s'
    """
    text, left = EVERY, round(seconds * 1e6)
    for unit in "dhm":
        number, left = divmod(left, _UNITS[unit] * 10**6)
        text += f"{number}{unit}" if number else ""
    return text + (f"{left / 1e6:f}".rstrip("0").rstrip(".") + "s" if left or text == EVERY else "")


def interval_of(timing: str) -> float | None:
    """Return the seconds of an interval; None for a cron expression. Raises `ConfigError`."""
    if not timing.startswith(EVERY.strip()):
        return None
    if not re.fullmatch(f"{EVERY}({_PART})+", timing):
        raise ConfigError(
            f"invalid interval {timing!r:.200}: write it like '@every 1h30m', with the units d, h, m and s"
        )
    seconds = sum(float(number) * _UNITS[unit] for number, unit in re.findall(_PART, timing))
    if not 1 <= seconds <= _MAX_INTERVAL:
        raise ConfigError(f"invalid interval {timing!r:.200}: it must be at least a second, and below 68 years")
    return seconds


def misleading_step(expression: str) -> str | None:
    """Return why a valid cron expression is refused, if it has a step that can never be the time between two runs.

    A step starts again at the end of its field, so ``*/90`` in the minutes would run hourly. ``*/7`` is accepted:
    most of its runs are seven minutes apart.
    """
    for field, (unit, size) in zip(reversed(expression.split()), reversed(_FIELDS), strict=False):
        for term in field.split(","):
            span, _, number = term.partition("/")
            step = int(number) if number.isdecimal() else 1
            if step > size or (span == "*" and size / 2 < step < size):
                return (
                    f"{term} in {expression!r:.200} does not mean every {step} {unit.split()[0]}, because a step starts"
                    f" again after all {size} {unit}. For a fixed interval, give every= in place of the expression."
                    " For fixed times, list them, as in 0,45"
                )
    return None
