"""Records the operations of clients and their outcomes, so that a checker can verify them.

A `History` derives each outcome from the product's guarantees: an error whose ``executed`` is "no" had no effect, and
any other error may have had one. A checker that finds a lost or duplicated effect has therefore found a broken
guarantee.
"""

import itertools
from collections.abc import Awaitable, Iterator
from dataclasses import dataclass
from typing import Any, Literal, TypeVar

from clusterkit import runtime
from clusterkit.errors import CallError, NoQuorum

T = TypeVar("T")
Outcome = Literal["ok", "failed", "unknown"]
NEVER = float("inf")


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation of one client; times in seconds.

    >>> Operation("ada", "add", 3, called=1.0, returned=1.5).ok
    True
    """

    client: str
    name: str
    argument: Any
    called: float
    returned: float = NEVER
    result: Any = None
    outcome: Outcome = "ok"
    error: str = ""

    @property
    def ok(self) -> bool:
        """Whether the operation was acknowledged."""
        return self.outcome == "ok"

    @property
    def failed(self) -> bool:
        """Whether the operation is certain to have had no effect."""
        return self.outcome == "failed"

    @property
    def unknown(self) -> bool:
        """Whether the outcome is unknown: the operation may have taken effect, may do so later, or may never."""
        return self.outcome == "unknown"


class History:
    """Operations in the order in which they finished."""

    def __init__(self) -> None:
        self._operations: list[Operation] = []
        self._pending: dict[int, Operation] = {}
        self._numbers = itertools.count()

    async def record(self, client: str, name: str, argument: Any, work: Awaitable[T]) -> T | None:
        """Await ``work``, record its outcome, and return its result, or None after an error.

        Errors are not raised. A cancelled operation is recorded as unknown.
        """
        number, called = next(self._numbers), runtime.now()
        self._pending[number] = Operation(client, name, argument, called, outcome="unknown", error="pending")
        outcome: Outcome = "unknown"
        error, result = "cancelled", None
        try:
            result = await work
            outcome, error = "ok", ""
        except Exception as caught:  # noqa: BLE001 - every error is evidence
            outcome = "failed" if isinstance(caught, (CallError, NoQuorum)) and caught.executed == "no" else "unknown"
            error = f"{type(caught).__name__}: {caught}"
        finally:
            del self._pending[number]
            self.add(Operation(client, name, argument, called, runtime.now(), result, outcome, error))
        return result

    def add(self, operation: Operation) -> None:
        """Append an operation that was not recorded here."""
        self._operations.append(operation)

    def named(self, *names: str) -> list[Operation]:
        """Return the operations with these names."""
        return [operation for operation in self if operation.name in names]

    def __iter__(self) -> Iterator[Operation]:
        """Yield all operations. Unfinished operations have an unknown outcome."""
        yield from self._operations
        yield from self._pending.values()

    def __len__(self) -> int:
        return len(self._operations) + len(self._pending)
