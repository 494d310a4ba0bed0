"""The guarantees of sessions hold when connections break and nodes restart, and planted faults are detected.

The suite runs 4 seeds of each scenario, and ``-m long -k seeds`` runs 5,000 and 2,000. To replay a failing seed with
the full simulation report:
``pytest tests/simulation/kernel/test_sessions_under_faults.py -k nothing_is_lost --seed 4711`` or
``-k accounted_for``.
"""

from collections.abc import Callable, Coroutine
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from clusterkit import NodeId
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.inbound import Inbound
from clusterkit.core.kernel.kernel import Kernel
from clusterkit.core.transport.connection import Connection
from clusterkit.core.transport.link import Link
from clusterkit.core.transport.links import Links
from clusterkit.core.wire.outgoing import Fate, Outgoing
from clusterkit.core.wire.session import Resume, Session
from clusterkit.runtime import now
from clusterkit.testing import simulate
from tests.simulation.kernel.restarts_under_faults import broken_promises as verdict_on_restarts
from tests.simulation.kernel.restarts_under_faults import restarts_under_faults
from tests.simulation.kernel.sessions_under_faults import BrokenLinks, sessions_under_faults
from tests.simulation.kernel.sessions_under_faults import broken_promises as verdict
from tests.support import idle
from tests.support.encryption import encryption_required
from tests.support.marks import long, with_long
from tests.support.plants import Plants
from tests.support.seeds import violations_by_seed

SEEDS = 20
"""Every fault below is found within them, but for three that name their seeds."""
EVERY_RUN = 4
Scenario = Callable[[], Coroutine[Any, Any, Any]]


def broken(scenario: Scenario, seed: int) -> list[str]:
    """The promises that are broken under a seed."""
    evidence = simulate(scenario, seed=seed)
    return verdict(evidence) if isinstance(evidence, BrokenLinks) else verdict_on_restarts(evidence)


# -- connections break, incarnations live ------------------------------------------------


@pytest.mark.law
@pytest.mark.simulation
async def test_nothing_is_lost_duplicated_or_reordered_when_connections_break() -> None:
    assert verdict(await sessions_under_faults()) == []


@pytest.mark.slow
def test_guarantees_hold_when_connections_break_for_a_few_seeds() -> None:
    assert violations_by_seed(range(EVERY_RUN), partial(broken, sessions_under_faults)) == {}


@pytest.mark.long
@pytest.mark.repeats("test_guarantees_hold_when_connections_break_for_a_few_seeds")
@pytest.mark.timeout(2400)
def test_guarantees_hold_when_connections_break_for_five_thousand_seeds() -> None:
    assert violations_by_seed(range(5_000), partial(broken, sessions_under_faults)) == {}


# -- incarnations come and go ------------------------------------------------------------


@pytest.mark.law
@pytest.mark.simulation
async def test_nodes_restart_and_every_message_is_accounted_for() -> None:
    assert verdict_on_restarts(await restarts_under_faults()) == []


@pytest.mark.slow
def test_guarantees_hold_when_nodes_restart_for_a_few_seeds() -> None:
    assert violations_by_seed(range(EVERY_RUN), partial(broken, restarts_under_faults)) == {}


@pytest.mark.long
@pytest.mark.repeats("test_guarantees_hold_when_nodes_restart_for_a_few_seeds")
@pytest.mark.timeout(2400)
def test_guarantees_hold_when_nodes_restart_for_two_thousand_seeds() -> None:
    assert violations_by_seed(range(2_000), partial(broken, restarts_under_faults)) == {}


@pytest.mark.slow
@pytest.mark.parametrize("scenario", [long(sessions_under_faults), restarts_under_faults])
def test_a_seed_replays_its_trace(scenario: Scenario) -> None:
    traces = [simulate(scenario, seed=seed).trace for seed in (1, 2, 1)]
    assert traces[0] == traces[2] != traces[1]


# -- the tests can see ----------------------------------------------------------------


Plant = Callable[[pytest.MonkeyPatch], None]


def nothing_goes_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: what was written counts as acknowledged when a connection opens."""

    def resend(self: Session, received: int) -> None:
        self.acknowledge(self.written)
        self.acked = self.written = received

    monkeypatch.setattr(Session, "_resend_from", resend)


def acknowledged_before_it_is_delivered(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a batch counts as received 5 ms before the kernel gets it, and is lost with its connection."""
    begin = Connection.__init__

    def later(self: Connection, *args: Any, deliver: Callable[[list[Any]], None], **kwargs: Any) -> None:
        batches: list[list[Any]] = []

        def hand_over() -> None:
            batch = batches.pop(0)
            if not self.ended.done():
                deliver(batch)

        def receive(messages: list[Any]) -> None:
            batches.append(messages)
            timer = self._loop.call_later(0.005, hand_over)
            self.ended.add_done_callback(lambda _: timer.cancel())

        begin(self, *args, deliver=receive, **kwargs)

    monkeypatch.setattr(Connection, "__init__", later)


def given_up_and_writes_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a replaced connection still takes messages from the session after the new one is open."""
    resumed = Link._resumed

    def resumed_and_written_on(
        self: Link, incarnation: int, openings: int, connection: Connection, theirs: Resume
    ) -> None:
        earlier = self.connection
        resumed(self, incarnation, openings, connection, theirs)
        if earlier is not None and earlier.channel.opened:
            earlier.channel.next_record(now())

    monkeypatch.setattr(Link, "_resumed", resumed_and_written_on)


def given_up_and_reads_on(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a replaced connection still delivers the messages in transit."""
    cut, flush = Connection.cut, Connection._flush

    def give_up(self: Connection, why: str = "closed here", *, silent: bool = False) -> None:
        self.open = False
        if why != "another connection opened":
            cut(self, why, silent=silent)

    monkeypatch.setattr(Connection, "cut", give_up)
    monkeypatch.setattr(
        Connection, "_flush", lambda self, time: flush(self, time) if self.open or not self.channel.opened else None
    )


def abandoned_and_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a written call that has ended is resent on the next connection."""
    withdraw = Session.withdraw
    monkeypatch.setattr(
        Session, "withdraw", lambda self, message: message.fate == Fate.QUEUED and withdraw(self, message)
    )


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "sentence", "likely"),
    [
        (nothing_goes_again, "was accepted, and never taken", 0),
        (acknowledged_before_it_is_delivered, "was accepted, and never taken", 3),
        long(given_up_and_writes_on, "was accepted, and never taken", 0),
        long(given_up_and_reads_on, "times", 5),
        (abandoned_and_sent_again, "on a later connection", 0),
    ],
    ids=lambda value: value.__name__ if callable(value) else None,
)
def test_a_fault_planted_in_connections_is_found(plants: Plants, plant: Plant, sentence: str, likely: int) -> None:
    plant(plants)
    strict = partial(sessions_under_faults, 1.0)  # finds rare coincidences sooner
    plants.find(sentence, partial(broken, strict), [likely, *range(SEEDS)])


def numbers_of_sessions_are_not_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a RESUME of a new object of the peer goes on with the old one's count."""

    def resumed(self: Session, theirs: Resume) -> list[Outgoing]:
        self.peer, self.peer_limit = theirs.own, theirs.limit
        self._resend_from(max(self.acked, min(theirs.received, self.written)))
        return []

    monkeypatch.setattr(Session, "resumed", resumed)


def written_goes_to_the_next(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: what was written to one incarnation is sent again to the next."""
    end = Session.end
    monkeypatch.setattr(Session, "end", lambda self: ([], [each for part in end(self) for each in part]))


def nothing_was_executed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: dead letters say "no", though the message was written."""
    report = Inbound._report
    monkeypatch.setattr(
        Inbound, "_report", lambda self, link, messages, why, _, code: report(self, link, messages, why, "no", code)
    )


def nothing_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: messages that end with their session are silently dropped."""
    monkeypatch.setattr(Inbound, "_report", lambda *_: None)


def nothing_is_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a closing link does not report how many messages are uncertain."""
    closed = Inbound.closed
    monkeypatch.setattr(Inbound, "closed", lambda self, link, why, _: closed(self, link, why, 0))


def nothing_is_flushed(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a node that closes says goodbye at once."""

    async def settled(self: Link, deadline: float) -> bool:
        return True

    monkeypatch.setattr(Link, "_settled", settled)


def a_leaver_is_forgotten_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a leaving node is forgotten before its messages have arrived."""

    async def release(self: Links, name: str, _: float) -> None:
        await self.forget(name, "left")

    monkeypatch.setattr(Links, "release", release)


def any_incarnation_will_do(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fault: a reference to one incarnation reaches the next."""
    link_to = Kernel.link_to

    def any_link_to(self: Kernel, address: Address, node: NodeId, handler: str) -> Link:
        return link_to(self, replace(address, pinned=False), node, handler)

    monkeypatch.setattr(Kernel, "link_to", any_link_to)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "sentence", "likely"),
    [
        (numbers_of_sessions_are_not_checked, "times", 4),
        (written_goes_to_the_next, "times", 7),
        (nothing_was_executed, 'executed="no", and it was taken', 0),
        (nothing_is_reported, "is nowhere", 0),
        (nothing_is_counted, ": 0 lost", 0),
        (nothing_is_flushed, "it had been accepted before the node closed", 1),
        (a_leaver_is_forgotten_at_once, "it had been accepted before the node closed", 1),
        (any_incarnation_will_do, "was taken by", 0),
    ],
    ids=lambda value: value.__name__ if callable(value) else None,
)
def test_a_fault_planted_in_restarts_is_found(plants: Plants, plant: Plant, sentence: str, likely: int) -> None:
    plant(plants)
    plants.find(sentence, partial(broken, restarts_under_faults), [likely, *range(200)])


@pytest.mark.law
@pytest.mark.parametrize("scenario", [sessions_under_faults, restarts_under_faults])
@pytest.mark.parametrize("seed", with_long([*range(40), 873916346], {*range(2, 40), 873916346}))
def test_the_law_holds_with_encryption(scenario: Scenario, seed: int) -> None:
    with encryption_required():
        assert broken(scenario, seed) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scenario", "rule"),
    [(sessions_under_faults, "was not accepted"), (restarts_under_faults, "no cast has succeeded")],
)
def test_the_law_fails_if_nothing_gets_done(scenario: Scenario, rule: str, plants: Plants) -> None:
    idle.no_cast_is_accepted(plants)
    plants.find(rule, partial(broken, scenario), [0])
