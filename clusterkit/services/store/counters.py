"""The rules of `Store.increment`. Pure.

An increment is an update (`clusterkit.services.store.updates`): a read, and a write that is conditional on the version.
So it needs no operation of its own in a leader or a database, and concurrent increments on one node share a write. A
back end that has a true attribute ``can_add`` gets increments as an `Addition` instead, which needs no read.
"""

from collections.abc import Sequence
from itertools import accumulate
from math import isfinite
from typing import Any, NamedTuple, Self

from clusterkit.errors import ConfigError, UsageError
from clusterkit.services.store.limits import pack, unpack
from clusterkit.services.store.protocol.operations import CONFLICT, KeyOperation, Outcome

_RECEIPT, _ADDITION_RECEIPT = b"increment:", b"addition:"
_MAX_STEP = 1 << 42  # a float holds the sum of a thousand such amounts exactly

NOT_ADDED = Outcome(CONFLICT)
"""The outcome of an `Addition` that has not happened, and never will. Its increments have to be made as updates."""
BUSY = Outcome(CONFLICT, version="busy")
"""The outcome of an `Addition` that has not happened, because another node has the key's turn."""


class Addition(KeyOperation):
    """A "put" operation that makes the back end add amounts to the number stored under a key.

    ``packed`` is the list of amounts, and the outcome has the key's former value. ``ttl`` applies only if the key is
    missing. ``version``, if set, names the key's *turn* (`clusterkit.services.store.updates`): while another node has
    that turn, the outcome is `BUSY`.

    An addition without amounts withdraws the earlier addition that has the same ``request``. If that addition has
    already been applied, its outcome is returned instead.
    """

    __slots__ = ()


def _is_number(value: Any) -> bool:
    return isinstance(value, (int, float)) and not isinstance(value, bool)


def check_amount(amount: float) -> float:
    """Return an amount that can be added to a counter, or raise `ConfigError`."""
    if not _is_number(amount) or (isinstance(amount, float) and not isfinite(amount)):
        raise ConfigError(f"amount is {amount!r:.80}: it must be an int or a finite float")
    return amount


def add(key: str, value: Any, amount: float) -> Any:
    """Return a stored number plus an amount. Raises `UsageError` for any other value.

    >>> add("visits", 2, -3)
    -1
    """
    if not _is_number(value):
        raise UsageError(f"cannot increment {key!r:.80}: its value is a {type(value).__name__}, not a number")
    return value + amount


def fits_addition(amount: float | None) -> bool:
    """Return whether an amount can be part of an `Addition`."""
    return amount is not None and type(amount) in (int, float) and abs(amount) < _MAX_STEP


def sums(former: bytes | None, amounts: Sequence[float]) -> list[float]:
    """Return the running totals of an `Addition`, starting from the packed value ``former``, or from 0 if it is None.

    >>> sums(pack(1), [2, 0.5]), sums(None, [-1])
    ([3, 3.5], [-1])
    """
    return list(accumulate(amounts, initial=0 if former is None else unpack(former)))[1:]


class Receipt(NamedTuple):
    """The data needed to retry an increment whose write has an unknown outcome. It travels in `NoQuorum.request`.

    The fields describe the write, and ``result`` is the number that the increment returns if the write succeeds.
    Sending that write again settles the outcome. The write is acknowledged if it was applied or still can be. After a
    conflict it is certain that the increment has not counted.

    The receipt of an `Addition` has no ``version``, and its ``result`` is the increment's place among the amounts.
    """

    key: str
    packed: bytes | None
    ttl: float | None
    version: str | None
    request: bytes
    result: Any

    def to_bytes(self) -> bytes:
        """Pack the receipt."""
        prefix = _ADDITION_RECEIPT if self.version is None else _RECEIPT
        return prefix + pack(list(self), 2 * len(self.packed or b"") + 8_192)

    @classmethod
    def from_bytes(cls, data: bytes, key: str) -> Self:
        """Unpack the receipt for a key. Raises `UsageError` if ``data`` comes from any other operation."""
        is_receipt = data.startswith((_RECEIPT, _ADDITION_RECEIPT))
        if is_receipt and (receipt := cls(*unpack(data.partition(b":")[2]))).key == key:
            return receipt
        raise UsageError("retry must be the error that an increment of the same key has raised")
