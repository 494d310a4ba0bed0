"""Decides under which identity a node presents its database to other members. Pure.

The tables have an identity that differs in a restored or renamed copy, so that members of a copy never join the original's
members. If the copy takes the original's place, running members continue with it, and take its identity too.

A member of an earlier release keeps the identity with which it started. While its record shows that it uses this
database, all members of its ring use its identity instead. A record may have been copied with the data, so only its
renewal shows that the member uses this database.
"""

from collections.abc import Callable, Mapping
from typing import NamedTuple


class Earlier(NamedTuple):
    """The live record of a member of an earlier release."""

    identity: str
    renewed: float


class Identity:
    """The identity of one node's database.

    >>> identity = Identity("restored")
    >>> for renewed in (1.0, 1.0, 6.0):
    ...     identity.update("restored", {b"owner": Earlier("original", renewed)})
    ...     print(identity.current, identity.is_in_doubt)
    restored True
    restored True
    original False
    """

    def __init__(self, found: str) -> None:
        self.current = found
        self.callbacks: list[Callable[[str], object]] = []
        """The functions that are called with each new identity."""
        self._earlier: Mapping[bytes, Earlier] | None = None  # by their owners; None before the first read
        self._running: set[bytes] = set()  # the owners that have written their records since the first read

    @property
    def is_in_doubt(self) -> bool:
        """Whether the renewal of a record would change the identity."""
        identities = {member.identity for member in (self._earlier or {}).values()}
        return bool(identities) and self.current not in identities

    def update(self, found: str, earlier: Mapping[bytes, Earlier] | None = None) -> None:
        """Choose the current identity, and call the callbacks if it has changed.

        ``found`` is the identity of the tables. ``earlier`` has the records of the members that run an earlier release,
        and is None if the records were not read since the last call.
        """
        if earlier is not None:
            before, self._earlier = earlier if self._earlier is None else self._earlier, earlier
            self._running = {
                owner for owner in earlier if owner in self._running or before.get(owner) != earlier[owner]
            }
        members = self._earlier or {}
        if any(member.identity == self.current for member in members.values()):
            return
        if (chosen := min((members[owner].identity for owner in self._running), default=found)) != self.current:
            self.current = chosen
            for callback in self.callbacks:
                callback(chosen)
