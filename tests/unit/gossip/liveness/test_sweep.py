"""The sweep: whom it probes, when a member becomes unheard, and what ends that."""

from math import inf
from random import Random

import pytest

from clusterkit.config import Timers
from clusterkit.core.gossip.liveness.events import RequestProbe, SendProbe
from clusterkit.core.gossip.liveness.probes import Rotation
from clusterkit.core.gossip.liveness.sweep import Sweep
from clusterkit.core.gossip.replication.entry import Claim, Rank

START = 100.0


class Sweeper:
    """A sweep that has just probed all its members, with its claims and its clock."""

    def __init__(self, names="bcd", timers=None, stalls=None, stretch=1.0):
        self.claims = {name: Claim(7, 0, Rank.ALIVE, ready=True) for name in names}
        members = Rotation(Random(1))
        for name in names:
            members.add(name)
        self.sweep = Sweep(members, self, timers or Timers(), lambda name: (stalls or {}).get(name, 0.0))
        self.now, self.stretch = START, stretch
        self.sweep.request(START)
        self.first = self.wait(0)

    def claim(self, name):
        return self.claims[name]

    def believe(self, name, **fields):
        self.claims[name] = self.claims[name]._replace(**fields)

    def hear(self, names):
        for name in names:
            self.sweep.heard(name, self.now)

    def wait(self, seconds):
        end, effects = self.now + seconds, []
        while self.sweep.next_deadline <= end:
            assert self.sweep.next_deadline >= self.now
            self.now = self.sweep.next_deadline
            effects += self.sweep.run(self.now, self.stretch)
            assert self.sweep.next_deadline > self.now
        self.now = end
        return effects

    @property
    def unheard(self):
        return "".join(filter(self.sweep.is_unheard, self.claims))


def test_a_sweep_that_all_answer_costs_one_probe_each():
    sweeper = Sweeper()
    sweeper.hear("bcd")
    assert sweeper.first == [SendProbe(name, 0) for name in "bcd"]
    assert (sweeper.wait(60), sweeper.sweep.next_deadline, sweeper.sweep.take_changed()) == ([], inf, [])


@pytest.mark.parametrize(
    ("settings", "seconds"),
    [
        ({}, 6.0),
        ({"timers": Timers.wan()}, 24.0),
        ({"timers": Timers(suspicion_least=10)}, 10.7),
        ({"timers": Timers(probe_interval=20)}, 20.0),
        ({"stalls": {"b": 15.0, "c": 30.0}}, 15.0),
        ({"stretch": 4.0}, 24.0),
    ],
)
def test_a_silent_member_is_unheard_after_an_unconfirmed_suspicion(settings, seconds):
    sweeper = Sweeper(**settings)
    sweeper.hear("cd")
    requests_to_helpers = sweeper.wait(seconds - 0.01)
    assert len(requests_to_helpers) >= 5
    assert sweeper.unheard == ""
    sweeper.wait(0.02)
    assert (sweeper.unheard, sweeper.sweep.take_changed(), sweeper.sweep.take_changed()) == ("b", ["b"], [])


def test_the_helpers_take_turns_and_are_the_live_members_that_have_answered():
    sweeper = Sweeper("bcdef")
    sweeper.hear("def")
    sweeper.believe("f", rank=Rank.SUSPECT)
    assert sweeper.wait(1) == [RequestProbe("d", "b", 0), RequestProbe("e", "c", 0)]
    assert sweeper.wait(1) == [RequestProbe("e", "b", 0), RequestProbe("d", "c", 0)]


def test_a_node_that_hears_nobody_sends_nothing_more_until_it_has_a_helper():
    sweeper = Sweeper()
    assert (sweeper.wait(60), sweeper.unheard) == ([], "bcd")
    sweeper.hear("d")
    assert sweeper.wait(1) == [RequestProbe("d", "b", 0), RequestProbe("d", "c", 0)]


def test_a_further_sweep_waits_three_seconds_and_does_not_restart_the_time_of_silent_members():
    sweeper = Sweeper("bc")
    sweeper.hear("c")
    sweeper.wait(0.5)
    sweeper.sweep.request(sweeper.now)
    assert sweeper.wait(2.4) == [RequestProbe("c", "b", 0)] * 2
    assert sweeper.wait(0.1) == [RequestProbe("c", "b", 0), SendProbe("b", 0), SendProbe("c", 0)]
    assert (sweeper.wait(3), sweeper.unheard) == ([], "b")
    assert (sweeper.wait(3), sweeper.unheard) == ([], "bc")


def test_only_a_sign_of_life_from_after_the_probe_counts():
    sweeper = Sweeper()
    sweeper.wait(6)
    sweeper.sweep.take_changed()
    sweeper.sweep.heard("b", START - 0.1)
    sweeper.sweep.heard("c", START + 0.1)
    assert (sweeper.unheard, sweeper.sweep.take_changed()) == ("bd", ["c"])


@pytest.mark.parametrize("news", [{"inc": 1}, {"incarnation": 8}])
def test_an_accused_member_is_unheard_until_it_refutes_or_restarts(news):
    sweeper = Sweeper("bc")
    sweeper.believe("b", rank=Rank.SUSPECT)
    sweeper.wait(6)
    sweeper.hear("bc")
    assert sweeper.unheard == "b"
    sweeper.believe("b", rank=Rank.ALIVE, **news)
    assert (sweeper.unheard, sweeper.wait(60), sweeper.sweep.silent) == ("", [], {})


def test_a_suspect_that_answers_in_time_never_becomes_unheard():
    sweeper = Sweeper("b")
    sweeper.believe("b", rank=Rank.SUSPECT)
    sweeper.hear("b")
    assert (sweeper.wait(60), sweeper.unheard) == ([], "")


def test_a_member_that_is_down_is_not_probed_but_still_becomes_unheard():
    sweeper = Sweeper("bc")
    sweeper.hear("c")
    sweeper.believe("b", rank=Rank.DOWN)
    assert (sweeper.wait(60), sweeper.unheard, sweeper.sweep.next_deadline) == ([], "b", inf)
    sweeper.sweep.request(sweeper.now)
    assert sweeper.wait(0) == [SendProbe("c", 0)]


def test_the_time_of_a_stall_does_not_count():
    sweeper = Sweeper("b")
    sweeper.wait(3)
    sweeper.sweep.postpone(2.0)
    assert (sweeper.wait(4.9), sweeper.unheard) == ([], "")
    assert (sweeper.wait(0.2), sweeper.unheard) == ([], "b")
    sweeper.sweep.postpone(2.0)
    assert (sweeper.wait(1), sweeper.unheard) == ([], "b")
