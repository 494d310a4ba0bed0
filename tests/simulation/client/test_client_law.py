"""Whatever happens to a client's member, its acknowledged writes stay, and its messages keep their order."""

import asyncio

import pytest

from clusterkit import NoQuorum
from clusterkit.node.client.connector import Connector
from clusterkit.services.store.protocol import tickets
from clusterkit.services.store.sql.plan import TICKET, Plan
from tests.simulation.client import message_law
from tests.simulation.client.client_law import SETTINGS, StoreSender, violations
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


NEEDS_TICKET = "services.store.protocol.tickets.needs_ticket"
FAULTS = {  # what is replaced, by what, and where it shows
    "a delete gets no ticket": (NEEDS_TICKET, needs_ticket_unless(("delete", None)), ("ring", "portal")),
    "a put gets no ticket": (NEEDS_TICKET, needs_ticket_unless(("put", None)), ("sqlite", "portal")),
    "an old claim still counts": ("services.store.protocol.tickets._missing_version", lambda _: "", ("ring", "client")),
    "a commit does not guard its ticket": (
        "services.store.sql.plan.Plan._guard",
        guard_no_ticket,
        ("sqlite", "portal"),
    ),
    "a database ignores the flag": ("node.client.operations.RepeatedWrite", tickets.SharedWrite, ("sqlite", "client")),
    "a Portal claims again itself": ("services.store.store.RelayedId", int, ("sqlite", "portal")),
    "a client ignores what was forgotten": (
        "portal.repeats.waking_clock",
        lambda: lambda: float("-inf"),
        ("ring", "portal"),
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_a_planted_fault_breaks_the_law(fault, plants):
    target, replacement, setting = FAULTS[fault]
    plants.setattr(f"clusterkit.{target}", replacement)
    seeds = range(SETTINGS.index(setting), 900, len(SETTINGS))  # the rarest fault shows in one of 45 seeds
    plants.find("not linearizable", violations, seeds)


@pytest.mark.slow
@pytest.mark.law
@pytest.mark.parametrize("seed", [*range(11), 25, 50, 66, *map(long, range(100, 300))])
def test_messages_keep_their_order_and_locks_are_kept(seed):
    assert message_law.violations(seed) == {}


@pytest.mark.slow
def test_the_law_fails_if_nothing_gets_done(plants):
    async def refuse_writes(sender, key, *arguments, write=StoreSender.write):
        if key != "order":
            raise NoQuorum("planted")
        return await write(sender, key, *arguments)

    plants.setattr(StoreSender, "write", refuse_writes)
    plants.find("more than a quarter of the operations have failed", violations, [0])


async def drop(_carrier, casts):
    casts.clear()


async def refuse(_node):
    return False


async def stay(connector, *_):
    return connector


def dial_the_same_address(connection):
    return connection.open_another(connection.member)


async def identify_by_address(connector, host, port, *arguments, connect=Connector._connect):
    connection = await connect(connector, host, port, *arguments)
    connection.run, connection.addresses = connection.member, {(host, port): None}
    return connection


def refusing(operations, request=Connector.request):
    """Return a `Connector.request` that refuses these operations, so that no other rule can be broken through them."""

    async def refuse_some(connector, operation, *arguments, **options):
        if operation in operations:
            await asyncio.sleep(0.1)
            raise NoQuorum("planted")
        return await request(connector, operation, *arguments, **options)

    return refuse_some


DIRECT, SECOND, BALANCER = message_law.ENTRANCES
CONNECTION, CONNECTOR = "node.client.connection.ClientConnection", "node.client.connector.Connector"
MESSAGE_FAULTS = {  # the rule that it breaks, an entrance and a first seed to try, what is replaced, and by what
    # This shows only if the member wakes before its client closes the connection, which cancels the requests too.
    "requests never expire": ("order of actors", DIRECT, 59, f"{CONNECTION}._end_of", lambda *_: None),
    "new messages do not wait": ("order of actors", DIRECT, 0, "node.client.connector.ORDERED", ()),
    "links are not carried": ("order of actors", DIRECT, 0, "core.transport.detour.Detour.casts", lambda _: set()),
    "topics are not carried": ("order of topics", DIRECT, 0, "services.topics.outbox.TopicOutbox.last", None),
    "recalled casts are dropped": ("no loss", DIRECT, 0, "node.client.carrier.Carrier._cast_again", drop),
    "a subscriber takes repeats": ("once", DIRECT, 2, "node.client.topics._Subscriber._is_repeat", lambda *_: False),
    "locks stay with the member": ("lock kept", DIRECT, 0, f"{CONNECTOR}.quickest", stay),
    "a client never stays": ("order of actors", DIRECT, 3, "node.client.operations.should_stay", refuse),
    "a member is its address": ("lock kept", SECOND, 50, f"{CONNECTOR}._connect", identify_by_address),
    "a handover dials the seed": ("order of actors", BALANCER, 25, f"{CONNECTION}.open_again", dial_the_same_address),
    "no cast is accepted": ("messages in calm", DIRECT, 1, f"{CONNECTOR}.request", refusing({"key.cast"})),
    "no message is published": ("messages in calm", DIRECT, 1, f"{CONNECTOR}.request", refusing({"topic.publish"})),
}


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("fault", MESSAGE_FAULTS)
def test_a_planted_fault_breaks_the_law_of_messages(fault, plants):
    rule, entrance, first, target, replacement = MESSAGE_FAULTS[fault]
    plants.setattr(f"clusterkit.{target}", replacement)
    seeds = range(first, first + 60, len(message_law.FAULTS))
    plants.find(rule, lambda seed: list(message_law.violations(seed, entrance)), seeds)
