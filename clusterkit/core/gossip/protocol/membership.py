"""`Membership`: the state machine of one node in its ring. No I/O.

It combines the replicated state of the ring (`RingState`), the failure detector
(`FailureDetector`), gossip (`Broadcast`) and anti-entropy (`AntiEntropy`)::

    link opens       both sides send Hello; a node that joins gets the full state with the HelloAck
    local change     applied, then sent to all members as News
    News received    applied, and forwarded if the sender uses trees
    Probe received   carries digests; if they differ, Pull, then a delta or the full state
    accused          the accuser's News reaches the accused member too, which refutes with News

Rules (docs/contributing/wire.md, "Ring messages"): in a Hello, a node speaks only for itself. An incarnation that was
removed or superseded is notified and stops, and its other messages are ignored. A joining node checks its incarnation
against the state that its seed had before the Hello.

In this package, a run is one incarnation's stay in a ring.
"""

from collections.abc import Callable, Collection, Mapping

from clusterkit.base.identity import NodeId, is_automatic_fence, is_same_start
from clusterkit.base.rng import Rng
from clusterkit.config import Timers
from clusterkit.core.gossip.liveness import events as liveness
from clusterkit.core.gossip.members import Member, MemberRemoved, State
from clusterkit.core.gossip.protocol import events, messages
from clusterkit.core.gossip.protocol.broadcast import Broadcast
from clusterkit.core.gossip.protocol.detection import Detection
from clusterkit.core.gossip.protocol.events import Effect, Effects, Event
from clusterkit.core.gossip.protocol.fanout import DIRECT
from clusterkit.core.gossip.protocol.local_member import LeaveAcks, LocalMember
from clusterkit.core.gossip.protocol.reconcile import Reconciler
from clusterkit.core.gossip.protocol.reported import ReportedMembers
from clusterkit.core.gossip.protocol.sync import AntiEntropy, Peers, PeerState
from clusterkit.core.gossip.protocol.upkeep import CONSENT, Forgetting, Upkeep
from clusterkit.core.gossip.protocol.view import MemberView
from clusterkit.core.gossip.replication.entry import Claim, Rank, Writer
from clusterkit.core.gossip.replication.frames import ChangeOutcome, Full, MembershipVerdict
from clusterkit.core.gossip.replication.state import RingState
from clusterkit.errors import UsageError


class Membership:
    """One incarnation of one node in one ring. ``wall`` returns Unix time, which is used for timestamps only.

    `RingEntered` makes it joining if there are seeds, and otherwise settled. It never returns to an earlier state:

    - *Joining* (not ``settled``): it greets its peers, and the first HelloAck settles it. If it learns that its name
      was removed or has a later incarnation, it restarts. If a live node has its name, it stops.
    - *Settled*: it is a member. If it learns that it was removed or superseded, it stops.
    - *Leaving* (``_leave_acks.begun``), after `Leave` in either state: it waits for acknowledgements. It still answers,
      but publishes no metadata, ignores goodbyes, and does not stop at its own removal. Its owner then discards it.
      If it was joining, it may still settle, restart or stop.
    - *Stopped* (``stopped``): it has no timers, and lists only itself. It answers a Hello with Absent, and ignores
      other messages, except that an Invite restarts it if it was removed.
    - *Restarting* (``_is_restarting``): it ignores all events. It has asked its owner for a new run, with `StartAgain`
      or `JoinAgain`, and that run gets a new `Membership`.
    """

    def __init__(  # noqa: PLR0913 - most are keywords
        self,
        me: NodeId,
        rng: Rng,
        wall: Callable[[], float],
        *,
        meta: bytes = b"",
        timers: Timers | None = None,
        direct: int = DIRECT,
        removal_ttl: float = 86_400.0,
        auto_remove_after: float | None = None,
        reported: ReportedMembers | None = None,
    ) -> None:
        self.me = me
        # the replicated entries and claims, from which `members` is derived
        self.ring = RingState(Writer(me.name, me.incarnation))
        self.settled = False  # a member has accepted this incarnation, or it began without seeds; never reset
        self.stopped: MembershipVerdict | None = None  # REMOVED or SUPERSEDED once it is out of the ring; never reset
        self.last_view: dict[str, Member] = {}  # the members when it stopped for an automatic removal
        self._now = 0.0  # the time of the current step
        self._wall = wall
        self._is_restarting = False  # another run of this node is about to start; never reset
        self._peers: Peers = {}  # the nodes with an open link, members or not; shared with the parts below
        self._effects = Effects(self._peers)  # what the current step will return
        send = self._send = self._effects.send
        self._view = MemberView(self.ring)  # the members that users see; it catches up with `ring` in `_settle`
        self._local = LocalMember(me, self.ring, wall, meta)  # writes this node's own entry and claim
        self._leave_acks = LeaveAcks()  # whether this node is leaving, and who has yet to acknowledge that
        self._news = Broadcast(me.name, me.incarnation, direct)  # collects the news of a step, which `_settle` sends
        self._sync = AntiEntropy(self.ring, self._peers, wall, send)  # repairs what the news has missed
        self._detection = Detection(
            self.ring, self._sync, self._news, rng, timers or Timers(), send, self._refute, self._view.children
        )
        self._reconciler = Reconciler(self.ring, self._view, self._peers, self._detection, self._effects, rng)
        self._reconciler.reported = reported or self._reconciler.reported
        self._upkeep = Upkeep(self.ring, self._view, removal_ttl, auto_remove_after)
        self._forgetting = Forgetting(self.ring, wall, send, removal_ttl)
        self._digest = self.ring.ring_digest  # the digest that `_settle` saw last, to notice a change

    def probe_on_beat(self, on_beat: Callable[[float], float]) -> None:
        """Set the function that may shorten the interval between probes while the ring is small.

        ``on_beat`` gets the interval and returns the delay to use, so that a probe can share a wake-up with other
        timers.
        """
        self._detection.on_beat = on_beat

    # -- reading

    @property
    def members(self) -> Mapping[str, Member]:
        """The members by name, in order; only this node once it is out of the ring."""
        return self._view.members

    @property
    def digests(self) -> messages.Digests:
        """The digests of this node's ring and of its claims."""
        return self._sync.digests

    @property
    def disagreeing(self) -> list[str]:
        """The live members that have not confirmed yet that they have the same state as this node."""
        return self._sync.disagreeing(self.members, self.me.name)

    @property
    def awaited(self) -> list[str]:
        """The members for which the caller must report the last sign of life before each `Tick`."""
        return self._detection.liveness.awaited

    @property
    def unheard(self) -> Collection[str]:
        """The members that count towards no quorum, because they have not answered a sweep.

        Until a member has accepted this node, those are all without a link: the restored state may be of any age.
        """
        if not self.settled:
            return self.members.keys() - self._peers.keys() - {self.me.name}
        return self._view.unheard

    def has_stalled(self, now: float) -> bool:
        """Return whether this node's event loop has just stalled, so that its view of the members may be stale."""
        return self._detection.liveness.has_stalled(now)

    def is_waiting(self, name: str) -> bool:
        """Return whether a new member waits for its turn to be dialled."""
        return not self._leave_acks.begun and self._reconciler.introductions.is_waiting(name)

    @property
    def next_deadline(self) -> float | None:
        """When to step with `Tick`, in seconds; None if nothing is pending."""
        if self._is_restarting or self.stopped is not None:
            return None
        parts = self._detection.liveness, self._sync.schedule, self._reconciler.introductions, self._view, self._upkeep
        return min((at for part in parts if (at := part.next_deadline) is not None), default=None)

    # -- stepping

    def step(self, event: Event, now: float) -> list[Effect]:
        """Handle one event. For an impossible change by the user, raises `UsageError` and changes nothing."""
        self._now = now
        if not self._is_restarting:
            self._handle(event)
            self._settle()
        return self._effects.take()

    def _handle(self, event: Event) -> None:  # noqa: C901, PLR0912 - one line an event
        match event:
            case events.RingEntered():
                self._start(event)

            # From the network.
            case events.LinkOpened(name=name):
                self._link_opened(name)
            case events.LinkLost(name=name):
                self._link_lost(name)
            case events.SignOfLife():
                self._step_detector(event)
            case events.ConnectFailed():
                self._connect_failed(event)
            case events.NameTaken() if not self.settled and self.stopped is None:
                self._stop_run(MembershipVerdict.SUPERSEDED)
            case events.GoodbyeReceived():
                self._goodbye_received(event)
            case events.MessageReceived(name=name, incarnation=incarnation, message=message):
                self._receive(name, incarnation, message)

            # From the user.
            case events.Insert():
                self._insert(event)
            case events.Remove(name=name):
                self._news.add_change(self.ring.remove(name))
            case events.SetWeight(name=name, weight=weight):
                self._news.add_change(self.ring.update(name, weight, self._wall()))
            case events.SetMetadata(meta=meta) if self.stopped is None and not self._leave_acks.begun:
                self._announce(meta)
            case events.SetReady(ready=ready):
                if (claim := self._local.set_ready(ready)) is not None:
                    self._news.add_claim(self.me.name, claim)
            case events.Leave() if not self._leave_acks.begun:
                self._leave()
            case events.Leave():
                self._acknowledge_leave("")  # counts no member, but reports again if all have acknowledged
            case events.RequestDigests():
                for name in self._peers:
                    self._send(name, messages.Probe(0, self.digests))

            # From the timer.
            case events.Tick() if self.stopped is None:
                self._tick()

    def _settle(self) -> None:
        """Process the ring's changes until none are left, then send the news that this step has collected."""
        while (names := self._collect_changes()) and self.stopped is None:
            if self.ring.ring_digest != self._digest:
                self._digest = self.ring.ring_digest
                self._sync.schedule.note_change(self._now)
            for name in names:
                self._reconciler.reconcile(name, self._now)
                if (peer := self._peers.get(name)) is not None and peer.is_absent and name in self.members:
                    peer.is_absent = False
                    self._greet(name)  # it was inserted, and no link will open: a removed seed stays linked

        if self.stopped is None and not self._leave_acks.begun:
            self._reconciler.introduce_next(self._now)

        # A stranger gets no news before its Hello: it would dial the members, and join through each of them.
        greeted = (name for name, peer in self._peers.items() if peer.digests is not None or name in self.members)
        for name, news in self._news.take(self._view.reachable(), greeted):
            self._send(name, news)

    def _collect_changes(self) -> list[str]:
        """React to what the ring now says about this node, and return the names whose state in the ring has changed."""
        if self.stopped is not None or self._is_restarting:
            return []
        accusation = self.ring.claim(self.me.name)
        if accusation.incarnation == self.me.incarnation and accusation.rank in (Rank.SUSPECT, Rank.DOWN):
            self._step_detector(liveness.SelfAccused(accusation))
        if self._upkeep.next_deadline is not None and not self._leave_acks.begun:
            self._check_own_entry()
        return [*self.ring.take_changed(), *self._detection.liveness.sweep.take_changed()]

    def _check_own_entry(self) -> None:
        verdict = self.ring.verdict()
        if verdict is MembershipVerdict.UNANNOUNCED:
            self._announce()
        elif verdict is not MembershipVerdict.IN:
            self._end_run(verdict, self.ring.known(self.me.name))

    # -- this run

    def _start(self, event: events.RingEntered) -> None:
        self.settled = not event.seeds
        if event.saved is not None:
            self._local.restore(event.saved)
        self.ring.merge_claim(self.me.name, self._local.claim)
        self.ring.former_weights[self.me.name] = event.former_weight
        self._announce(weight=event.weight)
        self._detection.knows_ring = self.settled or len(self.ring) > 1
        self._upkeep.start(self._now)

    def _announce(self, meta: bytes | None = None, weight: int | None = None) -> None:
        self._news.add_own_change(self._local.announce(meta, weight), self._now)

    def _refute(self, inc: int) -> None:
        self._news.add_claim(self.me.name, self._local.refute(inc))

    def _step_detector(self, event: liveness.Event) -> None:
        self._detection.step(event, self._now)

    def _end_run(self, verdict: MembershipVerdict, known: int) -> None:
        """Stop this run, or restart it above the incarnation ``known`` if no member has accepted this node yet.

        When a user inserts a removed node again, the new entry gets an incarnation just above the removed incarnation.
        A run that learns of this entry before it learns of its own removal seems to be superseded, but counts as
        removed.
        """
        if self.settled:
            if is_same_start(known, self.me.incarnation):
                verdict = MembershipVerdict.REMOVED
            self._stop_run(verdict, is_automatic=verdict is MembershipVerdict.REMOVED and is_automatic_fence(known))
        else:
            self._start_again(known)

    def _start_again(self, known: int) -> None:
        self._is_restarting = True
        self._effects.add(events.StartAgain(max(known, self.me.incarnation)))

    def _stop_run(self, verdict: MembershipVerdict, *, is_automatic: bool = False) -> None:
        self.stopped = verdict
        me = self.members.get(self.me.name, Member(self.me))
        if is_automatic:
            self.last_view = {**self.members, me.name: me}
        for name in list(self.members):
            if name != self.me.name:
                self._reconciler.unwatch(name, self._now)
                self._effects.add_last(events.EndLink(name, gone=False))
        self._view.keep_only(me)
        if verdict is MembershipVerdict.REMOVED:
            self._effects.add(events.Notify(MemberRemoved(me)))
        self._effects.add_last(events.Stopped(verdict, is_automatic))

    def _leave(self) -> None:
        alive = [name for name in self._peers if name in self.members and self.ring.claim(name).rank is Rank.ALIVE]
        news = self._news.leave_news(self.ring.leave())
        self._effects.add(*(events.Send(name, news) for name in self._peers))
        if self._leave_acks.begin(news.number, alive):
            self._effects.add(events.LeaveAcknowledged())

    def _acknowledge_leave(self, name: str) -> None:
        if self._leave_acks.received(name):
            self._effects.add(events.LeaveAcknowledged())

    # -- changes by users

    def _insert(self, event: events.Insert) -> None:
        node = event.node
        if (known := self.members.get(node.name)) is None:
            self._news.add_change(self.ring.insert(node.name, node.host, node.port, self._wall(), event.weight))
        elif (known.node.host, known.node.port) != (node.host, node.port):
            raise UsageError(f"{node.name!r} is a member at {known.node.address}, not {node.address}: remove it first")
        elif known.state is State.DOWN:
            self._send(node.name, messages.Invite())  # only the node itself may know that it was removed
        if known is not None and event.weight not in (None, known.weight):
            assert event.weight is not None
            self._news.add_change(self.ring.update(node.name, event.weight, self._wall()))

    # -- links

    def _link_opened(self, name: str) -> None:
        self._peers.setdefault(name, PeerState())
        self._view.reasons.pop(name, None)
        if self.stopped is None:
            self._greet(name)
        if name in self.members:
            self._reconciler.introduced(name, self._now)
            self._step_detector(events.LinkOpened(name))

    def _greet(self, name: str) -> None:
        for message in self._greeting(name):
            self._send(name, message)

    def _greeting(self, name: str) -> list[messages.RingMessage]:
        about = self.ring.claim(name) if name in self.members else None
        hello = messages.Hello(self.me, self.settled, self.ring.own_change(), self._local.claim, about, self.digests)
        earlier = self._news.earlier_news(self._now) if self.settled else None
        return [hello] if earlier is None else [earlier, hello]

    def _link_lost(self, name: str) -> None:
        self._peers.pop(name, None)
        self._sync.schedule.forget(name)
        self._acknowledge_leave(name)
        if name in self.members:
            self._step_detector(events.LinkLost(name))
            self._reconciler.stop_contesting(name, self._now)

    def _connect_failed(self, event: events.ConnectFailed) -> None:
        node = event.node
        entry = self.ring.entry(node.name)
        if entry is not None and (entry.host, entry.port) == (node.host, node.port):  # it has not moved in the meantime
            self._view.reasons[node.name] = event.why
            self._reconciler.introduced(node.name, self._now)
            if (known := self.members.get(node.name)) is not None and known.is_out:
                self._reconciler.reconcile(node.name, self._now)  # users see the new reason
            if event.refused:
                self._step_detector(liveness.DialRefused(node.name, entry.incarnation))

    def _goodbye_received(self, event: events.GoodbyeReceived) -> None:
        """Record a goodbye, which is the last message of an incarnation."""
        name, claim = event.name, self.ring.claim(event.name)
        entry = self.ring.entry(name)
        # Once this node is out or leaving, a goodbye may only be the peer's answer to that.
        outside = self.stopped is not None or self._leave_acks.begun
        if outside or entry is None or event.incarnation < max(claim.incarnation, entry.incarnation):
            return

        self._view.reasons[name] = "left" if event.left else "stopped"
        rank = Rank.LEFT if event.left else Rank.DOWN
        self._detection.observe(name, Claim(event.incarnation, claim.inc, rank, claim.ready))
        if event.left and entry.incarnation == event.incarnation:  # its own news of the leave did not arrive
            self._news.add_change(self.ring.remove(name))

    # -- messages

    def _receive(self, name: str, incarnation: int, message: messages.RingMessage) -> None:
        if self.stopped is not None:
            self._receive_outside(name, message)
        elif self.ring.closed(name, incarnation) or self._has_removed_state(name, incarnation, message):
            self._receive_from_closed(name, incarnation, message)
        else:
            self._receive_from_member(name, incarnation, message)

    def _has_removed_state(self, name: str, incarnation: int, message: messages.RingMessage) -> bool:
        """Return whether a joining node has restored the state of a removed incarnation (R12).

        The HelloAck makes that node start again. Its change must not be applied, because it carries the former weight.
        """
        if not isinstance(message, messages.Hello) or message.settled or message.change is None:
            return False
        earlier = [
            writer.incarnation
            for writer in message.change.context
            if writer.name == name and writer.incarnation < incarnation
        ]
        return bool(earlier) and max(earlier) <= self.ring.fence(name)

    def _receive_outside(self, name: str, message: messages.RingMessage) -> None:
        if isinstance(message, messages.Hello):
            self._send(name, messages.Absent(self.me.incarnation, self.stopped is MembershipVerdict.REMOVED))
        elif isinstance(message, messages.Invite) and self.stopped is MembershipVerdict.REMOVED:
            self._is_restarting = True
            self._effects.add(events.JoinAgain(name))

    def _receive_from_closed(self, name: str, incarnation: int, message: messages.RingMessage) -> None:
        """Tell a removed or superseded incarnation that it is no longer a member, and ignore its other messages."""
        if isinstance(message, messages.Hello) and not message.settled:
            self._send(name, messages.HelloAck(self.ring.full_for(Writer(name, incarnation), message.change)))
        elif isinstance(message, messages.Absent):
            self._receive_absent(name, message)
        elif isinstance(message, messages.Got):
            self._acknowledge_leave(name)
        elif isinstance(message, messages.Closed):  # each removed the other: both stop
            self._receive_closed(name, message.fence, message.known)
        elif isinstance(message, (messages.Hello, messages.Probe, messages.News, messages.Pull)):
            self._send(name, messages.Closed(self.ring.fence(name, incarnation), self.ring.known(name)))

    def _receive_from_member(self, name: str, incarnation: int, message: messages.RingMessage) -> None:  # noqa: C901, PLR0912 - one line a message
        match message:
            # Whether an incarnation is a member.
            case messages.Hello() if (message.node.name, message.node.incarnation) == (name, incarnation):
                self._receive_hello(name, message)
            case messages.HelloAck(full=full):
                self._receive_hello_ack(name, full)
            case messages.Closed(fence=fence, known=known):
                self._receive_closed(name, fence, known)
            case messages.Absent():
                self._receive_absent(name, message)

            # Gossip.
            case messages.News():
                self._receive_news(name, message)
            case messages.Got(number=number) if number == self._leave_acks.number:
                self._acknowledge_leave(name)

            # Failure detection. Probes and their answers also carry the digests for anti-entropy.
            case messages.Probe(number=number, digests=digests):
                self._send(name, messages.ProbeAck(number, self.digests))
                self._sync.compare(name, digests, self._now)
            case messages.ProbeAck(number=number, digests=digests) if number == CONSENT:
                self._forgetting.consented(name, digests[0])
            case messages.ProbeAck(number=number, digests=digests):
                self._step_detector(liveness.ProbeAnswered(number, name))
                self._sync.compare(name, digests, self._now)
            case messages.Ask(number=number, target=target):
                self._step_detector(liveness.ProbeRequested(number, name, target))
            case messages.Asked(number=number, target=target, ok=ok):
                if ok:
                    self._helper_reached(target)
                self._step_detector(liveness.IndirectProbeAnswered(number, name, ok))
            case messages.Urge(target=target):
                self._step_detector(liveness.ProbeUrged(target))

            # Anti-entropy.
            case messages.Pull():
                self._sync.answer(name, message, self.members, self._now)
            case messages.Update(delta=delta):
                self._sync.apply(name, delta)
            case messages.FullState(full=full):
                self._sync.merge(full)
            case messages.Claims():
                self._sync.merge_claims(name, message, self.members)

    def _helper_reached(self, name: str) -> None:
        """Handle the report that a member which did not answer this node has answered another."""
        self._effects.add(events.CheckLink(name))
        if name in self.members:
            self._reconciler.vouched_for.add(name)
            self._detection.liveness.sweep.heard(name, self._now)

    def _receive_hello(self, name: str, hello: messages.Hello) -> None:
        # A former member gets its weight back. The entry travels with the member's own, so its keys move only once.
        is_returning = name in self.ring.former_weights and name not in self.ring and not hello.settled
        if is_returning and self.ring.verdict() is MembershipVerdict.IN:
            self._news.add_change(self.ring.insert(name, hello.node.host, hello.node.port, self._wall()))

        # A joining node checks its incarnation against this state, so copy it before applying that node's change.
        state = None if hello.settled else self.ring.full_for(Writer(name, hello.node.incarnation), hello.change)
        self._sync.record(name, hello.digests)

        # Only a newcomer's news is passed on. A member that already knows this node tells all others by itself, and if
        # each of them repeated it, a ring that starts together would send the cube of its size in messages.
        is_newcomer = not hello.settled or hello.about is None
        outcome = None
        if hello.change is not None and hello.change.name == hello.change.dot.writer.name == name:
            outcome = self._sync.deliver(hello.change, name, self._now)
            if outcome is ChangeOutcome.NEW and is_newcomer:
                self._news.add_change(hello.change)

        # Store the sender's claim about itself, which may refute an accusation, and its claim about this node.
        was_accused = self.ring.claim(name).rank is not Rank.ALIVE
        if self.ring.merge_claim(name, hello.claim) and (is_newcomer or was_accused):
            self._news.add_claim(name, hello.claim, name)
        if hello.about is not None:
            self.ring.merge_claim(self.me.name, hello.about)

        # Accept the sender. If the digests differ, a joining sender gets the state. If both are settled, pull instead.
        differ = hello.digests != self.digests
        self._send(name, messages.HelloAck(state if differ else None))
        if self.settled and hello.settled and differ:
            self._sync.pull_soon(name, self._now, urgent=outcome is ChangeOutcome.PARKED)

    def _receive_hello_ack(self, name: str, full: Full | None) -> None:
        # Check this incarnation against the seed's state before that state is merged with this node's own (R12).
        if full is not None and not self.settled:
            later = self._local.later_incarnation(full)
            if later is not None:
                self._start_again(later)
                return

        if full is not None:
            self._sync.merge(full)
        self._effects.add(events.Accepted(name))

        # The first acceptance makes this node a member. Greet all peers again, because they know it only as joining.
        if not self.settled:
            self.settled = self._detection.knows_ring = True
            for peer in self._peers:
                for message in self._greeting(peer):
                    self._effects.add_last(events.Send(peer, message))

    def _receive_closed(self, name: str, fence: int, known: int) -> None:
        if self._leave_acks.begun:
            self._acknowledge_leave(name)  # another member was faster than our own news
        elif fence >= self.me.incarnation:
            self._end_run(MembershipVerdict.REMOVED, max(fence, known))
        elif known > self.me.incarnation:
            self._end_run(MembershipVerdict.SUPERSEDED, known)

    def _receive_absent(self, name: str, message: messages.Absent) -> None:
        """Invite a removed incarnation that was inserted again. Treat any other absent incarnation as down."""
        entry = self.ring.entry(name)
        if entry is None:
            if name in self._peers:
                self._peers[name].is_absent = True
            return
        self._view.reasons[name] = "it was removed, and has not joined again"
        is_inserted_again = entry.announced.name != name or entry.incarnation > message.incarnation
        if message.removed and is_inserted_again:
            self._send(name, messages.Invite())
        elif entry.incarnation <= message.incarnation:  # no later incarnation has superseded the absent one
            self._step_detector(liveness.DialRefused(name, entry.incarnation))

    def _receive_news(self, name: str, news: messages.News) -> None:
        onward = self._news.pass_on(self._view.reachable(), news)
        if news.wanted:
            self._send(name, messages.Got(news.number))
        if onward is None:
            return
        for recipient in onward:
            self._send(recipient, news)
        for change in news.changes:
            self._sync.deliver(change, name, self._now)
        for accusation in news.accusations:
            self._accused(accusation.name, accusation.claim, accusation.by)
        for refusal in news.refusals:
            self._step_detector(liveness.RefusalReported(refusal.name, refusal.incarnation, refusal.by))
            if refusal.name not in self._peers:  # without a link, this is the only sign that its process has ended
                self._reconciler.stop_contesting(refusal.name, self._now)

    def _accused(self, name: str, claim: Claim, by: str) -> None:
        self.ring.merge_claim(name, claim)
        if name != self.me.name and claim.rank in (Rank.SUSPECT, Rank.DOWN):
            self._step_detector(liveness.Accused(name, claim, by))

    # -- time

    def _tick(self) -> None:
        self._step_detector(events.Tick())
        self._sync.pull_overdue(self._now)
        for name in self._reconciler.introductions.overdue(self._now):
            self._reconciler.introduced(name, self._now)
        for name in self._view.concede_overdue(self._now):
            self._reconciler.reconcile(name, self._now)
        if self.settled and self._upkeep.is_due(self._now):
            self._forgetting.run()
        for change in self._upkeep.run(self._now, settled=self.settled, silent=self._detection.liveness.sweep.silent):
            self._news.add_change(change)
