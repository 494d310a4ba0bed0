"""A decorator that supplies an argument shifts no type."""

import functools
import inspect
from datetime import date
from enum import IntEnum

import pytest

from clusterkit import GenServer, UnsupportedPayload, call, job
from clusterkit.core.values.payload import encode
from clusterkit.core.values.signatures import signature_of
from clusterkit.jobs.declaring.definition import job_type
from clusterkit.testing import SimCluster

DAY = date(2030, 1, 2)


class Level(IntEnum):
    LOW = 1


def supplying(at=None, *, declares=False, **named):
    """Make a decorator that inserts a positional argument at an index, and adds named ones."""

    def decorate(function):
        def filled(args):
            return args if at is None else (*args[:at], "supplied", *args[at:])

        async def awaiting(*args, **kwargs):
            return await function(*filled(args), **kwargs, **named)

        def plain(*args, **kwargs):
            return function(*filled(args), **kwargs, **named)

        wrapper = functools.wraps(function)(awaiting if inspect.iscoroutinefunction(function) else plain)
        if declares:
            parameters = list(inspect.signature(function).parameters.values())
            wrapper.__signature__ = inspect.Signature(parameters[:at] + parameters[at + 1 :])
        return wrapper

    return decorate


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


def test_a_job_follows_the_signature_of_its_decorator_or_asks_for_one() -> None:
    def mark(connection: object, place: tuple[int, int], tags: list[int] = []): ...  # noqa: B006

    kind = job_type(job(supplying(0, declares=True)(mark)))
    assert kind.unpack_arguments(*kind.pack_arguments([(1, 2), [3, 4]], {})) == ([(1, 2), [3, 4]], {})

    kind = job_type(job(supplying(0)(mark)))
    for args in ([(1, 2)], [(1, 2), [3, 4]]):
        with pytest.raises((TypeError, UnsupportedPayload), match="__signature__"):
            kind.pack_arguments(args, {})


def test_a_decorator_that_supplies_nothing_leaves_each_argument_to_its_own_annotation() -> None:
    @supplying()
    def resize(paths: list[str], size: tuple[int, ...] = ()): ...

    kind = job_type(job(resize))
    assert kind.unpack_arguments(*kind.pack_arguments([("a", "b")], {})) == ([["a", "b"]], {})
