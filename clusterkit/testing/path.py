"""The path from one node to another: how long bytes travel, and whether they arrive.

TCP hides packet loss from its users as delay, because lost packets are sent again. So a lossy path is only slower, and
a cut path delivers nothing until it is healed, then everything. Paths know nothing of connections.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from clusterkit.base.checks import Seconds, convert_timedeltas
from clusterkit.testing.loop import SimulationLoop


@dataclass(frozen=True, slots=True)
class Conditions:
    """The conditions of a path. Durations are in seconds, and probabilities are from 0 to 1.

    >>> Conditions(latency=0.02, jitter=0.01)
    Conditions(latency=0.02, jitter=0.01, loss=0.0, retransmission=0.2, fragmentation=0.05, window=262144)
    """

    latency: Seconds = Seconds(0.001)  # noqa: RUF009 - a float
    """The minimum travel time of a segment."""
    jitter: Seconds = Seconds(0.001)  # noqa: RUF009 - a float
    """The maximum random addition to the latency."""
    loss: float = 0.0
    """The probability that a segment is lost and must be retransmitted. This may happen several times in a row."""
    retransmission: Seconds = Seconds(0.2)  # noqa: RUF009 - a float
    """The time until TCP sends a segment again. After a heal, the maximum time until it does."""
    fragmentation: float = 0.05
    """The probability that a segment arrives in two parts."""
    window: int = 256 * 1024
    """Bytes that a connection accepts before the receiver has read any."""

    def __post_init__(self) -> None:
        convert_timedeltas(self, "latency", "jitter", "retransmission")


class Path:
    """The path from one node to another. It is ``blocked`` while it is cut or either end has no power."""

    def __init__(self, loop: SimulationLoop, src: str, dst: str, conditions: Conditions) -> None:
        self.loop = loop
        self.src = src
        self.dst = dst
        self.conditions = conditions
        self.blocked = False
        self._chance = random.Random(f"{loop.seed}:path:{src}>{dst}")  # noqa: S311 - a simulation's chance
        self._waiting: list[Callable[[], object]] = []

    def chance(self) -> float:
        """Return a random number from 0 to 1."""
        return self._chance.random()

    def delay(self) -> float:
        """Return a random travel time for the next segment."""
        conditions = self.conditions
        delay = conditions.latency + conditions.jitter * self.chance()
        while conditions.loss and self.chance() < conditions.loss:
            delay += conditions.retransmission
        return delay

    def after(self, delay: float, arrive: Callable[[], object]) -> None:
        """Call ``arrive`` after a delay, even if the path is cut or a machine is halted."""
        self.loop.call_at(self.loop.time() + delay, arrive, context=self.loop.wire)

    def again(self, arrive: Callable[[], object]) -> None:
        """Call ``arrive`` after a retransmission, as soon as the path is open."""
        if self.blocked:
            self._waiting.append(lambda: self.again(arrive))
        else:
            self.after(self.conditions.retransmission * self.chance(), arrive)

    def when_open(self, act: Callable[[], object]) -> None:
        """Call ``act`` now, or as soon as the path is open."""
        if self.blocked:
            self._waiting.append(act)
        else:
            act()

    async def travel(self) -> None:
        """Wait for as long as a segment takes to arrive."""
        arrived = self.loop.create_future()

        def arrive() -> None:
            if self.blocked:
                self.again(arrive)
            elif not arrived.done():
                arrived.set_result(None)

        self.after(self.delay(), arrive)
        await arrived

    def block(self, blocked: bool) -> None:
        """Cut or open the path. Opening it resumes everything that was waiting for it."""
        self.blocked = blocked
        if not blocked:
            waiting, self._waiting = self._waiting, []
            for act in waiting:
                act()
