"""Callers see the same generated values whether or not their actor has been idle or has moved in between."""

import asyncio
from random import Random

import pytest

from clusterkit import GenServer, call
from clusterkit.testing import SimCluster
from tests.support.marks import long
from tests.support.state_values import actor_class, describe, generate_fields

pytestmark = pytest.mark.simulation


@pytest.mark.parametrize("numbers", [pytest.param(range(4), marks=pytest.mark.slow), long(range(4, 300))], ids=str)
async def test_callers_see_the_same_values_or_the_log_names_the_field(numbers: range, caplog) -> None:
    for number in numbers:
        await compare(number, caplog)


async def compare(number: int, caplog: pytest.LogCaptureFixture) -> None:
    fields, starts = generate_fields(Random(number), losses=True), []

    class Handlers(GenServer):
        async def init(self) -> None:
            starts.append(self.key)

        @call
        async def change(self, seed: int) -> None:
            rng = Random(seed)
            for field in rng.sample(fields, 2):
                setattr(self, field.name, field.value(rng))

        @call
        async def show(self) -> list[str]:
            return [describe(getattr(self, field.name)) for field in fields]

    cls = actor_class(fields, (Handlers,), name=f"Generated{number}")
    async with SimCluster(3) as sim:
        actors = {name: sim[name].actors(cls, idle_timeout=1) for name in "abc"}
        await asyncio.sleep(2)
        key = next(key for key in map(str, range(99)) if actors["a"].owner(key).name == "c")
        actor = actors["a"][key]
        for step in range(3):
            await actor.change(number + step)
            before = await actor.show()
            await (sim.stop("c") if step == 1 else asyncio.sleep(2))
            for field, old, new in zip(fields, before, await actor.show(), strict=True):
                assert old == new or (field.may_be_lost and f"{cls.__name__}.{field.name}" in caplog.text)
    assert len(starts) == 4
