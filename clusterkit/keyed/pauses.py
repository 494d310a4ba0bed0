"""How long to wait before a member is asked again."""

from collections.abc import Iterator

_FIRST, _LONGEST = 0.002, 0.1  # seconds; most hand-overs take one save, and a killed member is down in milliseconds


def pauses() -> Iterator[float]:
    """Yield growing pauses, without end.

    >>> from itertools import islice
    >>> list(islice(pauses(), 8))
    [0.002, 0.004, 0.008, 0.016, 0.032, 0.064, 0.1, 0.1]
    """
    pause = _FIRST
    while True:
        yield pause
        pause = min(2 * pause, _LONGEST)
