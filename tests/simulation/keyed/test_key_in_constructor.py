"""An actor's key is set after its constructor has run, and the errors say where to read it."""

import pytest

from clusterkit import ConfigError, GenServer, call
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Room(GenServer):
    def __init__(self):
        self.title = self.key


@pytest.mark.parametrize("factory", [None, lambda: Room()])  # noqa: PLW0108 - a factory that is not the class
async def test_reading_the_key_in_the_constructor_points_to_init(factory):
    async with SimCluster(1) as sim:
        with pytest.raises(AttributeError, match=r"Room .*self\.key.* in `init`"):
            sim["a"].actors(Room, factory=factory)


async def test_a_constructor_that_takes_the_key_points_to_init():
    class NamedRoom(GenServer):
        def __init__(self, key):
            self.title = key

    async with SimCluster(1) as sim:
        with pytest.raises(ConfigError, match=r"self\.key in `init`"):
            sim["a"].actors(NamedRoom)


async def test_a_constructor_may_ask_whether_it_has_a_key():
    class CarefulRoom(GenServer):
        def __init__(self):
            self._seen = [hasattr(self, "key"), getattr(self, "key", "none")]

        async def init(self):
            self._seen.append(self.key)

        @call
        async def seen(self):
            return self._seen

    async with SimCluster(1) as sim:
        assert await sim["a"].actors(CarefulRoom)["lobby"].seen() == [False, "none", "lobby"]


@pytest.mark.parametrize("read", [lambda actor: actor.title, lambda _: object().key])
async def test_other_missing_attributes_keep_their_error(read):
    class BrokenRoom(GenServer):
        def __init__(self):
            read(self)

    async with SimCluster(1) as sim:
        with pytest.raises(AttributeError) as raised:
            sim["a"].actors(BrokenRoom)
        assert "`init`" not in str(raised.value)
