"""Visits every state that three voters and a spare can reach from a prepared one, within a bound.

In each state any pending message may arrive, be lost, or time out and arrive later; any save may finish or wait; and any member
may crash, campaign, see its timer fire, come to believe another view, or begin a write or a read if it leads.

There are two bounds. ``steps`` limits all steps. ``surprises`` limits the steps other than completing the oldest pending
message or save, so a run may be as long as whole elections and moves are.

Members are never changed in place. Each step of a member is computed once, on a copy, and equal members are shared.
"""

import copy
import pickle
from typing import NamedTuple

from tests.property.store.model import Model
from tests.unit.store.protocol.cluster import PART, A, B, Belief, C, D, get, put

MEMBERS = A, B, C, D
BELIEFS = (
    Belief(MEMBERS),
    Belief(MEMBERS, down=(A,)),
    Belief((D, C, B, A)),  # another set and another leader
    Belief(MEMBERS, leaving=(A, B, C)),  # a set that shares no member with the first
)


class Result(NamedTuple):
    states: int
    depth: int


class State(Model):
    """A cluster whose copies share their members."""

    def __init__(self, model):
        vars(self).update(vars(model))
        self.is_held = None
        self.now = 0.0  # each member has its own clock, which moves when its timer fires
        self.path = ()
        self.delayed = frozenset()
        self.steps, self.pickles, self.shared = {}, {}, {}
        self.members = {me: self.share(member) for me, member in model.members.items()}

    def share(self, member):
        pickled = pickle.dumps(member)
        member = self.shared.setdefault(pickled, member)
        self.pickles[member] = pickled
        return member

    def perform(self, me, method, arguments):
        key = self.members[me], method, arguments
        if key not in self.steps:
            member = pickle.loads(self.pickles[key[0]])
            effects = getattr(member, method)(*arguments)
            self.steps[key] = self.share(member), effects
        self.members[me], effects = self.steps[key]
        return effects

    def key(self, *, is_ordered):
        pending = (*self.pending, self.delayed) if is_ordered else frozenset(self.pending)
        return *self.members.values(), pending, self.facts

    def after(self, action):
        state = copy.copy(self)
        state.members, state.pending, state.effects, state.sent = dict(self.members), list(self.pending), [], []
        state.path = (*self.path, action)
        try:
            getattr(state, action[0])(*action[1:])
        except Exception as error:
            error.add_note("\n".join(map(str, state.path)))
            raise
        state.delayed = state.delayed.intersection(state.pending)
        return state

    def delay(self, pending):
        """Take a message or a save out of the usual order: from now on only a surprise completes it."""
        self.delayed |= {pending}

    def overdue(self, pending):
        self.delay(pending)
        self.time_out(pending)

    def usual(self):
        return next((("complete", pending) for pending in self.pending if pending not in self.delayed), None)

    def actions(self):
        for pending in self.pending:
            yield "complete", pending
            yield "delay", pending
            if pending.kind != "save":
                yield "lose", pending
            if pending.kind == "request":
                yield "overdue", pending
        for me, member in self.members.items():
            yield "restart", me
            if member.machine.next_deadline < float("inf"):
                yield "act", me, "tick"
            for belief in BELIEFS:
                if belief != member.belief:
                    yield "act", me, "see", belief
            if PART in member.machine.leadership.leaders:
                key = "ada" if member.machine.context.replicas[PART].entries.get("bob") else "bob"
                yield "call", me, put(key, b"%s %d" % (me.encode(), self.replica(me).last.stamp))
                yield "call", me, get("bob")
            elif PART not in member.machine.elections.candidates:
                yield "act", me, "campaign", PART, (A, B, C)


def every_order(model, steps):
    """Visit all states that are at most so many steps away. Raises `Violation`, with the steps that lead to it."""
    level = [State(model)]
    seen = {level[0].key(is_ordered=False)}
    for _ in range(steps):
        previous, level = level, []
        for state in previous:
            for action in state.actions():
                following = state.after(action)
                if (key := following.key(is_ordered=False)) not in seen:
                    seen.add(key)
                    level.append(following)
    return Result(len(seen), steps)


def every_surprise(model, surprises, steps=60):
    """Visit all runs that have at most so many surprises. Raises `Violation`.

    A run ends when nothing is pending, or after ``steps``: members with contradicting views move a partition without end.
    """
    starts, seen, depth = [State(model)], set(), 0
    for left in range(surprises, -1, -1):
        visited = []
        for state in starts:
            while (key := state.key(is_ordered=True)) not in seen:
                seen.add(key)
                depth = max(depth, len(state.path))
                if len(state.path) >= steps:
                    break
                if left:
                    visited.append(state)
                if (action := state.usual()) is not None:
                    state = state.after(action)  # noqa: PLW2901
        starts = (state.after(action) for state in visited for action in state.actions())
    return Result(len(seen), depth)
