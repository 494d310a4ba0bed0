"""The ring's state as a Hypothesis state machine, which chooses the actions of the members and the network.

It uses the world and the event record of `ring_model`, which checks the invariants after every step.
Here Hypothesis makes every choice, so that a failure can be shrunk.
"""

from random import Random

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from tests.simulation.gossip.ring_convergence import check_rest, come_to_rest
from tests.simulation.gossip.ring_model import World


class RingMachine(RuleBasedStateMachine):
    """A few processes, their network, and at the end rest."""

    world: World

    @initialize(chance=st.randoms(use_true_random=False))
    def begin(self, chance: Random) -> None:
        self.world = World(chance)

    @rule()
    def act(self) -> None:
        self.world.act()

    @rule(frames=st.integers(1, 4))
    def deliver(self, frames: int) -> None:
        for _ in range(frames):
            self.world.deliver()

    @rule(seed=st.integers(0, 1 << 16))
    def a_stretch(self, seed: int) -> None:
        """A stretch that chance fills: shrinking goes on around it."""
        chosen, self.world.chance = self.world.chance, Random(seed)
        for _ in range(6):
            self.world.act()
            self.world.deliver()
        self.world.chance = chosen

    def teardown(self) -> None:
        if hasattr(self, "world"):
            self.world.chance = Random(7)
            come_to_rest(self.world)
            check_rest(self.world)


TestRing = pytest.mark.slow(RingMachine.TestCase)
TestRing.settings = settings(max_examples=100, stateful_step_count=30)
