"""Turns the members' running totals (the ``pulse`` request) into points for the charts. It does no I/O."""

from collections import Counter, deque
from collections.abc import Mapping
from typing import NamedTuple

from clusterkit.node.admin.overview import bound_of
from clusterkit.node.admin.replies.status import PulseReport

SPAN = 300.0
"""The seconds that the charts cover."""
_MAX_POINTS = 400


class Point(NamedTuple):
    """The figures of the whole cluster since the previous point.

    Rates are per second. The durations are None if no call was timed.
    """

    at: float
    calls: float
    errors: float
    median: float | None
    slowest: float | None
    """The 99th percentile."""


class History:
    """The points of the last minutes, and each member's latest rates."""

    def __init__(self) -> None:
        self.points: deque[Point] = deque(maxlen=_MAX_POINTS)
        self._pulses: Mapping[str, PulseReport] = {}

    def add(self, at: float, pulses: Mapping[str, PulseReport]) -> dict[str, dict[str, float | None]]:
        """Add a chart point at the Unix time ``at``, computed from ``pulses``, and return each member's figures.

        A member's rates are included only from its second pulse on, because the totals of a restarted member start
        again at zero.
        """
        durations: dict[int, float] = {}
        members: dict[str, dict[str, float | None]] = {}
        rates = []
        for name, pulse in pulses.items():
            members[name] = {"actors": pulse["actors"], "memory": pulse["memory"], "calls": None, "cpu": None}
            before = self._pulses.get(name)
            if before is None or before["incarnation"] != pulse["incarnation"] or pulse["at"] <= before["at"]:
                continue

            # The pulses hold running totals, so a rate is the difference between two of them.
            calls, errors, cpu = (
                max(0.0, pulse[total] - before[total]) / (pulse["at"] - before["at"])
                for total in ("handled", "errors", "cpu")
            )
            members[name] |= {"calls": calls, "cpu": cpu}
            rates.append((calls, errors))

            # Scale the member's sample to its rate of calls, so that it has its true weight in the cluster's histogram.
            timed = Counter(dict(pulse["durations"])) - Counter(dict(before["durations"]))
            for bucket, count in timed.items():  # a busy member times a smaller part of its calls
                durations[bucket] = durations.get(bucket, 0.0) + count * max(calls, 1e-9) / timed.total()

        self._pulses = pulses
        if rates:
            calls, errors = map(sum, zip(*rates, strict=True))
            self.points.append(Point(at, calls, errors, quantile(durations, 0.5), quantile(durations, 0.99)))
        return members

    def since(self, at: float) -> list[Point]:
        """Return the points after a Unix time."""
        return [point for point in self.points if point.at > at]

    def pause(self) -> None:
        """Forget the totals, so that the next point does not average over a time in which no page was open."""
        self._pulses = {}


def quantile(weights: Mapping[int, float], fraction: float) -> float | None:
    """Return the duration below which this fraction of a histogram lies, or None if it is empty.

    >>> quantile({0: 99, 40: 1}, 0.5), quantile({0: 98, 40: 2}, 0.99), quantile({}, 0.5)
    (1e-06, 0.001024, None)
    """
    left = fraction * sum(weights.values())
    for bucket in sorted(weights):
        if (left := left - weights[bucket]) <= 0:
            return bound_of(bucket)
    return None
