"""The backlog of overdue keys behaves like a plain list that is sorted for each request."""

from random import Random

import pytest

from clusterkit.services.keyed.model.backlog import LONGEST_SLOT, AlarmBacklog


@pytest.mark.parametrize("seed", range(5))
def test_the_oldest_key_gets_the_next_free_slot(seed):
    rng, backlog, waiting, slots = Random(seed), AlarmBacklog(limit=3), {}, {}
    for now in range(2_000):
        key, action = rng.choice("abcdefgh"), rng.choice(["add", "add", "take", "take", "remove", "run"])
        if action == "take":
            oldest = min(waiting, key=waiting.get) if waiting and len(slots) < 3 else None
            assert backlog.take(now) == oldest
            if oldest is not None:
                slots[oldest] = now
                del waiting[oldest]
            continue
        if action != "run" or now - slots.get(key, now) >= LONGEST_SLOT:
            slots.pop(key, None)
        waiting.pop(key, None)
        if action == "add":
            backlog.add(key, waiting.setdefault(key, rng.random()))
        else:
            backlog.remove(key) if action == "remove" else backlog.note_running(key, now)
        assert (bool(backlog), backlog.is_ready) == (bool(waiting or slots), bool(waiting) and len(slots) < 3)
