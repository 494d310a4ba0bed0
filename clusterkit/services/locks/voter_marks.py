"""Marks of the voters' files, by which a voter recognizes that its own file was restored or cloned.

Like a replica's file, a voter's file has a lineage (`clusterkit.services.store.protocol.lineage`). A *mark* is that
lineage at some commit. The voters send each other the marks of their files, keep them on disk, and pass them on. A file
that lacks the commit of one of its own marks has forgotten votes.

Only an operator admits such a file again, because two running clones would otherwise keep replacing each other.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import Any

from clusterkit.runtime import gather_all, now, until, wait_for_event
from clusterkit.services.locks.session import FAILURES
from clusterkit.services.store.protocol.lineage import Lineage, unpack_lineage, with_mark

Marks = Mapping[str, tuple[Lineage, ...]]
"""The latest known marks of files, by `mark_key`. A file has two marks if copies of it contradict each other."""

_INTERVAL = 0.5  # seconds between two marks of a file that keeps changing
_IDLE = 2.0  # seconds after which a voter asks again, because a clone that nobody talks to learns nothing otherwise
_CLOSE_TIMEOUT = 0.25  # seconds


def mark_key(voter: str, file_id: str) -> str:
    """Return the key of a file's marks. It has the voter's name, because a clone has the id of its original."""
    return f"{voter} {file_id}"


def unpack_marks(plain: Mapping[str, Sequence[Any]]) -> Marks:
    """Read marks from plain lists."""
    return {key: tuple(map(unpack_lineage, marks)) for key, marks in plain.items()}


def merged(known: Marks, learned: Marks) -> Marks:
    """Combine two sets of marks, keeping the latest marks of each file.

    >>> merged({"a 1": (Lineage((), 3),)}, {"a 1": (Lineage((), 5), Lineage((), 4))})
    {'a 1': (Lineage(runs=(), commits=5, holder=''),)}
    """
    result = dict(known)
    for key, marks in learned.items():
        for mark in marks:
            result[key] = with_mark(result.get(key, ()), mark)
    return result


class MarkExchange:
    """Decides when a voter compares marks with the other voters.

    ``compare(voter)`` exchanges marks with one voter, or raises one of `FAILURES`.
    """

    def __init__(self, others: Sequence[str], compare: Callable[[str], Awaitable[None]]) -> None:
        self._is_due = {voter: asyncio.Event() for voter in others}
        self._compare = compare

    def changed(self) -> None:
        """Note that this voter's file has a new commit."""
        for is_due in self._is_due.values():
            is_due.set()

    async def run(self) -> None:
        """Exchange marks with each other voter, after changes and periodically, until cancelled.

        The voters are served concurrently, so a slow voter does not delay the others.
        """
        await asyncio.gather(*map(self._keep_informed, self._is_due))

    async def _keep_informed(self, voter: str) -> None:
        while True:
            await wait_for_event(self._is_due[voter], _IDLE)
            self._is_due[voter].clear()
            await self._try(voter)
            await asyncio.sleep(_INTERVAL)

    async def tell_all(self) -> None:
        """Exchange marks with all other voters one last time before this voter stops, with a short timeout."""
        with suppress(TimeoutError):
            await until(now() + _CLOSE_TIMEOUT, gather_all(map(self._try, self._is_due)))

    async def _try(self, voter: str) -> None:
        with suppress(*FAILURES):
            await self._compare(voter)
