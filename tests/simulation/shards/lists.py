"""The table of the law of shards, and a model of what its callers have been told."""

import asyncio
from collections import Counter
from dataclasses import dataclass, field
from typing import ClassVar

from clusterkit import Shard, call

TABLE = "lists"


class PlannedError(Exception):
    """A shard fails because the test wants it to."""


@dataclass
class Starts:
    """How the next starts of the shard go on each member, and which shard has started last."""

    delays: dict[str, float] = field(default_factory=dict)
    failures: Counter[str] = field(default_factory=Counter)
    running: dict[str, "Lists"] = field(default_factory=dict)


class Lists(Shard[list[int]]):
    """Each row is a list of numbers, and each write appends a number that no other write has."""

    starts: ClassVar[Starts]
    lengths: dict[str, int] | None = None

    async def init(self) -> None:
        member = self.node.id.name
        await asyncio.sleep(self.starts.delays.pop(member, 0))
        if self.starts.failures[member]:
            self.starts.failures[member] -= 1
            raise PlannedError("in init")
        self.starts.running[member] = self

    @call
    async def append(self, key: str, number: int, pause: float = 0) -> list[int]:
        numbers = self.rows.setdefault(key, [])
        await asyncio.sleep(pause)
        numbers.append(number)
        return numbers

    @call
    async def replace_last(self, key: str, number: int) -> None:
        self.rows[key][-1] = number

    @call
    async def append_and_raise(self, key: str, number: int) -> None:
        """Raise an error that holds the list as it was before."""
        numbers = self.rows.setdefault(key, [])
        numbers.append(number)
        raise ValueError(" ".join(map(str, numbers[:-1])))

    @call
    async def read(self, key: str, pause: float = 0) -> list[int]:
        if pause:
            await asyncio.sleep(pause)
        return self.rows.get(key, [])

    @call
    async def member(self, key: str) -> str:
        return self.node.id.name

    @call
    async def delete(self, key: str) -> list[int] | None:
        return self.rows.pop(key, None)

    @call
    async def append_to_all(self, keys: list[str], number: int, pause: float = 0) -> None:
        await asyncio.sleep(pause)
        for key in keys:
            if key in self.rows:
                self.rows[key].append(number)

    @call
    async def append_and_count(self, number: int) -> int:
        for numbers in self.rows.values():
            numbers.append(number)
        return len(self.rows)

    @call
    async def count(self) -> int:
        return len(self.rows)

    @call
    async def scan(self) -> tuple[dict[str, list[int]], dict[str, int] | None]:
        return dict(self.rows), self.lengths


class IndexedLists(Lists):
    """Has an index, so a member scans all its rows in one run."""

    def __init__(self) -> None:
        self.lengths = {}

    def row_added(self, key: str, value: list[int]) -> None:
        self.lengths[key] = len(value)

    def row_removed(self, key: str, value: list[int]) -> None:
        del self.lengths[key]


def new_class(base: type[Lists] = Lists, copies: int = 3) -> type[Lists]:
    """Return a class whose `Starts` belong to one test."""
    return type(base.__name__, (base,), {"copies": copies, "starts": Starts()})


class Model:
    """What callers have been told. The lists only grow, so all answers for a key must be prefixes of one list."""

    def __init__(self) -> None:
        self.known: dict[str, list[int]] = {}  # the longest answer for each list
        self.standing: dict[str, int] = {}  # rows of a single number, which nobody has tried to delete
        self.deleted: set[str] = set()
        self.may_lose = False
        self.wrong: list[str] = []  # violations in a disaster, which only a reported loss excuses
        self._seen: set[int] = set()
        self._refused: set[int] = set()

    def expect(self, condition: object, violation: str) -> None:
        """Check a rule that a loss of data may break."""
        if not condition:
            assert self.may_lose, violation
            self.wrong.append(violation)

    def observe(self, key: str, numbers: list[int], before: list[int]) -> None:
        """Check an answer. ``before`` is what was known of the list when the call began."""
        assert len(set(numbers)) == len(numbers), f"rule once: {key} has a write twice"
        assert self._refused.isdisjoint(numbers), f"rule refused: {key} has one of {self._refused & set(numbers)}"
        self._seen.update(numbers)

        known = self.known.get(key, [])
        is_prefix = numbers[: len(known)] == known[: len(numbers)]
        self.expect(len(numbers) >= len(before), f"rule fresh: {key} ends in {numbers[-3:]}, after {before[-3:]}")
        self.expect(is_prefix, f"rule one history: {key} ends in {numbers[-3:]}, and in {known[-3:]}")
        self.known[key] = max(known, numbers, key=len)

    def refuse(self, number: int) -> None:
        """Note that the write of a number must never appear."""
        assert number not in self._seen, f"rule refused: {number} was seen before its call failed"
        self._refused.add(number)
