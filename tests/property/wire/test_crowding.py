"""On a crowded link, messages keep the promised order, and every message is written in the end."""

import random
from itertools import combinations

import pytest

from tests.unit.wire.crowded_outbox import KINDS, CrowdedOutbox

RANK = {"reply": 0, "call": 1, "cast": 1, "large write": 1, "piece": 2}


def may_pass(later, earlier):
    """The promised order, as a plain table."""
    if later.kind == "vote reply":
        return earlier.kind != "vote reply"
    if later.kind in ("vote", "write"):
        return earlier.kind != "cast" and earlier.receiver != later.receiver
    if earlier.kind in ("vote", "write"):
        return later.kind == "reply"
    return RANK[later.kind] < RANK.get(earlier.kind, 0)


@pytest.mark.parametrize("seed", range(60))
def test_no_message_passes_one_that_it_must_follow(seed):
    chance, outbox = random.Random(seed), CrowdedOutbox(size=1 << 20)
    weights, sent, written = [chance.random() ** 2 for _ in KINDS], [], []
    for _ in range(300):
        if (dice := chance.random()) < 0.15:
            written += outbox.write()
        elif dice < 0.2 and sent:
            if outbox.session.withdraw(message := chance.choice(sent)):
                sent.remove(message)
        elif message := outbox.put(*chance.choices(KINDS, weights), chance.choice((20, 3_000, 30_000))):
            sent.append(message)
        assert outbox.session.size <= 2.5 * (1 << 20)
    written += outbox.write_all()
    assert sorted(written, key=lambda message: message.number) == sent
    assert (len(outbox.session), outbox.session.size) == (0, 0)
    for first, second in combinations(written, 2):
        assert first.number < second.number or may_pass(first, second), (first.kind, second.kind)


@pytest.mark.parametrize("seed", range(60))
def test_every_message_is_written_although_others_keep_the_link_full(seed):
    chance, outbox = random.Random(seed), CrowdedOutbox()
    flood = chance.sample(KINDS, chance.randint(1, 3))
    waiting = {outbox.put(kind, 30_000) for kind in chance.choices(KINDS, k=12)}
    for _ in range(200):
        while len(outbox.session) < 24:
            outbox.put(chance.choice(flood), 30_000)
        waiting -= set(outbox.write())
    assert not waiting
