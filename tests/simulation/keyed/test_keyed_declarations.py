"""A mistake in declaring the state of an actor by key is an error, and leaves the saved state as it was."""

import asyncio
from typing import Any

import pytest

from clusterkit import ConfigError, GenServer, NotSaved, call
from clusterkit.admin.keyed import describe_state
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
