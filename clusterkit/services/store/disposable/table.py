"""`Table`: the entries of one disposable store, wherever they are kept.

Rules:

- Any entry may vanish at any time. Apart from that, each operation on a key is atomic.
- `Table.swap` and `Table.add` are never applied twice. If their outcome is unknown, they raise `NoQuorum`.
- A table keeps to its size by removing expired entries, and then those that were written longest ago.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import NamedTuple, TypeAlias

from clusterkit.runtime import rng

Value: TypeAlias = int | bytes
"""The value of an entry. An int is a counter, whose absolute value is below `MAX_NUMBER`."""

DEFAULT_SIZE = 100_000_000  # bytes
MAX_NUMBER = 1 << 62  # so that the sum of two fits into 64 bits
MAX_KEYS = 150  # of one operation
PAGE_KEYS = 64
KEEP = -1.0
"""As a ttl: the entry keeps its expiry time."""


class Row(NamedTuple):
    """An entry. ``version`` changes with each write, and ``ttl`` is the seconds that it has left."""

    value: Value
    version: str
    ttl: float | None


def new_version() -> int:
    """Return a version that a key has not had before."""
    return rng("disposable").getrandbits(62)


class Table(ABC):
    """The entries of one disposable store. The methods raise `NoQuorum` and `StoreError`."""

    @abstractmethod
    async def read(self, keys: Sequence[str]) -> dict[str, Value]:
        """Return the values of those keys that exist."""

    @abstractmethod
    async def row(self, key: str) -> Row | None:
        """Return the value, version and ttl of a key, or None if the key is missing."""

    @abstractmethod
    async def page(self, prefix: str, after: str) -> list[tuple[str, Value]]:
        """Return the next keys after ``after`` that begin with ``prefix``, in order and with their values.

        The page may have any length. It is empty only if there are no more such keys.
        """

    @abstractmethod
    async def put(self, values: Mapping[str, Value], ttl: float | None) -> None:
        """Write values."""

    @abstractmethod
    async def swap(self, key: str, version: str, value: Value | None, ttl: float | None) -> bool:
        """Write a value if the key has ``version``, and return whether it had. A ``value`` of None deletes the key.

        The version of a missing key is "".
        """

    @abstractmethod
    async def delete(self, keys: Sequence[str]) -> None:
        """Delete keys."""

    @abstractmethod
    async def clear(self) -> int:
        """Delete all keys, and return how many there were."""

    async def add(self, key: str, amount: int, ttl: float | None) -> int | None:
        """Add to a counter, and return the sum. A missing counter is created with ``ttl``, unless that is `KEEP`.

        Return None, and change nothing, if the key has no counter or the sum would be too large for one.
        """
        while True:
            if (row := await self.row(key)) is None:
                if ttl == KEEP:
                    return None
                if await self.swap(key, "", amount, ttl):
                    return amount
            elif not isinstance(row.value, int) or abs(row.value + amount) >= MAX_NUMBER:
                return None
            elif await self.swap(key, row.version, row.value + amount, KEEP):
                return row.value + amount

    @abstractmethod
    async def aclose(self) -> None:
        """End the background work, and keep no connection open from now on. Single operations continue."""
