"""The partitions that this member leads: it decides their operations, and answers when they are committed. Pure."""

from collections.abc import Callable, Iterable, Mapping
from functools import partial

from clusterkit.clocks.hybrid import HybridClock
from clusterkit.clocks.vector import VectorClock
from clusterkit.core.wire.messages import pack
from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.entries import Change, LogPosition, ReplicaSets, StoreEntry, Term
from clusterkit.services.store.protocol.events import Committed, Decided, Submit
from clusterkit.services.store.protocol.fencing import TICKETS, raise_mark
from clusterkit.services.store.protocol.history import trimmed
from clusterkit.services.store.protocol.leader import EVERYTHING, Leader, Round
from clusterkit.services.store.protocol.messages import TermRefusal
from clusterkit.services.store.protocol.operations import MOVED, SILENT, Outcome, decide
from clusterkit.services.store.protocol.quorum import voters_of
from clusterkit.services.store.protocol.records import record_of
from clusterkit.services.store.protocol.replica import ReplicaStatus
from clusterkit.services.store.protocol.stream import MAX_UNSENT, FollowerStream, StreamHooks
from clusterkit.services.store.protocol.ticket_entries import decide_with_ticket

_HOLD_UP = 0.5  # seconds for which a partition without a quorum may delay the finished operations of its round
_EXPIRY_INTERVAL = 0.5  # seconds
_SENDER_BONUS = 4  # times slower than another follower that the sender of a round may be, and still be preferred
_BUSY = 8  # operations in a round, from which its sender is not preferred: with several senders, no stream would rest
_NOT_LED = Outcome(MOVED)


class Leadership:
    """Manages the `Leader` of each partition that this member leads.

    ``wall`` returns Unix time, which is used for stamps only.
    """

    def __init__(self, context: Context, wall: Callable[[], float]) -> None:
        self.leaders: dict[int, Leader] = {}
        self.streams: dict[str, FollowerStream] = {}
        self.branches: dict[int, tuple[str, ReplicaStatus]] = {}
        """The replicas of other branches that leaders have met and stepped down for. The next election merges them."""
        self._context = context
        self._wall = wall
        self._clock = HybridClock()
        self._hooks = StreamHooks(self._commit, self._outvoted, self._met_branch)
        self._rounds: dict[Round, None] = {}
        self._unflushed: dict[str, None] = {}  # followers
        self._unsaved: dict[Leader, None] = {}
        self._committed: dict[int, None] = {}
        self._expire_at = 0.0

    # -- terms

    def lead(self, part: int, term: Term, positions: Mapping[str, LogPosition]) -> Leader:
        """Begin a term. ``positions`` are the last positions of the replicas that have promised it."""
        context = self._context
        replica = context.replica(part)
        replica.adopt(term)
        replica.is_released = False
        leader = self.leaders[part] = Leader(part, replica)
        context.changed(part)
        self._unsaved[leader] = context.to_review[part] = None
        for follower, last in positions.items():
            self.connect(leader, follower, last)
        context.wake_at(self._expire_at)
        return leader

    def step_down(self, part: int) -> None:
        """Stop leading a partition. Its waiting operations end as `SILENT`: they may still be committed by the next leader."""
        if (leader := self.leaders.pop(part, None)) is None:
            return
        for _, _, round_ in leader.waiting:
            if round_ in self._rounds:
                self._give_up(round_, leader)
        leader.waiting.clear()
        for follower in list(leader.progress):
            self.disconnect(leader, follower)
        leader.replica.leader = ""
        self._context.to_review[part] = None

    def _outvoted(self, leader: Leader, refusal: TermRefusal) -> None:
        self.step_down(leader.part)
        leader.replica.promise(*refusal)
        self._context.changed(leader.part)

    def _met_branch(self, leader: Leader, follower: str, status: ReplicaStatus) -> None:
        self.step_down(leader.part)
        self.branches[leader.part] = follower, status

    # -- followers

    def connect(self, leader: Leader, follower: str, last: LogPosition | None = None) -> None:
        """Replicate a partition to another replica, if it can be reached."""
        context = self._context
        if follower != context.me and follower not in leader.progress and context.view.is_reachable(follower):
            if (stream := self.streams.get(follower)) is None:
                stream = self.streams[follower] = FollowerStream(context, follower, self._hooks)
            stream.connect(leader, last)
            self._unflushed[follower] = None

    def disconnect(self, leader: Leader, follower: str) -> None:
        """Stop replicating a partition to a connected follower."""
        self.streams[follower].disconnect(leader.progress[follower])

    def drop_follower(self, follower: str) -> None:
        """Stop replicating anything to a follower, which cannot be reached or has restarted."""
        self.streams.pop(follower).close()

    def confirm(self, leader: Leader, follower: str) -> None:
        """Remind a follower of its leader. If it no longer follows, its refusal makes the leader bring it up to date."""
        if leader.is_replicating_to(follower):
            progress = leader.progress[follower]
            progress.queue.append((progress, leader.index, None))
            self._unflushed[follower] = None

    # -- operations

    def submit(self, event: Submit) -> None:
        """Decide operations in order, and replicate their changes."""
        context, leaders = self._context, self.leaders
        now, earliest = context.now, self._clock.tick(self._wall())
        round_ = Round(event.operations, now + event.timeout, event.token)
        outcomes, uncommitted = round_.outcomes, round_.uncommitted

        for operation in event.operations:
            if (leader := leaders.get(operation.part)) is None:
                # The client must ask another leader for this operation, so the rest of the round may not take long.
                outcomes.append(_NOT_LED)
                round_.deadline = min(round_.deadline, now + _HOLD_UP)
                continue

            # Stamps follow the clock, but always rise within a partition. A mark is raised before its write.
            replica = leader.replica
            stamp = earliest if earliest > replica.last.stamp else replica.last.stamp + 1
            if operation.fence and (raised := raise_mark(replica, *operation.fence, leader.term, stamp)):
                self._apply(leader, raised)
                stamp += 1

            # Decide. With a ticket there may be several changes, and the last is applied below like any other.
            request = operation.request
            if request and (operation.kind == "fence" or TICKETS + request.hex() in replica.entries):
                outcome, changes = decide_with_ticket(replica, operation, leader.term, stamp, now)
                change = changes.pop() if changes else None
                for earlier in changes:
                    self._apply(leader, earlier)
            else:
                outcome, change = decide(replica, operation, leader.term, stamp, now)
            outcomes.append(outcome)

            # No outcome is reported before a commit. So an operation that changes nothing waits for an index too: the
            # one that its round already has in that partition, or else a new one. Only a confirmed read needs none.
            if change is not None:
                self._apply(leader, change)
            elif operation.kind == "get" and leader.is_confirmed_by(operation.version):
                round_.deadline = min(round_.deadline, now + _HOLD_UP)
                continue
            elif leader not in uncommitted:
                self._replicate(leader, None)
            uncommitted[leader] = leader.index

        if not uncommitted:
            context.effects.append(Decided(event.token, outcomes))
            return

        # Wait for the commits, and hurry the followers that will give a quorum soonest.
        self._rounds[round_] = None
        context.wake_at(round_.deadline)
        preferred = self._preferred(event.sender if len(outcomes) < _BUSY else "")
        for leader, index in list(uncommitted.items()):
            leader.waiting.append((index, leader.replica.last.stamp, round_))
            self._hurry(leader, preferred)
            if len(leader.replica.sets[0]) == 1:  # the leader alone may be the quorum
                self._commit(leader)

    def _preferred(self, sender: str) -> list[FollowerStream]:
        """Return the streams that this step has queued something for, the fastest first.

        The member that has sent the operations comes first unless it is much slower. That member is waiting anyway, its
        connection is already in use, and its stale reads then see its own writes.
        """
        streams = map(self.streams.__getitem__, self._unflushed)
        return sorted(streams, key=lambda s: (s.latency / _SENDER_BONUS, 0) if s.member == sender else (s.latency, 1))

    def _hurry(self, leader: Leader, preferred: list[FollowerStream]) -> None:
        """Mark the first streams to voters in ``preferred`` as urgent, as many as ``leader`` needs for a quorum."""
        voters = leader.voters
        is_simple = len(leader.replica.sets) == 1 and self._context.me in voters
        needed = len(voters) // 2 if is_simple else len(voters)
        for stream in preferred:
            if not needed:
                return
            if stream.follower in voters and leader.is_replicating_to(stream.follower):
                stream.is_urgent = True
                needed -= 1

    def write(self, leader: Leader, key: str, entry: StoreEntry | None, *, expired: bool = False) -> None:
        """Set ``key`` to ``entry``, or delete the key if that is None, as a change for which no client waits."""
        self._apply_own(leader, Change(key, entry, leader.term, self.stamp(leader), expired=expired))

    def reconfigure(self, leader: Leader, sets: ReplicaSets, clock: VectorClock) -> None:
        """Change the configuration. A replica uses the new sets as soon as it has the change, before the commit."""
        clock = trimmed(clock, leader.replica.clock, leader.replica.entries.values())
        leader.guests.update(leader.voters)
        leader.voters = voters_of(sets)
        leader.config_index = leader.index + 1
        self._apply_own(leader, Change("", None, leader.term, self.stamp(leader), sets=sets, clock=clock))
        self._unflushed.update(dict.fromkeys(leader.progress))
        self._context.to_review[leader.part] = None

    def stamp(self, leader: Leader | None = None) -> int:
        """Return a new stamp from the hybrid clock. With ``leader``, it is greater than that replica's last stamp."""
        return self._clock.tick(self._wall(), 0 if leader is None else leader.replica.last.stamp)

    def _apply_own(self, leader: Leader, change: Change) -> None:
        self._apply(leader, change)
        leader.waiting.append((leader.index, change.stamp, None))
        for progress in leader.replicating:  # a move waits for every follower, not only for a quorum
            self.streams[progress.follower].is_urgent = True
        self._unsaved[leader] = None

    def _apply(self, leader: Leader, change: Change) -> None:
        context, replica = self._context, leader.replica
        before = replica.last.stamp
        replica.apply(change, context.now)
        context.changed(leader.part, change.key)
        if context.is_durable:
            if leader.acknowledged.get(context.me) == EVERYTHING:
                leader.acknowledged[context.me] = leader.index
            self._unsaved[leader] = None
        record = None
        if leader.replicating or leader.snapshot is not None:
            record = pack(record_of(leader.part, before, change, leader.term, context.now))
        self._replicate(leader, record)
        leader.changed_index = leader.index
        if (snapshot := leader.snapshot) is not None and record is not None:
            snapshot.backlog.append((snapshot.progress, leader.index, record))
            snapshot.size += len(record)
            if 2 * snapshot.size > MAX_UNSENT:
                self.streams[snapshot.progress.follower].reconnect(snapshot.progress)

    def _replicate(self, leader: Leader, record: bytes | None) -> None:
        """Assign the leader's next index, and queue it for the followers together with the packed change ``record``.

        If ``record`` is None, the index only asks for a confirmation, as for a read, and is queued only for voters.
        """
        index = leader.index = leader.index + 1
        for progress in leader.replicating:
            if record is not None or progress.follower in leader.voters:
                progress.queue.append((progress, index, record))
                self._unflushed[progress.follower] = None

    # -- commits

    def _commit(self, leader: Leader) -> None:
        """Advance the committed index, and complete the rounds that waited for it."""
        waiting = leader.waiting
        while waiting and leader.has_quorum_at(waiting[0][0]):
            leader.committed_index, stamp, round_ = waiting.popleft()
            if stamp > leader.committed_stamp:
                leader.committed_stamp = stamp
                self._committed[leader.part] = None
            if round_ is None:
                if leader.committed_index == leader.config_index:
                    self._context.to_review[leader.part] = None
                    self._context.has_catalog_changed = True
            elif round_ in self._rounds:
                self._finish(round_, leader)

    def _finish(self, round_: Round, leader: Leader) -> None:
        context = self._context
        del round_.uncommitted[leader]
        if not round_.uncommitted:
            del self._rounds[round_]
            context.effects.append(Decided(round_.token, round_.outcomes))
        elif round_.deadline > context.now + _HOLD_UP:
            round_.deadline = context.now + _HOLD_UP
            context.wake_at(round_.deadline)

    def _give_up(self, round_: Round, leader: Leader) -> None:
        """End a round's operations in one partition as `SILENT`, naming the members that have not acknowledged them."""
        index, view = round_.uncommitted[leader], self._context.view
        silent = [voter for voter in voters_of(leader.replica.sets) if leader.acknowledged.get(voter, 0) < index]
        outcome = Outcome(SILENT, version=" ".join(map(view.member_of, silent)))
        for place, operation in enumerate(round_.operations):
            if operation.part == leader.part:
                round_.outcomes[place] = outcome
        self._finish(round_, leader)

    def _saved(self, indexes: Iterable[tuple[Leader, int]]) -> None:
        """Record that each leader's own replica is on disk up to the given index, and advance its committed index."""
        for leader, index in indexes:
            leader.acknowledged[self._context.me] = EVERYTHING if leader.changed_index <= index else index
            if leader.waiting:
                self._commit(leader)

    # -- the end of a step, and time

    def flush(self) -> None:
        """Send the messages that this step has queued, and report new commits with `Committed`.

        Changes are sent before the leader has saved them, so that the followers' disks and its own work in parallel.
        """
        if self._unflushed:
            followers, self._unflushed = self._unflushed, {}
            for follower in followers:
                self.streams[follower].flush()
        if self._unsaved:
            indexes = [(leader, leader.index) for leader in self._unsaved]
            self._unsaved.clear()
            self._context.after_save(partial(self._saved, indexes))
        if self._committed:
            self._context.effects.append(Committed(list(self._committed)))
            self._committed.clear()

    def tick(self) -> None:
        """End the rounds that are overdue, resume streams, and delete expired values."""
        context = self._context
        for round_ in list(self._rounds):
            if round_.deadline > context.now:
                context.wake_at(round_.deadline)
                continue
            for leader in list(round_.uncommitted):
                self._give_up(round_, leader)
        self._unflushed.update(dict.fromkeys(self.streams))
        if not self.leaders:
            return
        if self._expire_at <= context.now:
            self._expire_at = context.now + _EXPIRY_INTERVAL
            for stream in self.streams.values():
                stream.drop_excess()
            for leader in self.leaders.values():
                for key in leader.replica.expired(context.now):
                    self.write(leader, key, None, expired=True)
        context.wake_at(self._expire_at)
