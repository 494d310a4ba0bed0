"""The failure detector's state machine, driven one event at a time."""

from dataclasses import replace
from random import Random

import pytest

from clusterkit.config import Timers
from clusterkit.core.gossip.liveness import probes as probes_module
from clusterkit.core.gossip.liveness.detector import FailureDetector
from clusterkit.core.gossip.liveness.events import (
    Accuse,
    Accused,
    ClaimChanged,
    DialRefused,
    Effect,
    Event,
    IndirectProbeAnswered,
    LinkLost,
    LinkOpened,
    ProbeAnswered,
    ProbeRequested,
    ProbeUrged,
    RefusalReported,
    Refute,
    ReportProbe,
    ReportRefusal,
    RequestProbe,
    SelfAccused,
    SendProbe,
    SignOfLife,
    Tick,
    Unwatch,
    UrgeProbe,
    Watch,
)
from clusterkit.core.gossip.liveness.safeguards import LivenessSafeguards
from clusterkit.core.gossip.replication.entry import Claim, Rank

ALIVE, SUSPECT, DOWN, LEFT = Rank


def claim(rank: Rank = ALIVE, *, incarnation: int = 7, inc: int = 0) -> Claim:
    return Claim(incarnation, inc, rank, ready=True)


BY_HAND = Timers(probe_interval=100.0)
"""Timers without periodic probes, so that only events start a probe."""


class Member:
    """The detector of the member "me", with its claims and clock. All members start alive at incarnation 7."""

    def __init__(self, others: str = "b", timers: Timers = BY_HAND, size: int = 0, **off: bool) -> None:
        self.claims = {name: claim() for name in ("me", *others)}
        guards = replace(LivenessSafeguards(), **off)
        self.size = size
        self.liveness = FailureDetector("me", self, Random(1), timers, guards, ring_size=lambda: self.size)
        self.now = 1.0
        for name in others:
            self.take(Watch(name))

    def claim(self, name: str) -> Claim:
        return self.claims[name]

    def take(self, event: Event, after: float = 0.0) -> list[Effect]:
        """Advance the clock by ``after``, process the event, and store the resulting claims."""
        self.now += after
        effects = self.liveness.step(event, self.now)
        for effect in effects:
            if isinstance(effect, Accuse):
                self.believe(effect.name, effect.claim)
        return effects

    def believe(self, name: str, what: Claim) -> list[Effect]:
        self.claims[name] = what
        return self.take(ClaimChanged(name))

    def pass_time(self, seconds: float) -> list[Effect]:
        """Advance the clock, ticking punctually at each deadline."""
        end, effects = self.now + seconds, []
        while (deadline := self.liveness.next_deadline) is not None and deadline <= end:
            self.now = max(self.now, deadline)
            effects += self.take(Tick())
        self.now = end
        return effects

    def probe(self, target: str = "b") -> SendProbe:
        """Make the detector probe a member."""
        (probe,) = self.take(ProbeUrged(target))
        assert isinstance(probe, SendProbe)
        return probe

    def suspected(self, name: str = "b") -> list[Effect]:
        """Probe a member and let the probe time out."""
        self.probe(name)
        effects = of(Accuse, self.pass_time(0.75))
        assert Accuse(name, claim(SUSPECT), push=True) in effects
        return effects


def of(kind: type[Effect], effects: list[Effect]) -> list[Effect]:
    return [effect for effect in effects if isinstance(effect, kind)]


def place(target: str, others: str) -> int:
    """Return this member's position in the order of reporters for the target."""
    return Member(others).liveness._witnesses.turn("me", target)[0]


# -- probes ----------------------------------------------------------------------------------


def test_detector_without_peers_has_no_deadline() -> None:
    member = Member("")
    assert member.liveness.next_deadline is None
    assert member.take(Tick()) == []
    assert member.liveness.next_deadline is None


def test_members_are_probed_in_turn() -> None:
    member = Member("bcd", timers=Timers())
    seen = []
    for _ in range(3):
        deadline = member.liveness.next_deadline
        assert deadline is not None
        assert deadline <= member.now + 0.5
        (probe,) = member.pass_time(deadline - member.now)
        assert isinstance(probe, SendProbe)
        seen.append(probe.to)
        assert member.take(ProbeAnswered(probe.number, probe.to), after=0.001) == []
    assert sorted(seen) == ["b", "c", "d"]


def test_silent_member_is_probed_through_three_helpers_and_then_suspected() -> None:
    member = Member("bcdef")
    member.probe()
    asked = of(RequestProbe, member.pass_time(0.301))
    helpers = {each.via for each in asked if isinstance(each, RequestProbe) and each.target == "b"}
    assert len(helpers) == 3
    assert "b" not in helpers
    effects = member.pass_time(0.401)
    assert of(Accuse, effects) == [Accuse("b", claim(SUSPECT), push=True)]
    assert {each.via for each in effects if isinstance(each, UrgeProbe)} == {*"cdef"}


def test_late_answer_prevents_suspicion_but_does_not_improve_local_health() -> None:
    member = Member("bc")
    member.take(SelfAccused(claim(SUSPECT)))
    probe = member.probe()
    member.pass_time(0.9)
    member.take(ProbeAnswered(probe.number, "b"))
    assert of(Accuse, member.pass_time(1.0)) == []
    assert member.liveness.health == 1


def test_answer_through_a_helper_prevents_suspicion() -> None:
    member = Member("bc")
    probe = member.probe()
    member.pass_time(0.301)
    assert member.take(IndirectProbeAnswered(probe.number, "x", ok=True)) == []
    assert member.take(IndirectProbeAnswered(99, "c", ok=True)) == []
    assert member.take(IndirectProbeAnswered(probe.number, "c", ok=True)) == []
    assert of(Accuse, member.pass_time(0.4)) == []


def test_only_alive_members_are_chosen_as_helpers() -> None:
    member = Member("bcde")
    member.believe("c", claim(DOWN))
    member.believe("d", claim(SUSPECT))
    probe = member.probe()
    assert member.pass_time(0.301) == [RequestProbe("e", "b", probe.number)]


def test_one_probe_at_a_time_for_a_member() -> None:
    member = Member()
    member.probe()
    assert member.take(ProbeUrged("b")) == []
    assert member.take(LinkLost("b")) == []


def test_a_lost_link_is_probed_at_once() -> None:
    member = Member()
    assert member.take(LinkLost("b")) == [SendProbe("b", 1)]
    assert member.take(LinkLost("x")) == []


def test_probe_started_before_a_refutation_causes_no_suspicion() -> None:
    for guarded in (True, False):
        member = Member(stale_probes=guarded)
        member.probe()
        member.pass_time(0.35)
        member.believe("b", claim(inc=1))
        accused = of(Accuse, member.pass_time(0.4))
        assert accused == ([] if guarded else [Accuse("b", claim(SUSPECT, inc=1), push=True)])


def test_answer_to_an_unknown_probe_is_ignored() -> None:
    member = Member()
    assert member.take(ProbeAnswered(99, "b")) == []


# -- probes for others -----------------------------------------------------------------------


def test_requested_probe_that_is_answered_is_reported_as_successful() -> None:
    member = Member("bc")
    assert member.take(ProbeRequested(5, "c", "b")) == [SendProbe("b", 1)]
    assert member.take(ProbeAnswered(1, "b")) == [ReportProbe("c", 5, "b", ok=True)]


def test_requested_probe_that_times_out_is_reported_as_failed() -> None:
    member = Member("bc")
    member.take(ProbeRequested(5, "c", "b"))
    assert member.pass_time(0.31) == [ReportProbe("c", 5, "b", ok=False)]


def test_probe_request_fails_at_once_for_a_non_member_and_succeeds_for_self() -> None:
    member = Member("bc")
    assert member.take(ProbeRequested(5, "c", "x")) == [ReportProbe("c", 5, "x", ok=False)]
    assert member.take(ProbeRequested(6, "c", "me")) == [ReportProbe("c", 6, "me", ok=True)]


def test_probes_in_flight_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probes_module, "_MAX_PROBES", 1)
    member = Member("bc")
    member.take(ProbeRequested(5, "c", "b"))
    assert member.take(ProbeRequested(6, "c", "b")) == [ReportProbe("c", 6, "b", ok=False)]
    assert member.take(ProbeUrged("b")) == []


# -- suspicion -------------------------------------------------------------------------------


def test_suspicion_without_other_members_has_the_minimum_timeout() -> None:
    member = Member()
    member.suspected()
    assert of(Accuse, member.pass_time(2.3)) == []
    assert of(Accuse, member.pass_time(0.3)) == [Accuse("b", claim(DOWN), push=True)]


def test_unconfirmed_suspicion_has_the_maximum_timeout() -> None:
    member = Member("bc")
    member.suspected()
    assert of(Accuse, member.pass_time(5.9)) == []
    assert of(Accuse, member.pass_time(0.2)) == [Accuse("b", claim(DOWN), push=True)]


def test_only_a_distinct_accuser_shortens_the_suspicion() -> None:
    member = Member("bc")
    member.suspected()
    for _ in range(2):
        member.take(Accused("b", claim(SUSPECT), by="me"))
    assert of(Accuse, member.pass_time(2.6)) == []
    member.take(Accused("b", claim(SUSPECT), by="c"))
    assert of(Accuse, member.pass_time(0.01)) == [Accuse("b", claim(DOWN), push=True)]


def test_suspicion_raised_by_another_member_is_confirmed_once() -> None:
    member = Member("bcd")
    member.claims["b"] = claim(SUSPECT)
    member.take(Accused("b", claim(SUSPECT), by="c"))
    assert of(Accuse, member.suspected()) == [Accuse("b", claim(SUSPECT), push=True)]
    member.probe()
    assert of(Accuse, member.pass_time(0.75)) == []


def test_fully_confirmed_suspicion_gets_no_further_confirmation() -> None:
    member = Member("bcdef")
    member.claims["b"] = claim(SUSPECT)
    for by in "cdef":
        member.take(Accused("b", claim(SUSPECT), by))
    member.probe()
    assert of(Accuse, member.pass_time(0.75)) == []


def test_refutation_ends_the_suspicion() -> None:
    member = Member(timers=Timers())
    member.suspected()
    member.believe("b", claim(inc=1))
    for _ in range(10):  # b answers every probe
        for probe in of(SendProbe, member.pass_time(0.5)):
            assert isinstance(probe, SendProbe)
            member.take(ProbeAnswered(probe.number, "b"))
    assert member.claims["b"] == claim(inc=1)


def test_answered_probe_restarts_the_suspicion_timeout() -> None:
    for guarded, ends in ((True, []), (False, [Accuse("b", claim(DOWN), push=True)])):
        member = Member(proof_of_life=guarded)
        member.suspected()
        member.pass_time(2.0)
        member.take(ProbeAnswered(member.probe().number, "b"))
        assert of(Accuse, member.pass_time(1.0)) == ends


def test_answer_to_an_earlier_probe_does_not_restart_the_suspicion_timeout() -> None:
    member = Member()
    probe = member.probe()
    member.believe("b", claim(SUSPECT))
    member.take(ProbeAnswered(probe.number, "b"))
    assert of(Accuse, member.pass_time(2.6)) == [Accuse("b", claim(DOWN), push=True)]


def test_accusation_that_does_not_match_the_stored_claim_is_ignored() -> None:
    member = Member("bc")
    for other in (claim(SUSPECT, incarnation=6), claim(SUSPECT, inc=1), claim(DOWN)):
        member.take(Accused("b", other, by="c"))
        member.take(Accused("x", other, by="c"))
    assert member.claims["b"].rank is ALIVE


def test_designated_reporters_declare_a_member_down_before_the_others() -> None:
    names = "abcdefghijklmnop"
    targets = {place(name, names) < 5: name for name in names}
    taken = {}
    for is_teller, target in targets.items():
        member = Member(names)
        member.believe(target, claim(SUSPECT))
        for by in [each for each in names if each != target][:4]:
            member.take(Accused(target, claim(SUSPECT), by))
        taken[is_teller] = [bool(of(Accuse, member.pass_time(seconds))) for seconds in (2.51, 0.24, 0.26)]
    assert taken == {True: [True, False, False], False: [False, False, True]}


def test_failed_probe_means_down_without_suspicion_and_indirect_probes() -> None:
    member = Member(suspicion=False, indirect_probes=False)
    member.probe()
    assert of(Accuse, member.pass_time(0.75)) == [Accuse("b", claim(DOWN), push=True)]


def test_suspicion_has_the_minimum_timeout_when_confirmations_are_disabled() -> None:
    member = Member("bcd", confirmations=False)
    member.suspected()
    assert of(Accuse, member.pass_time(2.6)) == [Accuse("b", claim(DOWN), push=True)]


# -- members that are down -------------------------------------------------------------------


def test_down_member_is_probed_only_while_its_link_is_open() -> None:
    member = Member(timers=Timers())
    member.believe("b", claim(DOWN))
    assert member.pass_time(2.0) == []
    assert member.take(LinkOpened("b")) == [SendProbe("b", 1)]
    assert {type(effect) for effect in member.pass_time(4.0)} == {SendProbe}
    member.take(LinkLost("b"))
    member.pass_time(1.0)
    assert member.pass_time(2.0) == []


def test_member_that_left_is_not_probed() -> None:
    member = Member(timers=Timers())
    member.take(LinkOpened("b"))
    member.believe("b", claim(LEFT))
    assert member.take(ProbeUrged("b")) == []
    assert member.pass_time(2.0) == []


def test_down_verdict_from_another_member_cancels_indirect_probing() -> None:
    member = Member("bc")
    member.probe()
    member.believe("b", claim(DOWN))
    assert RequestProbe("c", "b", 1) not in member.pass_time(0.4)


def test_unwatching_a_member_cancels_its_probes_and_suspicion() -> None:
    member = Member()
    member.suspected()
    member.probe()
    member.take(Unwatch("b"))
    member.take(Unwatch("b"))
    assert member.liveness.next_deadline is None
    assert member.take(ClaimChanged("b")) == []


def test_watching_an_already_suspected_member_starts_the_suspicion_timeout() -> None:
    member = Member("")
    member.claims["b"] = claim(SUSPECT)
    member.take(Watch("b"))
    assert Accuse("b", claim(DOWN), push=True) in member.pass_time(2.6)


# -- refused dials ---------------------------------------------------------------------------


def test_refused_dial_means_down_in_a_ring_of_two() -> None:
    assert Member().take(DialRefused("b", 7)) == [Accuse("b", claim(DOWN), push=True)]


def test_refused_dial_needs_a_second_observer_in_a_larger_ring() -> None:
    member = Member("bc")
    assert member.take(DialRefused("b", 7)) == [ReportRefusal("b", 7)]
    assert member.take(DialRefused("b", 7), after=0.1) == [], "once is enough"
    assert member.take(RefusalReported("b", 7, by="c"), after=0.1) == [Accuse("b", claim(DOWN), push=True)]


def test_refused_dial_means_down_when_the_second_observer_is_disabled() -> None:
    member = Member("bc", second_observer=False)
    assert member.take(DialRefused("b", 7)) == [Accuse("b", claim(DOWN), push=True)]


def test_refusals_outside_the_window_do_not_mean_down() -> None:
    for guarded, found in ((True, []), (False, [Accuse("b", claim(DOWN), push=True)])):
        member = Member("bc", refusal_window=guarded)
        member.take(DialRefused("b", 7))
        assert member.take(RefusalReported("b", 7, by="c"), after=1.1) == found


def test_refusals_reported_by_two_other_members_mean_down() -> None:
    member = Member("bcd")
    assert member.take(RefusalReported("b", 7, by="c")) == []
    assert member.take(RefusalReported("b", 7, by="d")) == [Accuse("b", claim(DOWN), push=True)]


def test_refusal_for_another_incarnation_or_a_down_member_is_ignored() -> None:
    member = Member("bcd")
    member.take(DialRefused("b", 7))
    member.believe("b", claim(incarnation=8))
    assert member.take(RefusalReported("b", 7, by="c")) == []
    assert member.take(DialRefused("b", 7)) == []
    assert member.take(DialRefused("x", 7)) == []
    member.believe("b", claim(DOWN, incarnation=8))
    assert member.take(DialRefused("b", 8)) == []


def test_refusal_for_another_incarnation_counts_when_the_incarnation_check_is_disabled() -> None:
    member = Member("b", incarnations=False)
    assert member.take(DialRefused("b", 6)) == [Accuse("b", claim(DOWN), push=True)]


def test_opened_link_retracts_the_local_refusal() -> None:
    member = Member("bc")
    member.take(DialRefused("b", 7))
    member.take(LinkOpened("b"))
    assert member.take(RefusalReported("b", 7, by="c")) == []


def test_all_peers_are_declared_down_when_the_last_peer_refuses_too() -> None:
    member = Member("bc")
    assert member.take(DialRefused("b", 7)) == [ReportRefusal("b", 7)]
    downs = [Accuse(name, claim(DOWN), push=True) for name in "bc"]
    assert member.take(DialRefused("c", 7)) == downs


def test_other_observers_report_a_refusal_only_after_a_delay() -> None:
    names = "abcdefghijklmnop"
    target = next(name for name in names if place(name, names) >= 5)
    member = Member(names)
    assert member.take(DialRefused(target, 7)) == []
    assert member.pass_time(0.24) == []
    assert of(ReportRefusal, member.pass_time(0.3)) == [ReportRefusal(target, 7)]
    assert member.take(RefusalReported(target, 7, by="a" if target != "a" else "b")) == [
        Accuse(target, claim(DOWN), push=False)
    ]


def test_refusals_are_reported_at_once_when_designated_reporters_are_disabled() -> None:
    names = "abcdefghijklmnop"
    member = Member(names, tellers=False)
    assert all(member.take(DialRefused(name, 7)) == [ReportRefusal(name, 7)] for name in names[:-1])


# -- accusations against this member ---------------------------------------------------------


def test_an_accusation_is_refuted_once_with_a_higher_number() -> None:
    member = Member()
    assert member.take(SelfAccused(claim(SUSPECT))) == [Refute(1)]
    assert member.liveness.health == 1
    assert member.take(Accused("me", claim(DOWN), by="b")) == []
    member.claims["me"] = claim(inc=1)
    assert member.take(SelfAccused(claim(DOWN))) == []
    assert member.take(SelfAccused(claim(DOWN, inc=1))) == [Refute(2)]
    assert member.believe("me", claim(SUSPECT, inc=4)) == [Refute(5)]


@pytest.mark.parametrize("other", [claim(), claim(LEFT), claim(SUSPECT, incarnation=6), claim(DOWN, incarnation=8)])
def test_only_accusations_against_the_current_incarnation_are_refuted(other: Claim) -> None:
    assert Member().take(SelfAccused(other)) == []


def test_member_that_left_does_not_refute_accusations() -> None:
    member = Member()
    member.claims["me"] = claim(LEFT)
    assert member.take(SelfAccused(claim(SUSPECT))) == []


def test_refutation_keeps_the_number_when_the_safeguard_is_disabled() -> None:
    member = Member(refutation_raises=False)
    assert member.take(SelfAccused(claim(SUSPECT, inc=3))) == [Refute(3)]


# -- local lag and health --------------------------------------------------------------------


def late(member: Member, seconds: float, event: Event | None = None) -> list[Effect]:
    """Process an event ``seconds`` after the next deadline."""
    deadline = member.liveness.next_deadline
    assert deadline is not None
    return member.take(event or Tick(), after=deadline + seconds - member.now)


@pytest.mark.parametrize("event", [Tick(), LinkOpened("c")])
def test_probe_is_discarded_if_the_event_loop_lagged_during_it(event: Event) -> None:
    member = Member("bc")
    member.probe()
    late(member, 0.2, event)
    assert member.liveness.health == 1
    assert member.pass_time(2.0) == []


def test_slightly_late_tick_waits_for_sockets_to_be_read_before_timing_out() -> None:
    member = Member("bc")
    probe = member.probe()
    member.pass_time(0.25)
    assert late(member, 0.06) == [], "due, but there may be an answer"
    assert member.liveness.health == 1
    assert member.pass_time(0.06) == [RequestProbe("c", "b", probe.number)]


def test_late_tick_without_a_probe_does_not_worsen_local_health() -> None:
    member = Member()
    late(member, 0.1)
    assert member.liveness.health == 0


def test_deadline_moved_into_the_past_by_a_confirmation_is_not_counted_as_lag() -> None:
    member = Member("bc")
    member.suspected()
    member.pass_time(5.0)
    member.take(Accused("b", claim(SUSPECT), by="c"))
    assert of(Accuse, member.pass_time(0.001)) == [Accuse("b", claim(DOWN), push=True)]
    assert member.liveness.health == 1  # because the helper did not answer


def test_no_member_is_accused_during_the_quiet_period_after_a_stall() -> None:
    member = Member("bc")
    member.believe("b", claim(SUSPECT))
    member.take(Accused("b", claim(SUSPECT), by="c"))
    member.take(Accused("b", claim(SUSPECT), by="d"))
    assert late(member, 3.0) == []
    assert member.take(DialRefused("b", 7)) == []
    member.take(RefusalReported("b", 7, by="d"))
    assert member.take(RefusalReported("b", 7, by="c")) == []
    member.probe()
    assert of(Accuse, member.pass_time(2.4)) == []
    assert of(Accuse, member.pass_time(4.0)) == [Accuse("b", claim(DOWN), push=True)]


def test_suspicion_does_not_expire_during_the_quiet_period_after_a_stall() -> None:
    member = Member("b")
    late(member, 3.0)
    member.believe("b", claim(SUSPECT))
    assert of(Accuse, member.pass_time(2.45)) == []


def test_silent_helpers_worsen_local_health() -> None:
    for answer, health in ((False, 0), (None, 1)):
        member = Member("bc")
        probe = member.probe()
        member.pass_time(0.301)
        if answer is not None:
            member.take(IndirectProbeAnswered(probe.number, "c", ok=answer))
        member.pass_time(0.401)
        assert member.liveness.health == health


def test_answered_probe_improves_local_health() -> None:
    member = Member()
    member.take(SelfAccused(claim(SUSPECT)))
    member.take(ProbeAnswered(member.probe().number, "b"))
    assert member.liveness.health == 0


def test_bad_local_health_lengthens_the_probe_timeout() -> None:
    member = Member("bc")
    for inc in range(3):
        member.take(SelfAccused(claim(SUSPECT, inc=inc)))
    member.probe()
    assert of(RequestProbe, member.pass_time(1.1)) == []
    assert of(RequestProbe, member.pass_time(0.2)) == [RequestProbe("c", "b", 1)]


@pytest.mark.parametrize(("size", "seconds"), [(32, 6.0), (256, 24.0)])
def test_the_sweep_of_a_busy_large_ring_waits_longer(size, seconds):
    member = Member("bc", timers=Timers(), size=size)
    member.liveness.sweep.request(member.now)
    member.take(Tick())
    member.pass_time(seconds - 0.1)
    assert not member.liveness.sweep.is_unheard("b")
    member.pass_time(0.2)
    assert member.liveness.sweep.is_unheard("b")


# -- signs of life


def test_any_record_received_after_a_probe_counts_as_its_answer() -> None:
    member = Member("bc")
    [probe] = member.take(ProbeUrged("b"))
    assert (probe, member.liveness.awaited) == (SendProbe("b", 1), ["b"])
    assert member.take(SignOfLife("b", member.now)) == []  # it may predate the probe
    assert member.liveness.awaited == ["b"]
    assert member.take(SignOfLife("c", member.now + 0.1), after=0.2) == []
    member.take(SignOfLife("b", member.now - 0.1))
    assert member.liveness.awaited == []
    assert member.pass_time(10.0) == []


def test_sign_of_life_restarts_the_suspicion_timeout() -> None:
    member = Member("b")
    member.take(ProbeUrged("b"))
    member.pass_time(1.0)
    ranks = [member.claims["b"].rank]
    assert member.liveness.awaited == ["b"]
    for _ in range(5):
        member.pass_time(1.0)
        member.take(SignOfLife("b", member.now - 0.5))
        member.take(SignOfLife("b", member.now - 0.5))  # ignored: the suspicion began later
    ranks.append(member.claims["b"].rank)
    member.pass_time(2.6)
    assert [*ranks, member.claims["b"].rank] == [Rank.SUSPECT, Rank.SUSPECT, Rank.DOWN]


def test_opened_link_restarts_the_suspicion_timeout() -> None:
    member = Member("b")
    member.take(ProbeUrged("b"))
    member.pass_time(1.0)
    assert member.claims["b"].rank is Rank.SUSPECT
    member.pass_time(2.0)
    member.take(LinkOpened("b"))  # and its refutation comes later
    member.take(LinkLost("b"))
    ranks = []
    for seconds in (2.4, 1.0):
        member.pass_time(seconds)
        ranks.append(member.claims["b"].rank)
    assert ranks == [Rank.SUSPECT, Rank.DOWN]  # without the link it would be down earlier


# -- large rings -----------------------------------------------------------------------------


def seconds_until_down(member: Member) -> float:
    began = member.now
    member.probe()
    while member.claims["b"].rank is not DOWN:
        member.pass_time(0.05)
    return member.now - began


@pytest.mark.parametrize(("size", "stretch"), [(32, 1), (64, 2), (128, 4), (1000, 4)])
def test_a_large_ring_waits_longer_after_an_arrival(size: int, stretch: int) -> None:
    member = Member(timers=Timers(probe_interval=1e6, confirmations=0), size=size)
    member.pass_time(size)
    member.claims["c"] = claim()
    member.take(Watch("c"))
    assert seconds_until_down(member) == pytest.approx(3.2 * stretch, abs=0.1)


def test_newcomer_to_a_large_ring_waits_longest_before_declaring_a_member_down() -> None:
    assert 32 < seconds_until_down(Member(size=128)) < 32 + 10.1


def test_a_member_that_arrived_while_the_ring_was_small_gets_the_time_of_the_grown_ring() -> None:
    member = Member(size=6)
    member.suspected()
    member.size = 128
    member.pass_time(30)
    assert member.claims["b"].rank is SUSPECT
    member.pass_time(5)
    assert member.claims["b"].rank is DOWN


def test_large_ring_uses_short_timeouts_until_a_suspicion_is_refuted() -> None:
    calm, alarmed = (Member("bc", Timers(probe_interval=1e6, confirmations=0), size=128) for _ in range(2))
    for member in (calm, alarmed):
        member.pass_time(33)
    alarmed.believe("c", claim(SUSPECT))
    alarmed.believe("c", claim(inc=1))
    assert seconds_until_down(calm) == pytest.approx(3.2, abs=0.1)
    assert seconds_until_down(alarmed) == pytest.approx(12.8, abs=0.1)


def test_a_stall_is_known_before_the_next_step_and_for_a_while_after_it() -> None:
    member = Member(timers=Timers())
    detector = member.liveness
    due = detector.next_deadline
    assert due is not None
    assert not detector.has_stalled(due + 0.5)
    assert detector.has_stalled(due + 5)
    detector.step(Tick(), due + 5)
    assert detector.has_stalled(due + 5)
