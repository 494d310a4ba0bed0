"""What an error advises when a partition lacks a replica that is named after a running member."""

from types import SimpleNamespace

import pytest

from clusterkit.services.store.protocol.placement import Peer, View
from clusterkit.services.store.replication.locator import Locator
from tests.unit.store.protocol.cluster import PART, A, B, C


class Ring(set):
    departure = SimpleNamespace(has_left=lambda _: False)


@pytest.mark.parametrize(
    ("held", "advice"),
    [(B, "another member that was named a: start"), ("a/d0000beef", "a no longer has the state directory")],
)
def test_a_member_that_has_taken_a_stopped_ones_name_has_not_lost_its_directory(held, advice, monkeypatch):
    view = View(held, [Peer("a", held, "a", is_durable=True)], lambda _: ["a"], lambda _: 0)
    monkeypatch.setattr(Locator, "config", lambda *_: ((A, B, C),))
    monkeypatch.setattr(Locator, "waiting_for", lambda *_: ("a", "c"))
    locator = Locator(SimpleNamespace(ring=Ring({"a", "c"})), SimpleNamespace(view=view), None, None, None)
    assert advice in locator.remedy(PART)
