"""No gap in a topic is silent, joins, deploys and kills cause no needless `Lagged`, and planted faults are detected.

To replay a failing seed with the full simulation report:
``pytest tests/simulation/topics/test_gap_rules.py -k 'one_seed and splits' --seed 4711``.
"""

import logging

import pytest

from clusterkit.services.topics.outbox import TopicOutbox
from clusterkit.services.topics.peers import Peers
from clusterkit.testing import simulate
from tests.simulation.topics.gap_rules import FAMILIES, Verdict, topics_with_gaps
from tests.support import idle
from tests.support.seeds import violations_by_seed

NEEDLESS_SHARE = 0.3  # of the subscribers, in runs with pauses or splits


@pytest.fixture(autouse=True)
def few_words(caplog):
    """Silence the log, because many nodes fail here on purpose."""
    caplog.set_level(logging.CRITICAL, logger="clusterkit")


def violations(family: str, verdict: Verdict) -> list[str]:
    if FAMILIES[family].faults:
        return verdict.broken
    return verdict.broken + verdict.needless


def check_seeds(family: str, seeds: range) -> None:
    verdicts = {seed: simulate(topics_with_gaps, family, seed=seed) for seed in seeds}
    assert violations_by_seed(seeds, lambda seed: violations(family, verdicts[seed])) == {}
    subscribers = sum(verdict.subscribers for verdict in verdicts.values())
    assert subscribers >= 3 * len(seeds)
    assert sum(len(verdict.needless) for verdict in verdicts.values()) <= NEEDLESS_SHARE * subscribers
    if FAMILIES[family].faults:
        assert any(verdict.with_gap for verdict in verdicts.values())


@pytest.mark.law
@pytest.mark.simulation
@pytest.mark.parametrize("family", FAMILIES)
async def test_gap_rules_hold_for_one_seed(family):
    assert violations(family, await topics_with_gaps(family)) == []


@pytest.mark.slow
@pytest.mark.parametrize("family", FAMILIES)
def test_gap_rules_hold_for_several_seeds(family):
    check_seeds(family, range(1, 7))


@pytest.mark.long
@pytest.mark.repeats("test_gap_rules_hold_for_several_seeds")
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("family", FAMILIES)
def test_gap_rules_hold_for_hundreds_of_seeds(family):
    check_seeds(family, range(300))


def no_peer_is_sent_notes(monkeypatch):
    monkeypatch.setattr(TopicOutbox, "add_notes", lambda *_: None)


def nobody_inherits_notes(monkeypatch):
    monkeypatch.setattr(Peers, "inherit_notes", lambda *_: [])


def no_peer_counts_as_served(monkeypatch):
    monkeypatch.setattr(Peers, "_served", lambda *_: 0.0)


def the_end_of_a_publisher_is_never_reported(monkeypatch):
    monkeypatch.setattr(Peers, "_report_end", lambda *_: None)


def every_crash_counts_as_a_silence(monkeypatch):
    monkeypatch.setattr(Peers, "link_closed", lambda *_: None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "family", "sentence"),
    [
        (no_peer_is_sent_notes, "splits", "silently missed"),
        (nobody_inherits_notes, "splits", "silently missed"),
        (no_peer_counts_as_served, "deploys", "missed nothing"),
        (the_end_of_a_publisher_is_never_reported, "outages", "silently missed"),
        (every_crash_counts_as_a_silence, "crashes", "missed nothing"),
    ],
)
def test_a_planted_fault_is_found(plant, family, sentence, plants):
    plant(plants)
    plants.find(sentence, lambda seed: violations(family, simulate(topics_with_gaps, family, seed=seed)), range(40))


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.every_batch_arrives_as_a_gap(plants)
    plants.find("in calm times", lambda seed: simulate(topics_with_gaps, "splits", seed=seed).broken, [0])
