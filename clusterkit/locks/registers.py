"""The place where the truth about locks is kept: registers that can be read, and changed if nobody else has changed them.

All rules of locks are above this interface, so they are the same wherever the registers are.
"""

from typing import NamedTuple, Protocol


class Versioned(NamedTuple):
    """What a register has: a value, or None if it is free. Each change gives it a higher version, for ever."""

    version: int
    value: bytes | None


class Registers(Protocol):
    """Registers by key. Any method may raise a `ClusterError`, an `OSError` or a `TimeoutError`.

    A change whose call failed, or was cancelled, may have been made, or may still be made later.
    """

    async def read(self, key: str) -> Versioned:
        """Return what a register has, with every change that has returned."""

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        """Replace the value if the version is still the one that was ``seen``.

        Return whether it was replaced, and what the register has now. False can mean that it was replaced, and perhaps
        changed again: look at the value. A change that is not ``durable`` may be undone by a power failure, if that ends all
        nodes. Its version is not used again even then.
        """

    async def keys(self, prefix: str, most: int) -> list[str]:
        """List the registers that have a value, by key, up to ``most``."""

    def has_ended(self, session: str) -> bool:
        """Return True if it is certain that the process of a session has ended, False if that is unknown."""

    async def begin(self, session: str) -> None:
        """Prepare for a session of this process, so that `has_ended` can be answered for it."""

    async def end(self, session: str) -> None:
        """Forget a session of this process: it holds no locks any more, and nobody uses one."""

    async def aclose(self) -> None:
        """Release what is open."""
