"""Long seeded runs of the model that test_exploration.py explores, with more members, splits and merges.

After the faults end, the partition must get one leader by itself, with every acknowledged write that nobody has replaced.
"""

from random import Random

import pytest

from clusterkit.services.store.protocol.events import Conflicted, Forced
from clusterkit.services.store.protocol.operations import KeyOperation
from tests.property.store.model import Model, require, versions
from tests.unit.store.protocol.cluster import PART, A, B, Belief, C, D, E, X, get, put

MEMBERS = A, B, C, D, E, X
KEYS = "abcdef"


class Walk:
    """With ``gives_up`` each side of a split may give up the other, which returns later."""

    def __init__(self, seed, *, gives_up):
        self.random = Random(seed)
        self.gives_up = gives_up
        self.model = Model(*MEMBERS, limit=self.random.choice([250, 1 << 20])).create(A, B, C)
        self.delayed = set()
        self.model.is_held = self.delayed.__contains__
        self.written = 0
        self.reads = []

    def some(self, most):
        return tuple(self.random.sample(MEMBERS, self.random.randint(0, most)))

    def progress(self):
        model = self.model
        for _ in range(self.random.choice([1, 3, 10, 30])):
            if ready := [pending for pending in model.pending if pending not in self.delayed]:
                model.complete(self.random.choice(ready))

    def wait(self):
        model = self.model
        model.now += self.random.choice([0.02, 0.3, 1.0, 5.0])
        for me in MEMBERS:
            if model.machine(me).next_deadline <= model.now:
                model.act(me, "tick")

    def use(self):
        if leaders := self.model.leaders():
            self.written += 1
            key = self.random.choice(KEYS)
            write = put(key, b"%d" % self.written)
            operation = self.random.choice([write, write, write, get(key), KeyOperation("delete", PART, key)])
            self.model.call(self.random.choice(leaders), operation)

    def read(self):
        """Send a read from any member. One of the last few arrives at any member that believes it leads."""
        self.reads.append(self.model.send_read(self.random.choice(MEMBERS), self.random.choice(KEYS)))
        if leaders := self.model.leaders():
            self.model.call(self.random.choice(leaders), *self.random.choice(self.reads[-3:]))

    def disturb(self):
        model = self.model
        if model.pending:
            pending = self.random.choice(model.pending)
            fault = self.random.choice(["delay", "lose", "time out"])
            if fault == "lose" and pending.kind != "save":
                model.lose(pending)
                return
            self.delayed.add(pending)
            if fault == "time out" and pending.kind != "save":
                model.time_out(pending)

    def resume(self):
        self.delayed.clear()

    def crash(self):
        self.model.restart(self.random.choice([A, B, C, D, E]))

    def campaign(self):
        self.model.act(self.random.choice(MEMBERS), "campaign", PART, (A, B, C))

    def gossip(self):
        order = tuple(self.random.sample(MEMBERS, len(MEMBERS)))
        belief = Belief(order, down=self.some(1), leaving=self.some(3), overdue=self.some(6), previous=self.some(2))
        for me in self.random.choice([MEMBERS, self.some(3)]):
            self.model.act(me, "see", belief)

    def split(self):
        side = self.some(3)
        for me in MEMBERS:
            others = tuple(other for other in MEMBERS if (other in side) != (me in side))
            belief = self.model.members[me].belief._replace(down=others, given_up=others if self.gives_up else ())
            self.model.act(me, "see", belief)

    def run(self, rounds):
        weights = {self.progress: 40, self.wait: 15, self.use: 20, self.disturb: 8, self.resume: 2}
        weights |= {self.crash: 3, self.campaign: 3, self.gossip: 3, self.split: 2, self.read: 15}
        for action in self.random.choices(list(weights), list(weights.values()), k=rounds):
            action()
        self.heal()
        return self.model

    def heal(self):
        model = self.model
        model.gossip()
        model.resume()
        model.run(30.0)
        require(model.leaders() == [A], f"the leaders are {model.leaders()} although all members are up")
        entries = model.replica(A).entries
        for key, value, _ in model.facts.committed:
            require(value in versions(entries.get(key)) | model.facts.replaced, f"{key}={value} has vanished")
        require(all(model.replica(me).entries == entries for me in (B, C)), "the voters differ")
        for me in (D, E, X):
            require(model.replica(me).is_released or not model.values(me), f"{me} has data and is not released")
            require(not model.machine(me).duties, f"{me} could never leave")


def test_no_acknowledged_write_is_lost_and_the_partition_recovers():
    models = [Walk(seed, gives_up=False).run(300) for seed in range(6)]
    assert all(model.facts.committed and not model.seen(Forced) for model in models)


def test_no_acknowledged_write_of_any_branch_vanishes_in_a_merge():
    models = [Walk(seed, gives_up=True).run(300) for seed in range(6)]
    assert any(model.seen(Conflicted) for model in models)


@pytest.mark.long
@pytest.mark.repeats("test_no_acknowledged_write_is_lost_and_the_partition_recovers")
@pytest.mark.parametrize("gives_up", [False, True])
@pytest.mark.parametrize("first", range(0, 500, 100))
def test_many_more_walks(first, gives_up):
    for seed in range(first, first + 100):
        print("seed", seed)
        Walk(seed, gives_up=gives_up).run(600)
