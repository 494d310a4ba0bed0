"""An acknowledged write stays, whatever happens to the member of its sender."""

import pytest

from clusterkit.store.protocol import tickets
from clusterkit.store.sql.plan import TICKET, Plan
from tests.simulation.client.client_law import SETTINGS, violations
from tests.support.marks import long


@pytest.mark.law
@pytest.mark.parametrize("seed", [*range(5), *map(long, range(5, 500))])
def test_each_key_behaves_like_one_copy(seed):
    assert violations(seed) == []


def needs_ticket_unless(kind, needs_ticket=tickets.needs_ticket):
    return lambda write: needs_ticket(write) and (write.kind, write.version) != kind


def guard_no_ticket(plan, key, guard=Plan._guard, **options):
    if not key.startswith(TICKET):
        guard(plan, key, **options)


NEEDS_TICKET = "store.protocol.tickets.needs_ticket"
FAULTS = {  # what is replaced, by what, and where it shows
    "a delete gets no ticket": (NEEDS_TICKET, needs_ticket_unless(("delete", None)), ("ring", "portal")),
    "a put gets no ticket": (NEEDS_TICKET, needs_ticket_unless(("put", None)), ("sqlite", "portal")),
    "an old claim still counts": ("store.protocol.tickets._missing_version", lambda _: "", ("ring", "client")),
    "a commit does not guard its ticket": ("store.sql.plan.Plan._guard", guard_no_ticket, ("sqlite", "portal")),
    "a database ignores the flag": ("client.operations.RepeatedWrite", tickets.SharedWrite, ("sqlite", "client")),
    "a Portal claims again itself": ("store.store.RelayedId", int, ("sqlite", "portal")),
    "a client ignores what was forgotten": ("portal.repeats.now", lambda: float("-inf"), ("ring", "portal")),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_breaks_the_law(fault, monkeypatch):
    target, replacement, setting = FAULTS[fault]
    monkeypatch.setattr(f"clusterkit.{target}", replacement)
    seeds = range(SETTINGS.index(setting), 150, len(SETTINGS))
    assert any("not linearizable" in found for seed in seeds for found in violations(seed))
