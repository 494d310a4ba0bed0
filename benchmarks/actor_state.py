"""What a large state costs an actor by key: ``python -m benchmarks.actor_state``.

One node without a database runs an actor for each kind of state, and calls it. The state is a list of 1,000 chat
messages of about 100 bytes, and a counter. The figures are the processor time of the event loop's thread.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from pydantic import BaseModel

from benchmarks import report
from benchmarks.side_by_side import take_turns
from clusterkit import GenServer, Node, call

MESSAGES = 1_000
HANDLERS = ("count", "view", "say")


@dataclass
class Message:
    """A chat message."""

    role: str
    text: str
    tokens: int


@dataclass(slots=True)
class SlotMessage:
    """The same with slots."""

    role: str
    text: str
    tokens: int


class ModelMessage(BaseModel):
    """The same as a model."""

    role: str
    text: str
    tokens: int


KINDS = {"dicts": dict, "dataclasses": Message, "dataclasses with slots": SlotMessage, "pydantic models": ModelMessage}


def session_of(kind: Any) -> Any:
    class Session(GenServer):
        messages: list[kind]
        views: int

        @call
        async def count(self) -> int:
            return len(self.messages)

        @call
        async def view(self) -> None:
            self.views += 1

        @call
        async def say(self) -> None:
            while len(self.messages) <= MESSAGES:
                self.messages.append(kind(role="user", text="x" * 80, tokens=time.monotonic_ns()))
            del self.messages[0]

    return Session


async def milliseconds(send: Callable[[], Awaitable[object]], seconds: float) -> float:
    began, calls = time.thread_time(), 0
    while (used := time.thread_time() - began) < seconds:
        await send()
        calls += 1
    return used / calls * 1_000


async def measure(rounds: int, seconds: float) -> str:
    """Return the table."""
    async with Node("state") as node:
        actors = {
            name: node.actors(session_of(kind), name=name).with_(timeout=60)["ada"] for name, kind in KINDS.items()
        }
        for actor in actors.values():
            await actor.say()
        sends = {(handler, name): getattr(actors[name], handler) for handler in HANDLERS for name in KINDS}
        turns = await take_turns({key: partial(milliseconds, send, seconds) for key, send in sends.items()}, rounds)
    rows = [
        [
            name,
            report.figure(turns.median(("count", name)), "ms"),
            report.ratio(turns.ratio(("count", name), ("count", "dicts"))),
            report.figure(turns.median(("view", name)), "ms"),
            report.ratio(turns.ratio(("view", name), ("view", "dicts"))),
            report.figure(turns.median(("say", name)), "ms"),
        ]
        for name in KINDS
    ]
    compared = "compared with dicts"
    head = ["1,000 messages as", "reading one number", compared, "changing one number", compared, "adding a message"]
    return report.markdown(head, rows)


def main() -> None:
    options = report.parser(__doc__, rounds=25, seconds=0.05).parse_args()
    logging.basicConfig(level=logging.ERROR)
    report.publish("actor-state", asyncio.run(measure(options.rounds, options.seconds)), options)


if __name__ == "__main__":
    main()
