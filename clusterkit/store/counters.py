"""The rules of `Store.increment`. Pure.

An increment is an update (`clusterkit.store.updates`): a read, and a write that is conditional on the version. So it needs
nothing from a leader or a database that earlier releases lack, and concurrent increments on one node share a write.
"""

from math import isfinite
from typing import Any, NamedTuple, Self

from clusterkit.errors import ConfigError, UsageError
from clusterkit.store.limits import pack, unpack

_RECEIPT = b"increment:"


def _is_number(value: Any) -> bool:
    return isinstance(value, int | float) and not isinstance(value, bool)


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


class Receipt(NamedTuple):
    """A write with an unknown outcome, and the result of one increment in it. It travels in `NoQuorum.request`.

    Sending that write again settles the outcome. It is acknowledged if it was applied or still can be. After a conflict
    it is certain that the increment has not counted.
    """

    key: str
    packed: bytes | None
    ttl: float | None
    version: str | None
    request: bytes
    result: Any

    def to_bytes(self) -> bytes:
        """Pack the receipt."""
        return _RECEIPT + pack(list(self), 2 * len(self.packed or b"") + 8_192)

    @classmethod
    def from_bytes(cls, data: bytes, key: str) -> Self:
        """Unpack the receipt for a key. Raises `UsageError` if ``data`` comes from any other operation."""
        if data.startswith(_RECEIPT) and (receipt := cls(*unpack(data.removeprefix(_RECEIPT)))).key == key:
            return receipt
        raise UsageError("retry must be the error that an increment of the same key has raised")
