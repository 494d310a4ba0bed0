"""An actor by key that records each number it receives, and a checker for the results that its callers got."""

import asyncio
from collections import defaultdict
from collections.abc import Iterator, Mapping
from itertools import count

from clusterkit import Actors, ClusterError, GenServer, Node, NotSaved, call, cast


class Journal(GenServer):
    entries: list[int]

    @call
    async def append(self, number: int, lasting: float = 0.0) -> int:
        await asyncio.sleep(lasting)
        self.entries.append(number)
        return len(self.entries) - 1

    @cast
    async def note(self, number: int) -> None:
        self.entries.append(number)

    @call
    async def read(self) -> list[int]:
        return self.entries


async def hold_journals(node: Node) -> None:
    node.actors(Journal)


class Ledger:
    """Records the callers' requests and replies. It sees only what a caller sees, and no cluster internals."""

    def __init__(self) -> None:
        self.sent: dict[int, tuple[str, object]] = {}  # key and sender
        self.answered: dict[int, int] = {}  # the index in the journal
        self.refused: list[int] = []
        self.errors: list[ClusterError] = []
        self._numbers = count()

    async def append(self, journals: Actors[Journal], key: str, lasting: float = 0.0) -> bool:
        self.sent[number := next(self._numbers)] = key, journals
        try:
            self.answered[number] = await journals[key].append(number, lasting)
        except ClusterError as error:
            self.errors.append(error)
            is_unsaved = isinstance(error, NotSaved) and error.reason != "unconfirmed"
            if is_unsaved or getattr(error, "executed", "maybe") == "no":
                self.refused.append(number)
        return number in self.answered

    def violations(self, journals: Mapping[str, list[int]]) -> Iterator[str]:
        """Yield a description of each lost, duplicated, reordered or unexpected entry.

        If two instances of an actor both acknowledge writes, two numbers get the same index, and one shows up as lost.
        """
        for number, place in self.answered.items():
            if journals[key := self.sent[number][0]][place : place + 1] != [number]:
                yield f"lost: {number} is not at place {place} of {key}"
        for number in self.refused:
            if number in journals[self.sent[number][0]]:
                yield f"refused, and done: {number}"
        for key, entries in journals.items():
            if len(set(entries)) < len(entries):
                yield f"twice: {key} has {entries}"
            by_sender = defaultdict(list)
            for number in entries:
                if self.sent[number][0] != key:
                    yield f"invented: {number} in {key}"
                if number in self.answered:
                    by_sender[self.sent[number][1]].append(number)
            yield from (f"out of order: {key} has {sent}" for sent in by_sender.values() if sent != sorted(sent))
