"""Elections: the first phase of Paxos, batched over many partitions. Pure.

A candidate collects promises, reads the most up-to-date replica among them, and begins its term from that state. It makes its
own promise last, so a candidate that cannot win leaves no trace that would depose a working leader.

An election ends in one of four ways. Only the last can lose data.

- *Continued*: a quorum has promised, and the partition has one branch.
- *Created*: a quorum of the committed first configuration has promised, and no replica that has promised knows the
  partition.
- *Merged*: a quorum has promised, and some replicas have another branch. A new branch contains both.
- *Forced*: a quorum is impossible, because the missing replicas are lost (`View.is_lost`). The candidate asks every
  member of the ring, and a new branch continues from the best data that any of them has. No committed change is missing
  if half of the voters survive.

A replica that can reach its leader refuses. A candidate insists only to merge, to take over at the leader's request, to
replace an overdue voter that the leader would keep, or when the refusal names an older term than the one that the
candidate last followed.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from math import inf
from typing import Any

from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.entries import NO_CLOCK, ReplicaSets, Term
from clusterkit.services.store.protocol.events import Campaigned, Conflicted, Forced, PartitionSeed
from clusterkit.services.store.protocol.follower import promise
from clusterkit.services.store.protocol.history import History
from clusterkit.services.store.protocol.leader import Leader
from clusterkit.services.store.protocol.leadership import Leadership
from clusterkit.services.store.protocol.merging import fitting, meet
from clusterkit.services.store.protocol.messages import Prepare, ReadValues, TermRefusal
from clusterkit.services.store.protocol.placement import CATALOG
from clusterkit.services.store.protocol.quorum import has_quorum, voters_of
from clusterkit.services.store.protocol.records import unpack_entry
from clusterkit.services.store.protocol.replica import Replica, ReplicaStatus
from clusterkit.services.store.protocol.tally import VoteTally
from clusterkit.services.store.protocol.transfer import Transfer

_TIMEOUT = 2.0  # seconds for the promises, unless the outstanding ones could still complete a quorum
_GRACE = 0.01  # seconds for the promises that are not needed, which may bring another branch
_STALLED = 2.0  # seconds after which a transaction counts as hanging; slow disks add to it, see `is_stalled`
_SAMPLES = 8  # keys whose expiry times are compared
_TOLERANCE = 1.0  # seconds by which they may differ


class Candidate:
    """The state of this member's attempt to become the leader of one partition."""

    def __init__(self, part: int, number: int, seed: PartitionSeed, began: float, needed: str, *, insist: bool) -> None:
        self.part = part
        self.number = number
        self.seed = seed
        self.began = began
        self.deadline = began + _TIMEOUT
        self.needed = needed
        """A replica of another branch, whose promise is awaited even after a quorum so that the merge includes it."""
        self.insist = insist

        # Collecting promises.
        self.tokens: list[Any] = []  # of the `Campaign` events that wait for the result
        self.asked: dict[str, None] = {}
        self.awaited: dict[str, None] = {}
        self.promises: dict[str, ReplicaStatus] = {}
        self.refusal: TermRefusal | None = None
        self.is_won = False
        """Whether the candidate has enough promises, and is reading the state or saving its own promise."""

        # What the candidate needs to begin its term.
        self.lost: tuple[str, ...] = ()  # the replicas that it continues without, in a forced election
        self.is_complete = False
        """Whether the surviving replicas are known to have every acknowledged write, in a forced election."""
        self.survivors: tuple[str, ...] = ()
        """The voters of the new branch, if replicas are lost. The view may propose none once the candidate leads."""
        self.others: list[Replica] = []
        """Replicas of other branches, to be merged."""


class Elections:
    """The elections of one member. ``on_failure`` is called with the partition of each election that fails."""

    def __init__(self, context: Context, leadership: Leadership, on_failure: Callable[[int], object]) -> None:
        self.candidates: dict[int, Candidate] = {}
        self.missing: dict[int, list[str]] = {}
        """The voters that did not answer in the last election of a partition, if it failed."""
        self._context = context
        self._leadership = leadership
        self._on_failure = on_failure
        self._refusals: dict[int, TermRefusal] = {}  # the highest term that a replica preferred in the last election
        self._unsent: defaultdict[tuple[str, bool], list[Candidate]] = defaultdict(list)
        self._won_at = -inf  # when other replicas last gave this member enough promises
        self._promise_time = 0.0  # the seconds that they took to save and send those

    def is_stalled(self, waited: float, usual: float, now: float) -> bool:
        """Return whether this member's disk counts as hanging after a transaction has taken ``waited`` seconds.

        If all disks are slow, passing elections on would only let the candidates disrupt each other. So the transaction
        must be far slower than the promises that others have made meanwhile. A repeated promise is quick on any disk,
        so the transaction must also be far slower than is ``usual`` for this disk.
        """
        has_evidence = self._won_at > now - waited - _STALLED
        return has_evidence and waited > _STALLED + 3 * max(self._promise_time, usual)

    def start(
        self, part: int, seed: PartitionSeed, token: Any = None, *, insist: bool = False, needed: str = ""
    ) -> None:
        """Start an election, or join the running one. With a ``token`` its end is reported as `Campaigned`."""
        context = self._context
        if part in self._leadership.leaders:
            if token is not None:
                context.effects.append(Campaigned(token, part, context.me))
            return
        candidate = self.candidates.get(part)
        if is_new := candidate is None:
            known = [context.replica(part).promised[0], *(status.term.number for status in seed.statuses)]
            if (refusal := self._refusals.pop(part, None)) is not None:
                known.append(refusal.number)
                # A voter that has missed a whole term would stay loyal to its former leader forever.
                insist = insist or refusal < context.replica(part).term.ballot
            number = max(known) + 1
            candidate = Candidate(part, number, seed, context.now, needed, insist=insist)
            self.candidates[part] = candidate
        assert candidate is not None
        if token is not None:
            candidate.tokens.append(token)
        if is_new:
            sets = [voters for status in (context.replica(part).status, *seed.statuses) for voters in status.sets]
            self._ask(candidate, [*voters_of(tuple(sets)), *context.wanted(part, ()), needed or context.me])
            self._count(candidate)

    def flush(self) -> None:
        """Send the `Prepare` requests that this step has queued.

        The requests for one replica are combined into one message, or into several if the reply could be too large.
        """
        if not self._unsent:
            return
        unsent, self._unsent = self._unsent, defaultdict(list)
        for (voter, insist), candidates in unsent.items():
            for start in range(0, len(candidates), size := self._context.max_statuses):
                batch = candidates[start : start + size]
                request = Prepare(self._context.me, [(candidate.part, candidate.number) for candidate in batch], insist)
                self._context.send(voter, request, partial(self._prepared, voter, batch))

    def tick(self) -> None:
        """Decide the elections that have waited long enough."""
        for candidate in list(self.candidates.values()):
            if not candidate.is_won:
                self._count(candidate)

    # -- collecting promises

    def _ask(self, candidate: Candidate, replicas: Iterable[str]) -> None:
        view = self._context.view
        for replica in replicas:
            if replica == self._context.me or replica in candidate.asked or not view.is_reachable(replica):
                continue
            candidate.asked[replica] = candidate.awaited[replica] = None
            self._unsent[replica, candidate.insist].append(candidate)

    def _prepared(
        self, voter: str, batch: list[Candidate], votes: Sequence[ReplicaStatus | TermRefusal] | None
    ) -> None:
        for place, candidate in enumerate(batch):
            vote = votes[place] if votes else None
            if self.candidates.get(candidate.part) is not candidate or candidate.is_won:
                continue
            del candidate.awaited[voter]
            if isinstance(vote, TermRefusal):
                candidate.refusal = max(vote, candidate.refusal or vote)
            elif vote is not None:
                candidate.promises[voter] = vote
            self._count(candidate)

    def _count(self, candidate: Candidate) -> None:
        """Count the promises of an election. Then win it, give it up, or ask further replicas and wait."""
        context, view = self._context, self._context.view
        candidate.promises[context.me] = context.replica(candidate.part).status  # provisional, until `_win`
        tally = VoteTally(candidate.promises, candidate.seed.statuses)
        self._ask(candidate, voters_of(tally.sets))

        # Without a quorum, see whether the missing replicas are lost. Then any member may have the best data.
        is_quorate = bool(tally.quorate) or self._may_create(candidate, tally)
        lost = () if is_quorate or candidate.refusal else self._lost(candidate, tally)
        if lost:
            self._ask(candidate, view.responsive)

        # With a quorum, the outstanding promises get only a moment longer.
        if is_quorate and candidate.needed not in candidate.awaited:
            candidate.deadline = min(candidate.deadline, context.now + _GRACE)

        if candidate.awaited and context.now < candidate.deadline:
            context.wake_at(candidate.deadline)
        elif is_quorate or (lost and self._may_force(candidate, tally, lost)):
            candidate.lost, candidate.survivors = lost, self._forced_config(candidate, tally) if lost else ()
            candidate.is_complete = bool(lost) and tally.is_complete and self._has_stayed(candidate, tally)
            self._win(candidate, tally)
        else:
            self.missing[candidate.part] = view.silent(candidate.promises) if lost else tally.missing()
            hint = next(iter(view.reachable(voters_of(tally.sets))), "")
            if self._is_only_slow(candidate, tally):
                self._report(candidate, hint)
                candidate.deadline = context.now + _TIMEOUT
                context.wake_at(candidate.deadline)
            else:
                self._fail(candidate, hint)

    def _is_only_slow(self, candidate: Candidate, tally: VoteTally) -> bool:
        """Return whether an overdue election should continue, because the outstanding replies could still win it.

        On overloaded members, a new election would be just as slow. The wait is limited, because each request
        eventually gets a reply or fails.
        """
        possible = {*candidate.promises, *self._context.view.reachable(candidate.awaited)}
        return bool(candidate.awaited) and candidate.refusal is None and has_quorum(tally.sets, possible)

    def _may_create(self, candidate: Candidate, tally: VoteTally) -> bool:
        """Return whether a quorum of the first configuration has never heard of the partition."""
        if not candidate.seed.may_create or any(status.sets for status in candidate.promises.values()):
            return False
        return has_quorum(tally.sets, candidate.promises)

    def _lost(self, candidate: Candidate, tally: VoteTally) -> tuple[str, ...]:
        if candidate.part == CATALOG and candidate.seed.may_create and not tally.branches:
            return ()  # a store is never created by force
        if not tally.branches and has_quorum(tally.sets, candidate.promises):
            return ()  # it has not begun, and only waits for its record to be committed
        return tally.lost(self._context.view)

    def _may_force(self, candidate: Candidate, tally: VoteTally, lost: Sequence[str]) -> bool:
        """Return whether the election may be forced, that is, won without a quorum and without the ``lost`` replicas.

        It may if an operator has given up a lost replica, or if the partition cannot have moved to members that have
        not answered.
        """
        context, view = self._context, self._context.view
        if not self._forced_config(candidate, tally):
            return False
        silent = view.silent(candidate.promises)
        if any(map(view.is_given_up, lost)):
            return True
        is_disk_silent = any(view.peers[replica].is_durable for replica in silent)
        return not (is_disk_silent or view.may_hide_quorum(silent, context.least_copies(candidate.part)))

    def _has_stayed(self, candidate: Candidate, tally: VoteTally) -> bool:
        """Return whether this member is a surviving voter that has kept running, or no surviving voter is on disk.

        While a voter on disk was stopped, the other voters may have given it up and continued without it. This member
        counts as having kept running if its replica has had a leader since it started. Whether the other survivors
        have kept running is not checked.
        """
        context = self._context
        survivors = [voter for voter in voters_of(tally.sets) if voter in candidate.promises]
        is_running = context.me in survivors and context.replica(candidate.part).is_recent
        return is_running or not any(map(context.view.is_durable, survivors))

    def _forced_config(self, candidate: Candidate, tally: VoteTally) -> tuple[str, ...]:
        return tuple(voter for voter in self._context.wanted(candidate.part, tally.sets) if voter in candidate.promises)

    def _fail(self, candidate: Candidate, hint: str = "") -> None:
        part = candidate.part
        del self.candidates[part]
        if candidate.refusal is not None:
            self._refusals[part], hint = candidate.refusal, candidate.refusal.leader
        self._report(candidate, hint)
        self._on_failure(part)

    def _report(self, candidate: Candidate, hint: str) -> None:
        """Tell the callers that wait for an election that it is not won, and which other replica is worth asking."""
        context, tokens, candidate.tokens = self._context, candidate.tokens, []
        context.effects += [Campaigned(token, candidate.part, "" if hint == context.me else hint) for token in tokens]

    # -- with enough promises

    def _win(self, candidate: Candidate, tally: VoteTally) -> None:
        context, part = self._context, candidate.part
        ballot = candidate.number, context.me
        vote = promise(context, part, ballot, self._leadership.step_down, insist=candidate.insist)
        if isinstance(vote, TermRefusal):
            candidate.refusal = vote
            self._fail(candidate)
            return
        candidate.is_won = True
        if len(candidate.promises) > 1:
            self._won_at, self._promise_time = context.now, context.now - candidate.began
        own = context.replica(part).term.branch
        sources = sorted(tally.sources, key=lambda source: tally.sources[source].term.branch != own)
        self._read(candidate, tally, sources, True)

    def _read(self, candidate: Candidate, tally: VoteTally, sources: list[str], has_succeeded: bool) -> None:
        """Read the replicas in ``sources``, from last to first, and then lead.

        ``has_succeeded`` is the result of the previous read. If it is False, the election fails.

        The first source is read last, and replaces this member's own replica. The others are kept for merging. If the
        own replica is ahead of the first source, that source is merged too. So a tombstone can continue from older
        data.
        """
        context = self._context
        own = context.replica(candidate.part)
        if not has_succeeded:
            self._fail(candidate)
        elif not sources:
            # The promise must be on disk first. Otherwise this term could begin a second time after a crash.
            check_expiry(context, candidate.part, candidate.promises, partial(self._lead, candidate, tally))
        else:
            *rest, source = sources
            then = partial(self._read, candidate, tally, rest)
            if rest or (own.status.is_ahead_of(tally.sources[source]) and (candidate.lost or own.status.has_data)):
                candidate.others.append(Replica())
                Transfer(context, candidate.part, source, candidate.others[-1], then).start()
            elif own.last != tally.sources[source].last:
                Transfer(context, candidate.part, source, own, then).start()
            else:
                then(True)

    def _lead(self, candidate: Candidate, tally: VoteTally) -> None:
        context, leadership, part = self._context, self._leadership, candidate.part
        replica = context.replica(part)
        if replica.promised != (candidate.number, context.me) or not self._has_read(candidate, tally):
            self._fail(candidate)
            return
        del self.candidates[part]
        self.missing.pop(part, None)
        branch, sets = self._plan(candidate, tally)
        # A tombstone's clock covers values that it does not have. A later merge would take them for deleted.
        clock = replica.status.history if replica.status.has_data else NO_CLOCK
        positions = {
            voter: status.last
            for voter, status in candidate.promises.items()
            if voter in voters_of(sets or replica.sets)
        }
        leader = leadership.lead(part, Term(candidate.number, context.me, branch), positions)
        for other in candidate.others:
            self._merge(leader, History(clock), other)
            clock = clock.merge(other.status.history)
        if sets:
            leadership.reconfigure(leader, sets, clock)
        if candidate.others or candidate.lost:
            leader.guests.update({voter: None for voter, status in candidate.promises.items() if status.has_data})
            leader.guests.update(voters_of(tally.sets))
        if candidate.lost:
            context.effects.append(Forced(part, candidate.lost, candidate.is_complete))
        context.effects += [Campaigned(token, part, context.me) for token in candidate.tokens]

    def _has_read(self, candidate: Candidate, tally: VoteTally) -> bool:
        """Return whether the candidate has read each source replica in the state that its promise reported.

        The result is False if a source has changed or deleted its data since then.
        """
        read = [self._context.replica(candidate.part), *candidate.others]
        return {status.last for status in tally.sources.values()} <= {replica.last for replica in read}

    def _plan(self, candidate: Candidate, tally: VoteTally) -> tuple[str, ReplicaSets]:
        """Return the branch of the new term, and its configuration. The configuration is empty if it does not change.

        A merge begins a new branch too. If its leader fails before the commit, replicas that were already overwritten
        then still count as having something that the others lack. An election is also a merge if the data comes from
        one branch and the quorum from another.
        """
        context = self._context
        new_branch = f"{self._leadership.stamp():x}.{context.me}"
        if candidate.lost:
            return new_branch, (candidate.survivors,)
        if not tally.sources:
            return candidate.seed.statuses[0].term.branch or new_branch, tally.sets
        own = context.replica(candidate.part).term.branch
        if candidate.others or own not in [branch.latest.term.branch for branch in tally.quorate]:
            return new_branch, tuple(dict.fromkeys(voters for branch in tally.quorate for voters in branch.sets))
        return own, ()

    def _merge(self, leader: Leader, history: History, other: Replica) -> None:
        merged = meet(leader.replica.entries, history, other.entries, History(other.status.history))
        context = self._context
        for key, entry in merged.items():
            if entry is None or not entry.siblings or leader.part == CATALOG:
                self._leadership.write(leader, key, entry)
                continue
            for place, kept in fitting(leader.part, key, entry, context.entry_limit - len(key.encode())).items():
                self._leadership.write(leader, place, kept)
            context.effects.append(Conflicted(key, entry))


def check_expiry(context: Context, part: int, replicas: Iterable[str], then: Callable[[], object]) -> None:
    """Check the expiry times that a replica has read from its disk, and call ``then`` when any correction is on disk.

    A member measures the time for which it was stopped with its wall clock, which may be wrong. So before a candidate
    leads and deletes values by those times, it compares a few expiry times with the replicas that have
    promised. If a value has more time left there, the candidate postpones all expiry times that came from its disk.
    """
    replica = context.replica(part)
    keys = replica.unchecked()
    keys = keys[:: -1 - len(keys) // _SAMPLES]  # the last to expire first, in case a reply has room for only one
    awaited = dict.fromkeys(other for other in replicas if other != context.me and keys)
    errors = [0.0]

    def replied(other: str, found: Sequence[Any] | None) -> None:
        del awaited[other]
        for key, fields in zip(keys, found or (), strict=False):
            own, theirs = replica.entries.get(key), unpack_entry(fields, context.now) if fields else None
            if own is None or theirs is None or (own.term, own.stamp) != (theirs.term, theirs.stamp):
                continue
            if own.expires is not None and theirs.expires is not None and theirs.expires > context.now:
                errors.append(theirs.expires - own.expires)
        if not awaited:
            finish()

    def finish() -> None:
        if max(errors) > _TOLERANCE and context.replica(part) is replica:
            for key in replica.postpone(max(errors)):
                context.changed(part, key)
        replica.loaded_stamp = 0
        context.after_save(then)

    for other in awaited:
        context.send(other, ReadValues(part, keys), partial(replied, other))
    if not awaited:
        finish()
