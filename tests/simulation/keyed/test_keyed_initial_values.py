"""What `__init__` has chosen survives unloading, and reading a key with blank fields stores nothing."""

import asyncio
from copy import copy
from dataclasses import dataclass, field
from decimal import Decimal

import pytest

from clusterkit import GenServer, call
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seeds=1)


@dataclass
class Totals:
    amount: Decimal = Decimal(0)
    lines: list[str] = field(default_factory=list)


class Reader(GenServer):
    @call
    async def read(self):
        return getattr(self, "value", None)

    @call
    async def forget(self) -> None:
        self.delete_state()


def choosing(choice):
    class Chooser(Reader):
        value: object

        def __init__(self):
            self.value = copy(choice[0])

    return Chooser


async def keys_of(actors):
    return [key async for key in actors.keys()]  # noqa: SIM118 - not a dict


@pytest.mark.parametrize("save", ["before", "after"])
@pytest.mark.parametrize(("first", "later"), [("A", "B"), (1, 0), ([0], [1])])
async def test_a_value_that_init_chose_survives_unloading(save, first, later):
    choice = [first]
    async with SimCluster(1) as sim:
        actors = sim["a"].actors(choosing(choice), idle_timeout=1, save=save)
        assert await actors["k"].read() == first
        await asyncio.sleep(10)
        choice[0] = later
        assert await actors["k"].read() == first
        await actors["k"].forget()
        await asyncio.sleep(10)
        assert await keys_of(actors) == []
        assert await actors["k"].read() == later


async def test_a_zero_is_saved_once_new_actors_have_differed():
    choice = [0]
    async with SimCluster(1) as sim:
        actors = sim["a"].actors(choosing(choice), idle_timeout=1)
        for key, choice[0] in {"before": 0, "other": 1, "after": 0}.items():
            assert await actors[key].read() == choice[0]
        await asyncio.sleep(10)
        choice[0] = 1
        assert [await actors[key].read() for key in ("before", "after")] == [0, 0]


class Blank(Reader):
    limit: int = 10

    def __init__(self):
        self.owner, self.count, self.is_open, self.items, self.totals = None, 0, False, {}, Totals()
        self._cache = {"private": 1}


@dataclass
class Generated(Reader):
    currency: str = "EUR"
    tags: set[str] = field(default_factory=set)


@pytest.mark.parametrize("cls", [Blank, Generated])
async def test_reading_stores_nothing_if_the_fields_are_blank_or_have_their_defaults(cls):
    async with SimCluster(1) as sim:
        actors = sim["a"].actors(cls, idle_timeout=1)
        await actors["one"].read()
        await actors["two"].read()
        await asyncio.sleep(10)
        assert await keys_of(actors) == []
