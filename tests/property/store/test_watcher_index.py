"""The index of watchers against a list that is searched."""

from collections import Counter
from typing import NamedTuple

from hypothesis import given
from hypothesis import strategies as st

from clusterkit.services.store.routing.watch import ByPrefix

KEYS = st.text("ab", max_size=3)


class Watcher(NamedTuple):
    prefix: str
    number: int


@given(st.lists(st.tuples(KEYS, st.booleans(), KEYS), max_size=40))
def test_it_finds_each_watcher_of_a_key_once(steps):
    index, model = ByPrefix(), []
    for number, (prefix, removes, key) in enumerate(steps):
        model.append(Watcher(prefix, number))
        index.add(model[-1])
        if removes:
            index.remove(model.pop(0))
        assert Counter(index.of(key)) == Counter(watcher for watcher in model if key.startswith(watcher.prefix))
        assert set(index) == {watcher.prefix for watcher in model}
