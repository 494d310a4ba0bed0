"""Which unauthenticated connection is evicted during a flood, checked against a simple list model."""

from collections import Counter
from dataclasses import dataclass
from random import Random
from typing import Any

import pytest

from clusterkit.core.transport.acceptor import Unproven


@dataclass(eq=False)
class Came:
    """Stands in for both a connection and its task, and records whether they were ended."""

    source: str
    aborted: bool = False
    cancelled: bool = False

    def abort(self) -> None:
        self.aborted = True

    def cancel(self) -> None:
        self.cancelled = True


def add(where: Unproven, source: str) -> Came:
    came = Came(source)
    both: Any = came
    where.add(both, source, both)
    return came


def test_evict_closes_the_oldest_connection_of_the_busiest_source() -> None:
    held = Unproven()
    quiet, first, second = add(held, "quiet"), add(held, "busy"), add(held, "busy")
    held.evict()
    assert (quiet.aborted, first.aborted, second.aborted) == (False, True, False)
    assert first.cancelled
    assert len(held) == 2


def test_discarded_connection_is_not_evicted() -> None:
    held = Unproven()
    first, second = add(held, "a"), add(held, "a")
    held.discard(first)  # type: ignore[arg-type]
    held.discard(first)  # type: ignore[arg-type]
    held.evict()
    assert (first.aborted, second.aborted, len(held)) == (False, True, 0)


def test_abort_closes_all_connections() -> None:
    held = Unproven()
    came = [add(held, source) for source in "aab"]
    held.abort()
    assert all(each.aborted for each in came)


@pytest.mark.parametrize("seed", range(20))
def test_eviction_matches_a_simple_list_model(seed: int) -> None:
    chance = Random(seed)
    held = Unproven()
    model: list[Came] = []
    for _ in range(400):
        turn = chance.random()
        if turn < 0.55 or not model:
            model.append(add(held, str(chance.randrange(chance.choice((1, 3, 20))))))
        elif turn < 0.8:
            gone: Any = model.pop(chance.randrange(len(model)))
            held.discard(gone)
        else:
            holds = Counter(each.source for each in model)
            held.evict()
            [gone] = [each for each in model if each.aborted]
            assert holds[gone.source] == max(holds.values())
            assert gone is next(each for each in model if each.source == gone.source)
            model.remove(gone)
        assert len(held) == len(model)
