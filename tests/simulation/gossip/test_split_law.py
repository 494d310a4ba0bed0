"""Network splits of every proportion on whole nodes, and planted bugs that must each break a particular rule."""

import logging

import pytest

from clusterkit import MemberUpdated
from clusterkit.core.gossip.liveness import detector
from clusterkit.core.gossip.liveness.events import Accuse
from clusterkit.core.gossip.liveness.sweep import Sweep
from clusterkit.core.gossip.protocol import reconcile, upkeep
from clusterkit.core.gossip.protocol.membership import Membership
from clusterkit.core.gossip.replication.entry import Rank
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.services.store.ring import RingBackend
from clusterkit.testing import simulate
from tests.simulation.gossip.split_law import Story, draw
from tests.support.marks import long, with_essential


def broken_rules(seed, largest=16):
    return simulate(Story(draw(seed, largest)).run, seed=seed)


def accuse_the_unheard(sweep, now, stretch, run=Sweep.run):
    effects = run(sweep, now, stretch)
    claims = {name: sweep._beliefs.claim(name) for name in sweep.silent if sweep.is_unheard(name)}
    return effects + [Accuse(name, claim._replace(rank=Rank.DOWN), push=True) for name, claim in claims.items()]


def forget_who_vouched(membership, name, reached=Membership._helper_reached):
    reached(membership, name)
    membership._reconciler.vouched_for.clear()


def trust_the_verdicts(self, now, _silent, remove=upkeep.Upkeep._remove_down_members):
    return remove(self, now, ())


def restart_after_a_stall(sweep, _seconds, postpone=Sweep.postpone):
    postpone(sweep, 4.0)


def never_forget_the_unheard(sweep, name):
    if not sweep.is_unheard(name):
        sweep.silent.pop(name, None)


def ignore_the_unheard(backend, problem=RingBackend._problem):
    return "" if backend._reaches_store() else problem(backend)


BUGS = {  # each with the rule that it breaks, a seed that shows it, and the replacement
    "there is no sweep": ("lost", 7, Sweep, "request", lambda *_: None),
    "a slow node does not sweep regularly": ("lost", 60, detector, "_SLOW", 10),
    "a stall costs most of the wait": ("lost", 22, Sweep, "postpone", restart_after_a_stall),
    "the store waits for verdicts": ("lost", 23, RingBackend, "_problem", ignore_the_unheard),
    "an unheard member stays so": ("back", 22, Sweep, "forget", never_forget_the_unheard),
    "a sweep leads to verdicts": ("pace", 22, Sweep, "run", accuse_the_unheard),
    "a suspect becomes unheard without an event": ("events", 2, reconcile, "MemberSuspect", MemberUpdated),
    "a verdict from afar counts at once": ("verdict", 2, reconcile.Reconciler, "_let_refute", lambda *_: None),
    "a broken link ends the time to refute": ("verdict", 77, Membership, "_helper_reached", forget_who_vouched),
    "removals do not wait for the links": ("removal", 7, upkeep, "_HEALING", -4.0),
    "removals do not wait for the sweep": ("removal", 66, upkeep.Upkeep, "_remove_down_members", trust_the_verdicts),
    "a sweep asks no helpers": ("kept", 77, Sweep, "_ask_helpers", lambda _: []),
    "a healthy node sweeps too": ("idle", 7, detector, "_SLOW", 1),
}
QUICK = {0, 6}
ESSENTIAL = {seed for _, seed, *_ in BUGS.values()} - QUICK


@pytest.mark.law
@pytest.mark.parametrize("seed", with_essential(range(500), QUICK, ESSENTIAL))
def test_the_rules_hold_through_a_split(seed, caplog):
    assert broken_rules(seed) == {}
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.law
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", [1, 4, *map(long, [*range(5, 25), 538707489])])
def test_the_rules_hold_with_up_to_64_members(seed):
    assert broken_rules(seed, largest=64) == {}


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_breaks_its_rule(bug, plants):
    rule, seed, *replacement = BUGS[bug]
    plants.setattr(*replacement)
    plants.find(rule, lambda seed: list(broken_rules(seed)), [seed])


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    plants.setattr(GossipRing, "quorum", lambda *_: False)
    plants.find("back", lambda seed: list(broken_rules(seed)), [7])
