"""Whatever happens to a client's member, its acknowledged writes stay, and its messages keep their order."""

import pytest

from clusterkit.store.protocol import tickets
from clusterkit.store.sql.plan import TICKET, Plan
from tests.simulation.client import message_law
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
    seeds = range(SETTINGS.index(setting), 900, len(SETTINGS))  # the rarest fault shows in one of 45 seeds
    assert any("not linearizable" in found for seed in seeds for found in violations(seed))


@pytest.mark.slow
@pytest.mark.law
@pytest.mark.parametrize("seed", [*range(10), 66, *map(long, range(100, 300))])
def test_messages_keep_their_order_and_locks_are_kept(seed):
    assert message_law.violations(seed) == []


async def drop(_carrier, casts):
    casts.clear()


async def refuse(_node):
    return False


async def stay(connector, *_):
    return connector


MESSAGE_FAULTS = {  # what is replaced, by what, the first seed with a fault that shows it, and the violation
    # This shows only if the member wakes before its client closes the connection, which cancels the requests too.
    "requests never expire": ("client.connection.Connection._end_of", lambda *_: None, 59, "was overtaken"),
    "new messages do not wait": ("client.connector.ORDERED", (), 0, "was overtaken"),
    "links are not carried": ("transport.detour.Detour.casts", lambda _: set(), 0, "casts at its actor"),
    "topics are not carried": ("topics.outbox.TopicOutbox.last", None, 0, "publish"),
    "recalled casts are dropped": ("client.carrier.Carrier._cast_again", drop, 0, "were lost"),
    "a subscriber takes repeats": ("client.topics._Subscriber._is_repeat", lambda *_: False, 0, "twice"),
    "locks stay with the member": ("client.connector.Connector.quickest", stay, 0, "has lost its lock"),
    "a client never stays": ("client.operations.should_stay", refuse, 3, "was overtaken"),
}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", MESSAGE_FAULTS)
def test_a_planted_fault_breaks_the_law_of_messages(fault, monkeypatch):
    target, replacement, first, violation = MESSAGE_FAULTS[fault]
    monkeypatch.setattr(f"clusterkit.{target}", replacement)
    seeds = range(first, first + 60, len(message_law.FAULTS))
    assert any(violation in found for seed in seeds for found in message_law.violations(seed))
