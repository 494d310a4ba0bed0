"""Clients that only add numbers to sets, and a record of the results that they received.

A register forgets a lost write as soon as the next one replaces it. A set does not, so each loss stays visible. A client
reads a set, joins it with its siblings, and writes it back with one more number if the version is still the same.
"""

from itertools import count
from typing import NamedTuple

from clusterkit import ClusterError, Conflict, NoQuorum
from clusterkit.runtime import now
from clusterkit.services.store.store import Store

KEYS = ("ada", "bob")


class Gap(NamedTuple):
    """A successful read that lacked numbers which had been acknowledged or read before it began."""

    at: float
    reader: str
    key: str
    numbers: list[int]


class Ledger:
    """What the store has confirmed to its clients."""

    def __init__(self) -> None:
        self.confirmed: dict[str, set[int]] = {key: set() for key in KEYS}
        self.writers: dict[int, str] = {}
        """The machine that tried to add each number."""
        self.gaps: list[Gap] = []
        self.invented: set[int] = set()
        """Numbers that were read although their write was reported to have had no effect."""
        self.acknowledged = self.refused = 0
        self._rejected: set[int] = set()
        self._numbers = count()

    def forbid(self) -> int:
        """Return a new number that must never be read."""
        self._rejected.add(number := next(self._numbers))
        return number

    async def add(self, machine: str, store: Store, key: str) -> bool:
        """Add a new number to a set, and return whether that was acknowledged."""
        number = next(self._numbers)
        self.writers[number] = machine
        try:
            numbers, version = await self._read(machine, store, key)
            await store.put(key, sorted({*numbers, number}), version=version)
        except ClusterError as error:
            if isinstance(error, Conflict) or (isinstance(error, NoQuorum) and error.executed == "no"):
                self._rejected.add(number)
            self.refused += not isinstance(error, Conflict)
            return False
        self.confirmed[key].add(number)
        self.acknowledged += 1
        return True

    async def _read(self, machine: str, store: Store, key: str) -> tuple[set[int], str]:
        expected = set(self.confirmed[key])
        item = await store.item(key)
        numbers = set(item.value).union(*item.siblings) if item.exists else set()
        if missing := (expected & self.confirmed[key]) - numbers:
            self.gaps.append(Gap(round(now(), 3), machine, key, sorted(missing)))
        self.invented |= numbers & self._rejected
        self.confirmed[key] |= numbers
        return numbers, item.version

    async def write_off(self, machine: str, store: Store) -> set[int]:
        """Return the confirmed numbers that the store lacks, and stop expecting them. Raises `ClusterError`."""
        missing = {}
        for key in KEYS:
            expected = set(self.confirmed[key])
            missing[key] = expected - (await self._read(machine, store, key))[0]
        for key, numbers in missing.items():
            self.confirmed[key] -= numbers
        return set().union(*missing.values())

    def forgive(self) -> None:
        """Forget the incomplete reads and the rejected writes that have been judged."""
        self._rejected -= self.invented
        self.invented.clear()
        self.gaps.clear()
