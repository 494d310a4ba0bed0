"""The queue of a slow reader is bounded and reports how many events were dropped."""

from typing import Any

import pytest

from clusterkit.base.event_queue import Lagged, LatestEvents
from clusterkit.errors import ConfigError


def test_events_come_out_in_order() -> None:
    queue = LatestEvents[str](2)
    assert queue.take() is None
    queue.put("a")
    queue.put("b")
    assert [queue.take() for _ in range(3)] == ["a", "b", None]


def test_full_queue_drops_the_oldest_events_and_reports_their_number_once() -> None:
    queue = LatestEvents[str](2)
    for event in "abcd":
        queue.put(event)
    assert [queue.take() for _ in range(4)] == [Lagged(2), "c", "d", None]


@pytest.mark.parametrize("most", [0, -1, 1.5, True, "2"])
def test_invalid_queue_limit_is_rejected(most: Any) -> None:
    with pytest.raises(ConfigError, match="limit is"):
        LatestEvents(most)
