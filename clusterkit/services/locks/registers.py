"""The interface of a lock backend: registers that support read and compare-and-set.

All locking rules are built on this interface, so they are the same for every backend.
"""

from typing import NamedTuple, Protocol

EPOCH = "epoch"
"""The key of a read-only register that reveals failovers. Only a backend with a true ``may_go_back`` is asked for it.

The register has a value if a failover can undo changes that have returned, and a new value after each failover.
"""
HOME = "home"
"""The key of a database's register with the ring whose locks all rings share; see `services.locks.sharing`."""
LOCKS = "lock/"
"""The beginning of the keys of all locks."""
ALL_KEYS = 2**31 - 1
"""A limit for `Registers.keys` that leaves nothing out."""


def prefix_of(ring: str) -> str:
    """Return the beginning of the keys of a ring's locks."""
    return f"{LOCKS}{ring}/"


def ring_in(key: str) -> str:
    """Return the ring in the key of a lock."""
    return key.split("/")[1]


class Versioned(NamedTuple):
    """The state of a register. ``value`` is None if it is free. Every change gives it a higher version."""

    version: int
    value: bytes | None


class Registers(Protocol):
    """Registers by key. Any method may raise a `ClusterError`, an `OSError` or a `TimeoutError`.

    A change whose call failed or was cancelled may have been applied, or may still be applied later.
    """

    async def read(self, key: str) -> Versioned:
        """Return the state of a register, including every change that has returned."""

    async def change(self, key: str, seen: Versioned, value: bytes | None, *, durable: bool) -> tuple[bool, Versioned]:
        """Replace the value if the version is still the one that was ``seen``.

        Return whether it was replaced, and the current state. After False it may still have been replaced, and perhaps
        changed again, so check the value. A change that is not ``durable`` may be undone by a power failure that stops
        all nodes. Even then, its version is never reused.
        """

    async def keys(self, prefix: str, limit: int) -> list[str]:
        """List the keys of the registers that have a value, in order, up to ``limit``."""

    def has_ended(self, session: str) -> bool:
        """Return True if the process of a session has certainly exited, and False if that is unknown."""

    async def begin(self, session: str) -> None:
        """Prepare for a session of this process, so that `has_ended` can be answered for it."""

    async def end(self, session: str) -> None:
        """Forget a session of this process that no longer holds or uses any locks."""

    async def aclose(self) -> None:
        """Release all resources."""
