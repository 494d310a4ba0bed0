"""A cast that has returned is handled once and in order: generated floods, and bugs that the quick seeds must find."""

import pytest

from clusterkit.core.kernel import admission, inbound
from clusterkit.core.kernel.flow import pushback, receiver
from clusterkit.testing import simulate
from tests.simulation.kernel.floods import FULL, SMALL, Flood, draw
from tests.support import idle
from tests.support.encryption import encryption_required
from tests.support.marks import with_long
from tests.support.plants import failed_assertion


def as_one_node(rules, _, *rest, takes_cast=admission.Admission.takes_cast):
    return takes_cast(rules, "all", *rest)


LOST, UNBOUNDED = "not those that returned", "exceeded its bound"
BUGS = {  # each with the rule that it breaks, and a seed that finds it
    "all nodes share one allowance": (LOST, 383, admission.Admission, "takes_cast", as_one_node),
    "waiting casts are not stopped": (LOST, 8, receiver, "is_beyond_bytes", lambda _: False),
    "casts stay in line for the outbox": (LOST, 3, pushback.Flow, "look_again", lambda flow: flow.line.turn_away()),
    "each outage adds an outbox": (UNBOUNDED, 137, pushback, "may_queue_offline", lambda *_, **__: True),
    "a split ends the requests for room": (UNBOUNDED, 168, inbound, "RoomRequest", type("Other", (), {})),
    "nobody takes steps": ("a blocked loop has raised", 77, pushback.Pushback, "_ask_step", lambda *_: None),
}
# The first three have large casts, gathered casts that wait for both the actor and the outbox, and every fault.
QUICK = {14, 9, 19, *(seed for _, seed, *_ in BUGS.values())}


def run(seed, scale, monkeypatch):
    monkeypatch.setattr(admission, "OUTBOX", admission.Load(scale.outbox_messages, scale.outbox_size))
    simulate(Flood(draw(seed, scale), seed).run, seed=seed)


@pytest.mark.law
@pytest.mark.parametrize("seed", with_long([*range(600), 538707511], set(range(600)) - QUICK))
def test_floods_of_several_outboxes_obey_the_law(seed, monkeypatch):
    run(seed, SMALL, monkeypatch)


@pytest.mark.slow
@pytest.mark.parametrize("seed", with_long([8, 47, 54, 41, 33, 82], {54, 41, 33, 82}))
def test_the_law_holds_with_the_default_limits(seed, monkeypatch):
    run(seed, FULL, monkeypatch)


@pytest.mark.parametrize("bug", BUGS)
def test_a_quick_seed_finds_a_planted_bug(bug, plants):
    rule, seed, *replacement = BUGS[bug]
    plants.setattr(*replacement)
    plants.find(rule, lambda seed: failed_assertion(run, seed, SMALL, plants), [seed])


@pytest.mark.parametrize("seed", with_long(range(40), set(range(40)) - {9, 14}))
def test_the_law_holds_with_encryption(seed, monkeypatch):
    with encryption_required():
        run(seed, SMALL, monkeypatch)


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    idle.no_cast_is_accepted(plants)
    plants.find("in calm times", lambda seed: failed_assertion(run, seed, SMALL, plants), [8])
