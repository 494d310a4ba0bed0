"""A mistake in declaring the state of an actor by key is an error, and leaves the saved state as it was."""

import asyncio
from collections import defaultdict
from typing import Any

import pytest
from pydantic import BaseModel

from clusterkit import ConfigError, GenServer, GivenUp, NotSaved, call, register_type
from clusterkit.node.admin.keyed import describe_state
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Room(GenServer):
    messages: list[str]

    @call
    async def say(self, text: str, **attributes: Any) -> list[str]:
        self.messages.append(text)
        vars(self).update(attributes)
        return self.messages


async def saved_by(node):
    await asyncio.sleep(10)  # it becomes idle
    return (await describe_state(node, "Room", "lobby", 5))["state"]


class Configured(Room):
    def __init__(self):
        self.api_key = "secret"

    async def init(self):
        self.session = object()


async def test_only_a_member_that_saves_the_class_refuses_its_undeclared_attributes():
    async with SimCluster(2) as sim:
        with pytest.raises(ConfigError, match=r"Configured\.api_key"):
            sim["a"].actors(Configured)
        sim["a"].actors(Configured, save="never")
        rooms = sim["b"].actors(Configured, hold=False)
        await sim.settle()
        assert await rooms["lobby"].say("one", topic="figs") == ["one"]


@pytest.mark.parametrize("save", ["before", "after"])
@pytest.mark.parametrize("then", ["return", "save_state", "task"])
async def test_an_init_that_would_erase_the_state_fails_and_saves_nothing(save, then):
    class Erasing(Room):
        async def init(self):
            self.messages = []
            if then == "save_state":
                await self.save_state()
            elif then == "task":
                self.create_task(asyncio.sleep(0.1))
                self.set_alarm("tick", delay=1_000)
                await asyncio.sleep(2)

        def handle_info(self, info): ...

    async with SimCluster(1) as sim:
        room = sim["a"].actors(Erasing, name="Room", idle_timeout=1, save=save)["lobby"]
        await room.say("one")
        assert await saved_by(sim["a"]) == {"messages": ["one"]}
        with pytest.raises(NotSaved if then == "save_state" else ConfigError, match=r"Erasing\.messages"):
            await room.say("two")
        assert await saved_by(sim["a"]) == {"messages": ["one"]}


async def test_init_may_count_fill_in_and_delete_and_handle_continue_may_replace():
    class Careful(Room):
        starts: int
        title: str

        async def init(self):
            self.starts += 1
            self.title = self.title or self.key
            self.continue_with(None)
            if self.messages == ["expired"]:
                self.messages = []
                self.delete_state()

        def handle_continue(self, _):
            self.messages = []

    async with SimCluster(1) as sim:
        room = sim["a"].actors(Careful, name="Room", idle_timeout=1)["lobby"]
        for starts, text in ((1, "one"), (2, "expired"), (1, "three")):
            await room.say(text, title="")
            assert await saved_by(sim["a"]) == {"messages": [text], "starts": starts, "title": ""}


async def test_an_attribute_that_init_sets_fails_the_first_start():
    class Forgetful(Room):
        async def init(self):
            self.total = 0

    async with SimCluster(1) as sim:
        with pytest.raises(ConfigError, match=r"Forgetful\.total"):
            await sim["a"].actors(Forgetful)["lobby"].say("one")


@pytest.mark.parametrize("save", ["before", "after"])
async def test_an_attribute_that_a_handler_sets_fails_only_that_call(save):
    async with SimCluster(1) as sim:
        room = sim["a"].actors(Room, save=save)["lobby"]
        await room.say("one", _cache=1)
        with pytest.raises(NotSaved, match=r"Room\.topic"):
            await room.say("two", topic="figs")
        assert await room.say("three") == ["one", "three"]


async def test_an_attribute_that_terminate_sets_does_not_cost_its_changes():
    class Closing(Room):
        async def terminate(self, reason):
            await self.say("closed", is_closed=True)

    async with SimCluster(1) as sim:
        await sim["a"].actors(Closing, name="Room", idle_timeout=1)["lobby"].say("one")
        assert await saved_by(sim["a"]) == {"messages": ["one", "closed"]}


# -- values that would not survive a save


class Guest(BaseModel):
    _visits: int = 0


class Settings(dict):
    pass


class Html(str):
    __slots__ = ()


class Former(Room):
    topic: str = "none"


class Hall(Room):
    other: Any = None
    guest: Guest = Guest()

    @call
    async def change(self, how: str) -> None:
        self.messages.append(how)
        if how == "private":
            self.guest._visits += 1
        else:
            values = {"shared": self.messages, "subclass": Settings(), "factory": defaultdict(lambda: 5)}
            self.other = (values | {"twice": [[1]] * 2, "equal": Html("a")})[how]

    @call
    async def hand_over(self) -> None:
        self.other = Settings()
        await asyncio.sleep(1)
        self.other = dict(self.other)

    @call(concurrent=True)
    async def count(self) -> int:
        return len(self.messages)


@pytest.mark.parametrize("save", ["before", "after"])
@pytest.mark.parametrize(
    ("how", "words"),
    [
        ("subclass", "Hall.other is of type Settings"),
        ("factory", "Hall.other is a defaultdict"),
    ],
)
async def test_a_value_that_would_not_survive_a_save_is_refused(how, words, save):
    async with SimCluster(1) as sim:
        hall = sim["a"].actors(Hall, save=save)["lobby"]
        await hall.say("hello")
        with pytest.raises(NotSaved, match=words):
            await hall.change(how)
        assert await hall.say("again") == ["hello", "again"]


@pytest.mark.parametrize("how", ["shared", "twice", "equal", "private"])
async def test_a_loss_that_may_be_harmless_is_saved_with_a_warning(how, caplog):
    async with SimCluster(1) as sim:
        await sim["a"].actors(Hall)["lobby"].change(how)
    assert ("Hall.guest" if how == "private" else "Hall.other") in caplog.text


async def test_a_concurrent_call_does_not_fail_for_a_temporary_value_of_another_handler():
    async with SimCluster(1) as sim:
        hall = sim["a"].actors(Hall)["lobby"]
        await hall.say("hello")
        assert await asyncio.gather(hall.hand_over(), hall.count()) == [None, 1]


async def test_a_value_from_migrate_is_refused_when_it_is_saved_and_not_when_it_is_loaded():
    class Migrating(Hall):
        def migrate(self, old):
            return {"messages": old["messages"], "other": Settings()}

    async with SimCluster(2) as sim:
        await sim["a"].actors(Former, name="Hall")["lobby"].say("hello")
        await sim.stop("a")
        with pytest.raises(GivenUp, match="NotSaved: .* is of type Settings"):
            await sim["b"].actors(Migrating, name="Hall")["lobby"].count()


async def test_a_call_does_not_fail_for_a_temporary_value_of_a_task():
    class Working(Hall):
        async def init(self):
            self.create_task(self.hand_over())

    async with SimCluster(1) as sim:
        hall = sim["a"].actors(Working)["lobby"]
        assert [await hall.say("one"), await hall.say("two")] == [["one"], ["one", "two"]]


async def test_a_value_that_could_not_be_loaded_is_refused():
    class Seats:
        def __init__(self, count):
            self.count = count

    def unpack(count):
        if count < 0:
            raise ValueError("too few seats")
        return Seats(count)

    register_type(Seats, lambda seats: seats.count, unpack)

    class Booking(Room):
        rows: list[Seats]

        @call
        async def book(self, count: int) -> int:
            self.rows.append(Seats(count))
            return len(self.rows)

    async with SimCluster(1) as sim:
        hall = sim["a"].actors(Booking)["lobby"]
        with pytest.raises(NotSaved, match="will not be able to load"):
            await hall.book(-1)
        assert await hall.book(1) == 1
