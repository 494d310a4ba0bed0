"""Handlers behave the same whether they run in the actor's own task or in one task per message."""

import asyncio
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from clusterkit import NOREPLY, GenServer, Node, call, cast
from tests.conftest import NodeFactory


class Plain(GenServer):
    """Logs its events in order. It has no concurrent handler, so all handlers run in the actor's own task."""

    def __init__(self) -> None:
        self.log: list[Any] = []

    @call
    async def add(self, value: int) -> int:
        self.log.append(("add", value, self.caller.handler))
        if value % 3 == 0:
            await asyncio.sleep(0)
        self.log.append(("added", value))
        return value

    @call
    async def fail(self, value: int) -> None:
        self.log.append(("fail", value))
        raise ValueError(value)

    @call
    async def later(self, value: int) -> Any:
        caller = self.caller
        self.log.append(("later", value))
        self.create_task(self.reply(caller, value))
        return NOREPLY

    @call
    async def go_on(self, value: int) -> int:
        self.continue_with(value)
        return value

    @cast
    async def note(self, value: int) -> None:
        self.log.append(("note", value))
        if value % 2 == 0:
            await asyncio.sleep(0)

    async def handle_continue(self, value: Any) -> None:
        self.log.append(("continue", value))

    async def handle_info(self, info: Any) -> None:
        self.log.append(("info", info))


class Beside(Plain):
    """Like `Plain`, but with a concurrent handler, so that each message runs in its own task."""

    @call(concurrent=True)
    async def unused(self) -> None: ...


async def history(node: Node, actor: Plain, seed: int) -> tuple[list[Any], list[Any], int]:
    """Let one caller send the messages of a seed; return their outcomes, the actor's log, and its number of turns."""
    ref, rng, outcomes = await node.start(actor), Random(seed), list[Any]()
    sends: list[Callable[[int], Any]] = [
        lambda value: ref.call("add", value),
        lambda value: ref.call("fail", value),
        lambda value: ref.call("later", value),
        lambda value: ref.call("go_on", value),
        lambda value: ref.call("nothing", value),
        lambda value: ref.cast("note", value),
        ref.send,
    ]
    for value in range(60):
        work = [rng.choice(sends)(value * 10 + each) for each in range(rng.choice((1, 1, 4)))]
        for outcome in await asyncio.gather(*work, return_exceptions=True):
            outcomes.append(type(outcome) if isinstance(outcome, Exception) else outcome)
    await ref.call("add", -1)
    process = actor._clusterkit_process
    assert process is not None
    return outcomes, actor.log, process.handled


@pytest.mark.parametrize("seed", range(5))
async def test_messages_have_the_same_effect_with_and_without_a_task_per_message(
    seed: int, start_node: NodeFactory
) -> None:
    node = await start_node("a")
    async with asyncio.timeout(20):
        plain, beside = await history(node, Plain(), seed), await history(node, Beside(), seed)
    assert plain == beside
