"""A decorator that supplies an argument shifts no type."""

import functools
from datetime import date
from enum import IntEnum

import pytest

from clusterkit import GenServer, call
from clusterkit.core.values.payload import encode
from clusterkit.core.values.signatures import signature_of
from clusterkit.testing import SimCluster
from tests.unit.values.test_decorated import supplying

DAY = date(2030, 1, 2)


class Level(IntEnum):
    LOW = 1


class Map(GenServer):
    @supplying(1)
    def __init__(self, connection: object, place: tuple[int, int], day: date) -> None:
        self.given = place, day

    @call
    async def made(self) -> str:
        return repr(self.given)

    @call
    @supplying(1)
    async def first(self, tenant: str, place: tuple[int, int], tags: list[int], day: date = DAY) -> str:
        return repr((place, tags, day))

    @call(thread=True)
    @supplying(2)
    def middle(self, place: tuple[int, int], connection: object, tags: list[int], day: date = DAY) -> str:
        return repr((place, tags, day))

    @call
    @supplying(connection="supplied")
    async def last(self, place: tuple[int, int], tags: list[int], day: date = DAY, connection: object = None) -> str:
        return repr((place, tags, day))

    @call
    @supplying()
    async def unchanged(self, place: tuple[int, int], tags: list[int], day: date = DAY) -> str:
        return repr((place, tags, day))

    @call
    @supplying(1, declares=True)
    async def declared(self, connection: object, place: tuple[int, int], tags: list[int], day: date = DAY) -> str:
        return repr((place, tags, day))

    @call
    @supplying(1)
    async def rank(self, connection: object, level: Level, count: int) -> str:
        return repr((level, count))


@pytest.mark.simulation
async def test_arguments_arrive_as_they_were_sent() -> None:
    async with SimCluster(["a", "b"]) as cluster:
        cluster["b"].allow_start(Map)
        ref = await cluster["a"].start_on("b", functools.partial(Map, (1, 2), DAY))
        assert await ref.call(Map.made) == repr(((1, 2), DAY))

        expected = repr(((1, 2), [3, 4], DAY))
        for method in (Map.first, Map.middle, Map.last, Map.unchanged, Map.declared):
            assert await ref.call(method, (1, 2), [3, 4]) == expected
            assert await ref.call(method, (1, 2), [3, 4], DAY) == expected
            assert await ref.call(method, (1, 2), tags=[3, 4], day=DAY) == expected
        assert await ref.call(Map.rank, Level.LOW, 1) == repr((Level.LOW, 1))


@pytest.mark.parametrize("name", ["last", "unchanged", "declared"])
def test_arguments_at_their_own_positions_keep_the_form_that_every_release_reads(name) -> None:
    async def bare(self, place: tuple[int, int], tags: list[int], day: date = DAY): ...

    for args in ([(1, 2)], [(1, 2), [3, 4]], [(1, 2), [3, 4], DAY]):
        own = Map.__handlers__[name].signature.arguments
        assert encode(args, "args", own) == encode(args, "args", signature_of(bare).arguments)
