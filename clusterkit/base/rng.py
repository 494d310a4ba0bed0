"""The type of a random number generator for the pure modules, which may not import `random`, even for a type."""

from collections.abc import MutableSequence, Sequence
from typing import Any, Protocol, TypeVar

T = TypeVar("T")


class Rng(Protocol):
    """The methods of `random.Random` that the pure parts call."""

    def randint(self, a: int, b: int, /) -> int:
        """Return an integer between ``a`` and ``b``, both included."""
        ...

    def sample(self, population: Sequence[T], k: int, /) -> list[T]:
        """Return ``k`` different elements in random order."""
        ...

    def shuffle(self, x: MutableSequence[Any], /) -> None:
        """Put the elements in random order, in place."""
        ...

    def uniform(self, a: float, b: float, /) -> float:
        """Return a number between ``a`` and ``b``."""
        ...
