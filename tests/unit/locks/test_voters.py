"""Several nodes propose changes of one register."""

import asyncio
from collections import Counter

import pytest

from clusterkit.runtime import rng
from clusterkit.services.locks.registers import Versioned
from clusterkit.services.locks.voters import Vote, VoterRegisters
from clusterkit.services.locks.voting import Ballot, Slot, accept, promise


@pytest.mark.simulation(seed=1)
async def test_busy_proposer_does_not_starve_the_others() -> None:
    slots, chance, changes = dict.fromkeys("abc", Slot()), rng("delays"), Counter[str]()

    async def ask(voter: str, kind: str, key: str, ballot: Ballot, seen: Versioned) -> Vote:
        await asyncio.sleep(chance.uniform(0.001, 0.002))
        changed = promise(slots[voter], ballot) if kind == "promise" else accept(slots[voter], ballot, seen)
        slot = slots[voter] = changed or slots[voter]
        await asyncio.sleep(chance.uniform(0.001, 0.002))
        return Vote(changed is not None, slot)

    async def keep_changing(node: str) -> None:
        registers, seen = VoterRegisters(node, "abc", ask, lambda *_: asyncio.Future()), Versioned(0, None)
        while changes.total() < 200:
            changed, seen = await registers.change("busy", seen, node.encode(), durable=True)
            changes[node] += changed
        await registers.aclose()

    await asyncio.gather(*map(keep_changing, "abc"))
    assert min(changes[node] for node in "abc") >= 20, changes
