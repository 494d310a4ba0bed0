"""A cluster that checks the invariants of docs/contributing/design/store.md after every step of any member.

The checks use their own notion of a majority, and look at what is on the disks rather than at what a leader believes.
"""

from itertools import combinations
from typing import NamedTuple

import msgpack

from clusterkit.services.store.protocol.events import Decided, Forced, Submit
from clusterkit.services.store.protocol.follower import confirm_read
from clusterkit.services.store.protocol.messages import TermRefusal
from clusterkit.services.store.protocol.operations import OK, KeyOperation
from clusterkit.services.store.protocol.wire import unpack_reply
from tests.unit.store.protocol.cluster import PART, Cluster, Pending, is_on_disk

NOTHING = (0, ""), None


class Violation(AssertionError):
    """An invariant does not hold. The message begins with its number on the design page."""


def require(condition, message):
    if not condition:
        raise Violation(message)


def is_quorum(sets, members):
    return all(len(set(voters) & set(members)) > len(voters) / 2 for voters in sets)


def can_be_disjoint(one, other):
    """Return whether a quorum of one configuration can miss a quorum of another."""
    everyone = {voter for voters in (*one, *other) for voter in voters}
    groups = (set(group) for size in range(len(everyone)) for group in combinations(everyone, size))
    return any(is_quorum(one, group) and is_quorum(other, everyone - group) for group in groups)


def versions(entry):
    return set() if entry is None else {version.packed for version in (entry, *entry.siblings)}


class Call(NamedTuple):
    """An operation of a client, and what was true when it began."""

    operation: KeyOperation
    term: tuple
    stamp: int
    """Of the leader's last change, including this operation's own."""
    sets: tuple
    expected: frozenset
    """The values of its key that clients had been told of."""
    obsolete: frozenset
    replaces: frozenset


class Facts(NamedTuple):
    """What has happened so far, which the members themselves may have forgotten."""

    terms: frozenset = frozenset()
    committed: frozenset = frozenset()
    """The values that clients have been told of, each with its key and term."""
    replaced: frozenset = frozenset()
    """The values that a later operation has overwritten or deleted, whether that was committed or not."""
    obsolete: frozenset = frozenset()
    """Those of them whose replacement a client has been told of."""
    creations: frozenset = frozenset()
    branches: frozenset = frozenset({"first"})


class Model(Cluster):
    """Every value that is written must be unique."""

    def __init__(self, *members, **options):
        super().__init__(*members, **options)
        self.facts = Facts()

    def note(self, **facts):
        self.facts = self.facts._replace(**{name: getattr(self.facts, name) | new for name, new in facts.items()})

    def send_read(self, sender, key):
        """Begin a read that carries its sender's confirmation. Return the arguments for `call`, when it arrives."""
        return confirm_read(self.machine(sender).context, KeyOperation("get", PART, key)), self.facts

    def call(self, me, operation, began=None):
        """Let a leader decide an operation. ``began`` has the facts when its client began it, if that was earlier."""
        began = began or self.facts
        replica = self.replica(me)
        replaces = frozenset(() if operation.kind == "get" else versions(replica.entries.get(operation.key)))
        self.note(replaced=replaces)
        expected = frozenset(value for key, value, _ in began.committed if key == operation.key)
        stamp = replica.last.stamp + (operation.kind == "put" or bool(replaces))
        call = Call(operation, replica.term, stamp, replica.sets, expected, began.obsolete, replaces)
        self.step(me, Submit((operation,), 1.0, call))

    # -- observing steps

    def act(self, me, method, *arguments):
        member = self.members[me]
        leader = member.machine.leadership.leaders.get(PART)
        before = self.saved(me), leader and leader.term, leader and leader.replica.sets
        effects = self.perform(me, method, arguments)
        self.take(me, effects)
        self.check_disk(me, *before[0])
        for effect in effects:
            if type(effect) is Forced:
                self.check_report(me, effect)
                self.note(branches={self.replica(me).term.branch})
            elif type(effect) is Decided:
                self.check_outcome(me, effect.token, *effect.outcomes)
            elif type(effect) is Pending and effect.method == "prepare" and effect.reply is not None:
                self.check_promise(me, effect)
        if (leader := self.machine(me).leadership.leaders.get(PART)) is not None:
            if leader.term != before[1]:
                self.check_new_term(me, leader)
            elif leader.replica.sets != before[2]:
                self.check_new_config(leader, before[2])
            self.check_creation(leader)
        self.check_leaders()

    def perform(self, me, method, arguments):
        member = self.members[me]
        member.now = max(member.now, self.now)
        return getattr(member, method)(*arguments)

    def saved(self, me):
        """Return the promise and the status that a member would keep in a crash; those in memory if it has no disk."""
        if not is_on_disk(me):
            return self.replica(me).promised, self.replica(me).status
        return self.members[me].disk.headers.get(PART, NOTHING)[:2]

    def holders(self, term, stamp):
        """Return the members that have saved a change, or have moved past it."""
        statuses = {me: self.saved(me)[1] for me in self.members}
        return [me for me, status in statuses.items() if status and status.rank >= (*term.ballot, stamp)]

    # -- the invariants

    def check_new_term(self, me, leader):
        term = leader.term
        require(term.leader == me and term.ballot not in self.facts.terms, "1: a term has begun twice")
        require(self.saved(me)[0] >= term.ballot, "1: a leader's own promise is not on disk")
        if term.branch not in self.facts.branches:
            require(len(self.facts.branches) > 1, "8: a branch has begun without a report or a merge")
        self.note(terms={term.ballot}, branches={term.branch})

    def check_report(self, me, forced):
        if forced.is_complete and len(self.facts.branches) == 1:
            for key, value, _ in self.facts.committed:
                found = {*versions(self.replica(me).entries.get(key)), *self.facts.replaced}
                require(value in found, "8: a committed write is lost without a report")

    def check_leaders(self):
        for me in self.leaders():
            replica = self.replica(me)
            for key, value, term in self.facts.committed:
                if term.branch == replica.term.branch and term <= replica.term and value not in self.facts.replaced:
                    require(value in versions(replica.entries.get(key)), "2: a leader lacks a committed write")

    def check_outcome(self, me, call, outcome):
        code, packed, *_ = outcome
        if code != OK:
            return
        kind, _, key, value, *_ = call.operation
        if len(self.facts.branches) == 1:
            holders = self.holders(call.term, call.stamp)
            configs = {call.sets, self.replica(me).sets}
            require(any(is_quorum(sets, holders) for sets in configs), "3: an outcome is not on a quorum of disks")
            if kind == "get":
                require(call.expected <= {packed, *self.facts.replaced}, "3: a read has missed a committed write")
                require(packed not in call.obsolete, "3: a read has returned a value that was overwritten")
        self.note(obsolete=call.replaces)
        if kind == "get" and len(self.facts.branches) > 1:
            return  # a forced branch may serve a write that was never acknowledged, and a merge may drop that
        if (told := packed if kind == "get" else value) is not None:
            self.note(committed={(key, told, call.term)})

    def check_new_config(self, leader, old):
        new = leader.replica.sets
        require(not can_be_disjoint(old, new), "4: the old and the new configuration can have separate quorums")
        if len(self.facts.branches) == 1:
            changes = [change for change in leader.replica.log if not change.key]
            holders = self.holders(leader.term, changes[-2].stamp)
            require(is_quorum(old, holders), "4: a configuration is replaced before it is committed")
        if any(is_on_disk(voter) for voters in old for voter in voters):
            added = set(new[0]).difference(*old)
            require(all(map(is_on_disk, added)), "7: a partition with a disk gets a voter in memory")

    def check_creation(self, leader):
        if leader.committed_index and leader.term.branch == "first":
            self.note(creations={next(iter(leader.replica.log)).term})
            require(len(self.facts.creations) == 1, "5: the partition was created twice")

    def check_promise(self, me, reply):
        request = reply.unpack()
        for (_, number), vote in zip(request.terms, unpack_reply(request, msgpack.unpackb(reply.reply)), strict=True):
            if not isinstance(vote, TermRefusal):
                require(self.saved(me)[0] >= (number, request.leader), "6: a promise is given before it is on disk")

    def check_disk(self, me, promised, status):
        now_promised, now = self.saved(me)
        require(now_promised >= promised, "6: a replica has forgotten a promise")
        if status is not None and status.knows and len(self.facts.branches) == 1:
            require(now.rank >= status.rank, "6: a replica has forgotten its term or a change")
