"""`Agenda`, compared with a plain dictionary."""

from math import inf
from random import Random

import pytest

from clusterkit.jobs.model.agenda import Agenda


@pytest.mark.parametrize("seed", range(10))
def test_it_returns_both_ends_of_what_is_due(seed):
    random, agenda, times = Random(seed), Agenda(), {}
    for _ in range(200):
        name, now, limit = random.choice("abcdefghi\U0010ffff") * 2, random.randrange(6), random.randrange(1, 9)
        times[name] = random.choice([*range(6), inf])
        agenda.put(name, times[name])
        due = [name for at, name in sorted((at, name) for name, at in times.items()) if at <= now]
        del due[limit - limit // 2 : max(0, len(due) - limit // 2)]
        assert (agenda.due(now, limit), agenda.next_at) == (due, min(times.values()))


def test_the_latest_changes_come_first_and_once():
    agenda = Agenda()
    assert agenda.next_at == inf
    agenda.mark("abca")
    assert (agenda.take_changed(2), agenda.next_at) == (["a", "c"], -inf)
    assert (agenda.take_changed(2), agenda.next_at) == (["b"], inf)
