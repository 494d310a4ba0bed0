"""Rings of parents and children through faults, on whole nodes, and planted bugs that must each break one rule."""

import logging
from math import inf
from pathlib import Path
from tempfile import mkdtemp

import pytest

from clusterkit import Node
from clusterkit.core.gossip.liveness.evidence import Witnesses
from clusterkit.core.gossip.protocol import detection
from clusterkit.core.gossip.protocol.upkeep import Upkeep
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.ring import GossipRing
from clusterkit.core.kernel.budget import HandlerBudget
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.services.keyed.placement.handover import KeyHandover
from clusterkit.services.registry.pool_waits import Mailboxes
from clusterkit.services.store.replication.presence import StorePresence
from clusterkit.services.topics import peers
from clusterkit.testing import simulate
from tests.simulation.gossip.children_law import Story, draw
from tests.support.idle import no_write_is_accepted
from tests.support.marks import with_essential


@pytest.fixture
def broken_rules(tmp_path):
    def run(seed):
        folder = Path(mkdtemp(dir=tmp_path))
        return simulate(Story(draw(seed), seed, folder).run, seed=seed)

    return run


def count_the_children_too(ring):
    return 2 * sum(not member.is_out for member in ring.members) > len(ring.members)


def remove_with_the_children(upkeep, names):
    return 2 * len(set(upkeep._view.reachable()).difference(names)) > len(upkeep._view.members)


def know_the_parent_only_by_name(view, member):
    parent = view.members.get(member.parent)
    return bool(member.parent) and (parent is None or parent.is_out)


def hurry_the_parent(watcher, name, stall_of=detection.Detection._stall_of):
    return stall_of(watcher, name) if name in watcher._children else 0.0


def ask_children_too(witnesses, limit, but):
    alive = list(witnesses.alive(but))
    return witnesses._rng.sample(alive, min(limit, len(alive)))


def take_replicas(node, prepare=Node._prepare, **options):
    prepare(node, **options)
    node._life.state_directory.is_spare = False


def hold_replicas(presence, member, read=StorePresence._read_peer, **options):
    return read(presence, member, **options)._replace(is_empty=False, is_child=False)


BUGS = {  # each with the rule that it breaks, a seed that shows it, and the replacements
    "a child outlives its parent": ("orphan", 7, [(MemberView, "_is_orphan", lambda *_: False)]),
    "a restart goes unnoticed": ("orphan", 62, [(MemberView, "_is_orphan", know_the_parent_only_by_name)]),
    "a child may be silent for only a minute": ("patience", 140, [(detection, "_FOREVER", 60)]),
    "a child judges its parent": (
        "parent",
        1,
        [(detection.Detection, "_stall_of", hurry_the_parent), (MemberView, "_is_own_parent", lambda *_: False)],
    ),
    "children count for a quorum": ("majority", 118, [(GossipRing, "quorum", count_the_children_too)]),
    "children count for removals": ("removal", 10, [(Upkeep, "_has_majority_without", remove_with_the_children)]),
    "children help with probes": ("health", 53, [(Witnesses, "sample", ask_children_too)]),
    "the store waits for children": ("progress", 84, [(StorePresence, "_read_peer", hold_replicas)]),
    "children hold replicas": (
        "lost",
        136,
        [(Node, "_prepare", take_replicas), (StorePresence, "_read_peer", hold_replicas)],
    ),
    "handlers have no budget": ("budget", 1, [(HandlerBudget, "is_used_up", lambda _: False)]),
    "a large message gets no time": ("transfer", 2, [(Kernel, "is_transferring", lambda _: False)]),
    "a pool uses silent children": ("pool", 6, [(Mailboxes, "silent_since", lambda *_: inf)]),
    "subscribers wait for every child": ("bystander", 8, [(peers, "PASSIVE_KEY", "unknown")]),
    "keys wait for every child": ("bystander", 8, [(KeyHandover, "_is_stranger", lambda *_: False)]),
}
ESSENTIAL = {seed for _, seed, _ in BUGS.values()} | {111}  # in 111, a child has given up another class before
QUICK = set(sorted(ESSENTIAL)[:2])


@pytest.mark.law
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seed", with_essential(range(200), QUICK, ESSENTIAL))
def test_the_rules_hold_for_parents_and_children(seed, broken_rules, caplog):
    assert broken_rules(seed) == {}
    assert [record.getMessage() for record in caplog.records if record.levelno >= logging.ERROR] == []


@pytest.mark.slow
@pytest.mark.essential
@pytest.mark.parametrize("bug", BUGS)
def test_a_planted_bug_breaks_its_rule(bug, broken_rules, plants):
    rule, seed, replacements = BUGS[bug]
    for replacement in replacements:
        plants.setattr(*replacement)
    plants.find(rule, lambda seed: list(broken_rules(seed)), [seed])


def test_the_law_fails_if_nothing_gets_done(broken_rules, plants):
    no_write_is_accepted(plants)
    plants.find("progress", lambda seed: list(broken_rules(seed)), [1])
