"""The invariants of docs/contributing/design/store.md hold in every state that the real protocol reaches within a bound."""

import pytest

from clusterkit.services.store.protocol.context import Context
from clusterkit.services.store.protocol.election import Elections
from clusterkit.services.store.protocol.entries import NO_TERM
from clusterkit.services.store.protocol.leader import Leader
from clusterkit.services.store.protocol.leadership import Leadership
from clusterkit.services.store.protocol.machine import StoreMachine
from clusterkit.services.store.protocol.messages import Append
from clusterkit.services.store.protocol.replica import Replica
from tests.property.store.explorer import MEMBERS, every_order, every_surprise
from tests.property.store.model import Model, Violation
from tests.support.marks import long
from tests.unit.store.protocol.cluster import PART, A, B, Belief, C, D, put

# -- where the explorations begin


def creation():
    """Two members create the partition at once."""
    model = Model(*MEMBERS)
    for member in (A, C):
        model.act(member, "campaign", PART, (A, B, C))
    return model


def stable():
    """A leads, with one write committed."""
    model = Model(*MEMBERS, limit=250).create(A, B, C)
    model.call(A, put("ada", b"first"))
    model.run(0.1)
    return model


def election():
    """A's last write has reached only C. B and C both campaign, and A does not know it."""
    model = stable()
    model.call(A, put("bob", b"second"))
    model.hold(to=B)
    model.settle()
    for member in (B, C):
        model.act(member, "see", Belief(MEMBERS, down=(A,)))
        model.act(member, "campaign", PART, ())
    return model


def joint():
    """A has just written a joint configuration, to move the partition to D alone."""
    model = stable()
    model.gossip(leaving=(A, B, C))
    model.act(A, "tick")
    model.settle(until=lambda: model.replica(A).sets != ((A, B, C),))
    return model


def release():
    """The new configuration is committed, and the requests to release the former voters are under way."""
    model = joint()
    model.settle(until=lambda: model.requests("release"))
    return model


def outdated():
    """C has missed that D replaced A and that a write followed. A is a tombstone."""
    model = stable()
    model.stop(C)
    model.gossip(leaving=(A, C))
    model.run(1.0)
    model.call(model.leader(), put("bob", b"second"))
    model.settle()
    model.stopped.clear()
    return model


def tombstone():
    """D is replacing A, which is about to delete its data."""
    model = stable()
    model.gossip(order=(D, C, B, A))
    model.act(A, "tick")
    model.settle(until=lambda: model.replica(A).sets == ((D, C, B),))
    return model


STARTS = creation, stable, election, joint, release, outdated, tombstone
each_start = pytest.mark.parametrize("start", STARTS)


@pytest.mark.slow
@each_start
def test_the_invariants_hold_after_any_two_steps(start):
    assert every_order(start(), steps=2).states > 300


@pytest.mark.slow
@each_start
def test_the_invariants_hold_in_every_run_with_one_surprise(start):
    assert every_surprise(start(), surprises=1).depth > 5


@pytest.mark.long
@pytest.mark.repeats("test_the_invariants_hold_after_any_two_steps")
@each_start
def test_the_invariants_hold_after_any_three_steps(start):
    print(start.__name__, every_order(start(), steps=3))


@pytest.mark.long
@pytest.mark.repeats("test_the_invariants_hold_in_every_run_with_one_surprise")
@each_start
def test_the_invariants_hold_in_every_run_with_two_surprises(start):
    steps = 60 if start in (stable, outdated) else 10  # the others have many more messages under way
    print(start.__name__, every_surprise(start(), surprises=2, steps=steps))


# -- planted faults


def no_joint_configuration(patch):
    reconfigure = Leadership.reconfigure
    patch.setattr(Leadership, "reconfigure", lambda self, who, sets, clock: reconfigure(self, who, sets[:1], clock))


def a_configuration_is_replaced_before_its_commit(patch):
    patch.setattr(Leader, "is_configured", True)


def replies_leave_before_the_save(patch):
    receive = StoreMachine._receive

    def hasty(self, request, token):
        if isinstance(request, Append):
            self.context.after_save = lambda callback: callback()
        receive(self, request, token)
        vars(self.context).pop("after_save", None)

    patch.setattr(StoreMachine, "_receive", hasty)


def a_candidate_leads_before_its_promise_is_saved(patch):
    after_save = Context.after_save

    def hasty(self, callback):
        callback() if callback.func.__name__ == "_lead" else after_save(self, callback)

    patch.setattr(Context, "after_save", hasty)


def one_acknowledgement_is_a_quorum(patch):
    patch.setattr(Leader, "has_quorum_at", lambda self, index: max(self.acknowledged.values(), default=0) >= index)


def a_candidate_trusts_its_own_configuration(patch):
    count = Elections._count

    def trusting(self, candidate):
        own = self._context.replica(PART).status
        if own.has_data:
            for voter, status in candidate.promises.items():
                candidate.promises[voter] = status._replace(sets=own.sets)
        count(self, candidate)

    patch.setattr(Elections, "_count", trusting)


def a_candidate_does_not_read_the_best_replica(patch):
    read = Elections._read

    def _read(self, candidate, tally, sources, has_succeeded):  # pickle finds a bound method by its name
        read(self, candidate, tally, [] if self._context.replica(PART).status.has_data else sources, has_succeeded)

    patch.setattr(Elections, "_read", _read)
    patch.setattr(Elections, "_has_read", lambda *_: True)


def a_tombstone_forgets_its_term(patch):
    clear = Replica.clear

    def forgetful(self):
        clear(self)
        self.term, self.sets = NO_TERM, ()

    patch.setattr(Replica, "clear", forgetful)


def a_candidate_creates_what_exists(patch):
    count = Elections._count

    def blind(self, candidate):
        if candidate.seed.may_create:
            candidate.promises.update(dict.fromkeys(candidate.promises, Replica().status))
        count(self, candidate)

    patch.setattr(Elections, "_count", blind)


def a_follower_ignores_its_promise(patch):
    patch.setattr(Replica, "follows", lambda self, number, leader: self.term.ballot == (number, leader))


@pytest.mark.weekly
@pytest.mark.slow
@pytest.mark.parametrize(
    ("plant", "start", "invariant"),
    [
        (no_joint_configuration, stable, 4),
        (a_configuration_is_replaced_before_its_commit, stable, 4),
        (replies_leave_before_the_save, stable, 3),
        (a_candidate_leads_before_its_promise_is_saved, creation, 1),
        (one_acknowledgement_is_a_quorum, stable, 3),
        (a_candidate_trusts_its_own_configuration, outdated, 2),
        (a_candidate_does_not_read_the_best_replica, election, 2),
        (a_tombstone_forgets_its_term, tombstone, 6),
        long(a_candidate_creates_what_exists, creation, 5),
        (a_follower_ignores_its_promise, election, 2),
    ],
)
def test_a_planted_fault_is_caught(plants, plant, start, invariant):
    model = start()
    plant(plants)
    with plants.watching(), pytest.raises(Violation, match=f"^{invariant}:"):
        every_surprise(model, surprises=2)
