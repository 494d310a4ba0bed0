"""Membership events and effects are immutable values that compare by content."""

from dataclasses import FrozenInstanceError
from typing import get_args

import pytest

from clusterkit.core.gossip.protocol import events


def test_event_and_effect_unions_are_disjoint_and_have_no_duplicates() -> None:
    happened, wanted = get_args(events.Event), get_args(events.Effect)
    assert len(set(happened)) == len(happened)
    assert len(set(wanted)) == len(wanted)
    assert not set(happened) & set(wanted)


def test_events_compare_by_value_and_are_frozen() -> None:
    begun = events.RingEntered()
    assert begun == events.RingEntered(None, seeds=False)
    with pytest.raises(FrozenInstanceError):
        begun.seeds = True  # type: ignore[misc]
