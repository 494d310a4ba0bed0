"""A reader goes back when a page contradicts what it has seen."""

from clusterkit.services.store.protocol.entries import Term
from clusterkit.services.store.routing.news import Progress
from clusterkit.services.store.routing.pages import Position


def test_two_pages_may_both_find_that_a_partition_is_gone():
    progress = Progress({768: Position(Term(1, "a/d1", "first"), 5)})
    before = progress.copy()
    assert progress.rewind(before, {})
    assert progress.rewind(before, {})
    assert progress.copy() == {}
