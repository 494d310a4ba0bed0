"""How the failure detector's effects become messages, news and claims."""

from random import Random

from clusterkit.config import Timers
from clusterkit.core.gossip.liveness import events as liveness
from clusterkit.core.gossip.protocol.broadcast import Broadcast
from clusterkit.core.gossip.protocol.detection import STALL_KEY, Detection
from clusterkit.core.gossip.protocol.messages import Ask, Asked, News, Probe, RingMessage, Urge
from clusterkit.core.gossip.protocol.sync import AntiEntropy
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.state import RingState
from clusterkit.core.values.payload import encode

TIMERS = Timers(probe_interval=100.0)


class Watcher:
    """Member "a" of "abcd", its detector, and the messages that it sends."""

    def __init__(self) -> None:
        self.ring = RingState(Writer("a", 10))
        self.sent: list[tuple[str, RingMessage]] = []
        self.refuted: list[int] = []
        self.news = Broadcast("a", 10)
        sync = AntiEntropy(self.ring, {}, lambda: 0.0, self.send)
        self.detection = Detection(self.ring, sync, self.news, Random(1), TIMERS, self.send, self.refuted.append)
        self.now = 1.0
        self.ring.announce("10.0.0.1", 7022, b"", 0.0)
        self.ring.merge_claim("a", Claim(10, 0, Rank.ALIVE, True))
        for name in "bcd":
            self.ring.insert(name, "10.0.0.1", 7022, 0.0)
            self.ring.merge_claim(name, Claim(7, 0, Rank.ALIVE, True))
            self.take(liveness.Watch(name))

    def send(self, name: str, message: RingMessage) -> None:
        self.sent.append((name, message))

    def take(self, event: liveness.Event) -> list[tuple[str, RingMessage]]:
        """Process an event and return the messages sent."""
        self.sent = []
        self.detection.step(event, self.now)
        return self.sent

    def pass_time(self, seconds: float) -> list[tuple[str, RingMessage]]:
        end, sent = self.now + seconds, []
        while (at := self.detection.liveness.next_deadline) is not None and at <= end:
            self.now = max(at, self.now)
            sent += self.take(liveness.Tick())
        self.now = end
        return sent

    def told(self) -> list[News]:
        return [news for _, news in self.news.take("abcd", "bcd")][:1]


def test_a_probe_carries_the_digests_and_helpers_are_asked_when_it_goes_unanswered() -> None:
    watcher = Watcher()
    digests = watcher.ring.ring_digest, watcher.ring.claims_digest
    assert watcher.take(liveness.ProbeUrged("b")) == [("b", Probe(1, digests))]
    assert sorted(watcher.pass_time(0.35), key=str) == [("c", Ask(1, "b")), ("d", Ask(1, "b"))]


def test_accusation_is_stored_and_broadcast_and_others_are_urged_to_probe() -> None:
    watcher = Watcher()
    watcher.take(liveness.ProbeUrged("b"))
    sent = watcher.pass_time(1.0)
    assert watcher.ring.claim("b").rank is Rank.SUSPECT
    assert {name for name, message in sent if message == Urge("b")} == {"c", "d"}
    [news] = watcher.told()
    assert [(each.name, each.claim.rank, each.by) for each in news.accusations] == [("b", Rank.SUSPECT, "a")]


def test_accused_member_receives_the_accusation_before_the_probe() -> None:
    watcher = Watcher()
    watcher.ring.merge_claim("b", Claim(7, 0, Rank.SUSPECT, True))
    [(to, warning), (also, probe)] = watcher.take(liveness.ProbeUrged("b"))
    assert (to, also) == ("b", "b")
    assert isinstance(warning, News)
    assert [each.claim.rank for each in warning.accusations] == [Rank.SUSPECT]
    assert isinstance(probe, Probe)


def test_requester_receives_the_result_of_an_indirect_probe() -> None:
    watcher = Watcher()
    [(_, probe)] = watcher.take(liveness.ProbeRequested(5, "c", "b"))
    assert isinstance(probe, Probe)
    assert watcher.take(liveness.ProbeAnswered(probe.number, "b")) == [("c", Asked(5, "b", True))]


def test_refused_dials_are_broadcast_and_two_observers_make_a_verdict() -> None:
    watcher = Watcher()
    watcher.take(liveness.DialRefused("b", 7))
    [news] = watcher.told()
    assert [(each.name, each.incarnation, each.by) for each in news.refusals] == [("b", 7, "a")]
    watcher.take(liveness.RefusalReported("b", 7, "c"))
    assert watcher.ring.claim("b").rank is Rank.DOWN
    [news] = watcher.told()
    assert [each.claim.rank for each in news.accusations] == [Rank.DOWN]


def test_only_designated_reporters_broadcast_a_verdict() -> None:
    names = [f"n{i:02}" for i in range(30)]
    watcher = Watcher()
    for name in names:
        watcher.ring.insert(name, "10.0.0.1", 7022, 0.0)
        watcher.ring.merge_claim(name, Claim(7, 0, Rank.ALIVE, True))
        watcher.take(liveness.Watch(name))
    silent = []
    for name in names:
        watcher.take(liveness.DialRefused(name, 7))
        watcher.told()
        watcher.take(liveness.RefusalReported(name, 7, "c"))
        assert watcher.ring.claim(name).rank is Rank.DOWN
        silent += [name] * (not watcher.told())
    assert 0 < len(silent) < 30


def test_accusation_of_this_node_is_refuted_with_a_higher_number() -> None:
    watcher = Watcher()
    accusation = Claim(10, 4, Rank.SUSPECT, True)
    watcher.ring.merge_claim("a", accusation)
    watcher.take(liveness.SelfAccused(accusation))
    assert watcher.refuted == [5]


def test_locally_observed_claim_is_broadcast_once() -> None:
    watcher = Watcher()
    watcher.detection.observe("b", Claim(7, 0, Rank.DOWN, True))
    assert len(watcher.told()) == 1
    watcher.detection.observe("b", Claim(7, 0, Rank.DOWN, True))
    assert watcher.told() == []
    assert watcher.detection.answer_timeout == TIMERS.probe_timeout + TIMERS.indirect_timeout


def test_a_member_that_has_announced_stalls_is_suspected_for_longer() -> None:
    watcher = Watcher()
    metas = {"patient": encode({STALL_KEY: 15}), "plain": encode({"zone": "a"}), "unreadable": b"\xc1"}
    for name, meta in metas.items():
        watcher.ring.insert(name, "10.0.0.1", 7022, 0.0, meta=meta)
        watcher.ring.merge_claim(name, Claim(7, 0, Rank.ALIVE, True))
        watcher.take(liveness.Watch(name))
        watcher.take(liveness.ProbeUrged(name))
    watcher.pass_time(12.0)
    assert [watcher.ring.claim(name).rank for name in metas] == [Rank.SUSPECT, Rank.DOWN, Rank.DOWN]
    watcher.pass_time(12.0)
    assert watcher.ring.claim("patient").rank is Rank.DOWN


def test_only_a_small_ring_probes_on_the_beat():
    def delay_in(members: int) -> float:
        ring = RingState(Writer("a", 10))
        sync = AntiEntropy(ring, {}, lambda: 0.0, print)
        detection = Detection(ring, sync, Broadcast("a", 10), Random(1), TIMERS, print, print)
        detection.on_beat = lambda _: 0.125
        for number in range(members):
            ring.insert(f"m{number}", "10.0.0.1", 7022, 0.0)
        detection.liveness.step(liveness.Watch("m0"), 0.0)
        time = detection.liveness.next_deadline
        detection.liveness.step(liveness.Tick(), time)
        return detection.liveness._next_probe - time

    assert round(delay_in(16), 3) == 0.125
    assert delay_in(17) > TIMERS.probe_interval - 1
