"""Format text for logs and terminals: make text from users and other nodes safe, and write durations and counts."""

import re

REMEDY = "; hint: "  # precedes the remedy in an error message; the command line prints it on a line of its own
_JOINERS = "\u200c\u200d"  # invisible, but part of Persian and Indic words and of emoji
_SPACES = "\u00a0\u2009\u202f\u3000"  # no-break, thin and ideographic
_MINUTE, _HOUR, _DAY = 60, 3_600, 86_400
_QUOTED = 80  # characters
_PIECE = 1 << 16  # characters that are encoded at a time


def is_visible(char: str) -> bool:
    """Return whether a character may be written to a terminal or a log as it is."""
    return char.isprintable() or char in _JOINERS or char in _SPACES


def without_controls(text: str) -> str:
    """Replace each control character, including line breaks, by a question mark."""
    return text if text.isprintable() else "".join(char if is_visible(char) else "?" for char in text)


def one_line(text: str) -> str:
    r"""Fold a text into one line without control characters.

    >>> one_line("bad\n  thing\x1b[2J")
    'bad thing?[2J'
    """
    return without_controls(" ".join(text.split()))


def quoted(value: object) -> str:
    """Return the start of a value's ``repr``. Unlike ``{value!r:.80}``, it does not copy long text or bytes first.

    >>> quoted("ada"), len(quoted(bytes(1_000)))
    ("'ada'", 80)
    """
    if isinstance(value, (str, bytes, bytearray)) and len(value) > _QUOTED:
        value = value[:_QUOTED]
    return repr(value)[:_QUOTED]


def utf8_size(text: str) -> int:
    """Return the size of a string in UTF-8, without copying a long one as a whole. Raises `UnicodeEncodeError`.

    >>> utf8_size("café")
    5
    """
    if len(text) <= _PIECE:
        return len(text.encode())
    return sum(len(text[start : start + _PIECE].encode()) for start in range(0, len(text), _PIECE))


def span(seconds: float | None) -> str:
    """Format a duration in a suitable unit, or "-" for None.

    >>> [span(value) for value in (None, 0.00062, 0.25, 4.21, 75, 5400, 200_000)]
    ['-', '0.6ms', '250ms', '4.2s', '1m15s', '1h30m', '2d7h']
    """
    if seconds is None:
        return "-"
    if seconds < 1:
        ms = seconds * 1000
        return f"{ms:.1f}ms" if ms < 10 else f"{ms:.0f}ms"
    if seconds < _MINUTE:
        return f"{seconds:.1f}s"
    whole = int(seconds)
    if whole < _HOUR:
        return f"{whole // _MINUTE}m{whole % _MINUTE:02}s"
    if whole < _DAY:
        return f"{whole // _HOUR}h{whole % _HOUR // _MINUTE:02}m"
    return f"{whole // _DAY}d{whole % _DAY // _HOUR}h"


def counted(count: int, noun: str) -> str:
    """Format a count with its noun.

    >>> counted(1, "member"), counted(3, "member")
    ('1 member', '3 members')
    """
    return f"{count} {noun}{'s' * (count != 1)}"


def version_numbers(version: str) -> list[int]:
    """Return the leading numbers of a version.

    >>> version_numbers("8.2") < version_numbers("8.10.1rc1")
    True
    """
    release = re.split("[^0-9.]", version)[0]
    return [int(number) for number in release.split(".") if number]
