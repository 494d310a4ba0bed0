"""Notes hide no gap, whatever the clocks and delays, and report none in vain if they are few and arrive at once.

A publisher notes its publications and closes. Its notes pass through a chain of heirs, each with a clock of its own, and
through the outbox of the last heir to a subscriber. The model is the plain list of publications.
"""

from math import inf
from random import Random

import pytest

from clusterkit.services.topics.batch import pack_batch, unpack_batch
from clusterkit.services.topics.notes import ALL, Notes, is_missed, owed
from clusterkit.services.topics.outbox import TopicOutbox

SEEDS = range(300)
INTRODUCTION = 2


def arriving_notes(chance, published, served_until, longest_delay):
    """Return the notes that reach the subscriber. Times are whole seconds, so that sums are exact."""
    time, skew, notes = 100, chance.randint(-1_000, 1_000), Notes()
    for topic, published_at in published:
        notes.add(topic, published_at + skew)
    ages = {topic: time + skew - noted for topic, noted in notes.times.items()}
    served = time - served_until
    for _ in range(chance.randint(1, 3)):
        time += chance.randint(0, longest_delay)
        skew, outbox = chance.randint(-1_000, 1_000), TopicOutbox(1, "subscriber")
        outbox.add_notes(owed(ages, served, time + skew))
        time += chance.randint(0, 50)  # the subscriber is cut off
        batch = outbox.next()
        ages = {topic: time + skew - noted for topic, noted in batch.notes}
        served = time + skew - outbox.served_until
    changes = unpack_batch(pack_batch(1, batch, time + skew))[3]
    time += chance.randint(0, longest_delay)
    return [(topic, time - age) for topic, _, age, _ in changes]


def covering(topic):
    """Return the topics of all notes that cover a topic."""
    return [topic, *(topic[:length] + ALL for length in range(min(len(topic), 64) + 1))]


def missed_and_reported(seed, topics, longest_delay):
    """Return the topics in which a subscriber has a gap, and those for which it gets a `Lagged`."""
    chance = Random(seed)
    published = [
        (f"topic {chance.randrange(topics)}", chance.randint(0, 100)) for _ in range(chance.randint(0, topics))
    ]
    served_until = chance.choice((-inf, inf, chance.randint(0, 100)))
    subscribed_at, met_at = chance.randint(0, 100), chance.randint(0, 100)
    first_owed = max(served_until, subscribed_at, met_at + INTRODUCTION + 1)
    missed = {topic for topic, time in published if time >= first_owed}
    notes = arriving_notes(chance, published, served_until, longest_delay)
    return missed, {topic for topic, time in notes if is_missed(time, subscribed_at, met_at)}


@pytest.mark.parametrize(("topics", "seeds"), [(10, SEEDS), (2_000, SEEDS[:60])])
def test_every_gap_is_reported(topics, seeds):
    gaps = 0
    for seed in seeds:
        missed, reported = missed_and_reported(seed, topics, longest_delay=5)
        assert all(reported.intersection(covering(topic)) for topic in missed), seed
        gaps += bool(missed)
    assert gaps > len(seeds) / 4


def test_few_notes_without_delay_report_nothing_but_the_gaps():
    for seed in SEEDS:
        missed, reported = missed_and_reported(seed, 10, longest_delay=0)
        assert reported == missed, seed


def test_notes_cover_every_publication_and_stay_small_when_packed():
    for seed in SEEDS[:20]:
        chance, notes, published = Random(seed), Notes(), []
        length = chance.choice((0, 10, 300))
        for _ in range(600):
            published.append((f"{chance.randrange(2_000)}" + "\N{SNOWMAN}" * length, chance.random()))
            notes.add(*published[-1])
            assert notes.size <= 16 << 10, seed
        for topic, time in published:
            assert max(notes.times.get(note, -inf) for note in covering(topic)) >= time, seed
        outbox = TopicOutbox(1, "b")
        outbox.add_notes(notes.times.items())
        assert len(pack_batch(1, outbox.next(), 1.0)) <= notes.size, seed
