"""casty's side of `benchmarks.actors_per_key`."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from functools import cache, partial
from typing import Any

import casty


@dataclass(frozen=True)
class Visit(casty.Askable[int]):
    """Asks for the number of a key, after adding one to it or not."""

    adds: bool


@casty.actor(initial=0)
async def tally(context: casty.Context[int, Visit]) -> None:
    state = context.state
    async for visit in context.inbox:
        if visit.adds:
            await state.set(state.value + 1)
        visit.reply_to.tell(state.value)


class CastyMember:
    """A member of casty's cluster."""

    def __init__(self, system: Any) -> None:
        self.address = system.node.address
        self._system = system
        ref = cache(partial(system.ref, tally))
        self.add = lambda key: ref(key).ask(Visit(adds=True))
        self.read = lambda key: ref(key).ask(Visit(adds=False))

    async def owner(self, key: str) -> str:
        """Return the address of the member that runs a key."""
        return str((await self._system.placement(tally, key)).owner.address)


@asynccontextmanager
async def member(_: str, seeds: Sequence[str]) -> AsyncIterator[CastyMember]:
    async with casty.ActorSystem(cluster=casty.Cluster(bind="127.0.0.1:0", seeds=tuple(seeds))) as system:
        yield CastyMember(system)
