"""The simulated operator of `store_operator`, with members that differ in `Config.copies`."""

from collections import Counter
from dataclasses import replace

import pytest

from clusterkit.runtime import rng
from clusterkit.services.store.protocol.leadership import Leadership
from clusterkit.testing import SimCluster
from tests.simulation.store.store_operator import Operator

MODES = ("five", "drawn")


def vary_copies(sim: SimCluster, copies_for) -> None:
    """Give each process that starts from now on the ``copies`` that a function returns for its name."""
    live = sim._live

    async def start(life, *arguments) -> None:
        sim._config = replace(sim._config, copies=copies_for(life.name))
        await live(life, *arguments)

    sim._live = start


class CopiesOperator(Operator):
    """Grows the ring to five or six members, and then performs three operations.

    In the mode "five", all processes ask for five copies. With "drawn", each draws its number when it starts.
    """

    def __init__(self, mode: str, has_sick_disks: bool = False) -> None:
        self._draws = chance = rng("copies")
        choices = [*Operator.ACTIONS, Operator.split, Operator.restart_in_turn, Operator.give_up]
        later = chance.choices([*choices, *[CopiesOperator.lose_two] * 2], k=3)
        kind = chance.choice(("disk", "disk", "disk", "memory", "mixed"))
        actions = [CopiesOperator.grow_to_five, *later]
        super().__init__("disk" if has_sick_disks else kind, actions, has_sick_disks=has_sick_disks)
        self.resized: Counter[str] = Counter()
        """How often a set of more than three replicas has "grown" and "shrunk"."""
        self._numbers_of_copies = {"five": (5,), "drawn": (3, 3, 3, 4, 5, 7)}[mode]
        vary_copies(self.sim, self._copies_for)

    def _copies_for(self, name: str) -> int:
        copies = self._draws.choice(self._numbers_of_copies)
        self.note(name, "asks for", copies, "copies")
        return copies

    async def grow_to_five(self) -> None:
        missing = self.chance.choice((5, 6)) - len(self.running)
        await self.start(*self.stopped[: max(1, missing)], seeds=self.running)

    async def lose_two(self) -> None:
        names = self.spare(2)
        await self.stop(*names, how="crash")
        await self.wait(6)
        await self.start(*names)

    async def play(self) -> Operator:
        reconfigure = Leadership.reconfigure

        def counted(leadership, leader, sets, clock):
            new, old = len(sets[0]), len(sets[-1])
            if new != old and max(new, old) > 3:
                self.resized["grown" if new > old else "shrunk"] += 1
            reconfigure(leadership, leader, sets, clock)

        with pytest.MonkeyPatch.context() as patched:
            patched.setattr(Leadership, "reconfigure", counted)
            return await super().play()


async def a_day_with_more_copies(mode: str, has_sick_disks: bool = False) -> Operator:
    """Run the scenario for one seed."""
    return await CopiesOperator(mode, has_sick_disks).play()
