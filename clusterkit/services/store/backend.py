r"""The interface between a `Store` and the place where its values are kept.

A back end sees whole keys, ``"<store>\0<key>"``, and packed values. Operations and outcomes are those of
`clusterkit.services.store.protocol.operations`.
"""

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from copy import copy
from typing import Protocol

from clusterkit.errors import NoQuorum, StoreError
from clusterkit.services.store.protocol.entries import StoreEntry
from clusterkit.services.store.protocol.fencing import NamedToken
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.routing.pages import Page, Scope
from clusterkit.services.store.routing.pending import OnOutcome
from clusterkit.services.store.routing.status import StoreStatus
from clusterkit.services.store.routing.watch import UpdateSource

type Results = list[Outcome | BaseException]
"""The outcome or the error of each of several operations."""
_OTHERS = "; other keys of this call may have been written"


class Backend(Protocol):
    """The storage of one node. A ``timeout`` of None means `Config.call_timeout`."""

    max_value: int
    """The size limit of a packed value, in bytes."""
    operations: Counter[tuple[str, int]]
    """How many operations have finished, by kind and outcome."""

    @property
    def is_used(self) -> bool:
        """Whether the stores may contain data. False while no member of the ring has used a store."""

    def new_request(self) -> bytes:
        """Return an id for a write, so that it is applied once however often it is sent."""

    async def do(self, operation: KeyOperation, timeout: float | None = None) -> Outcome:
        """Read or write one key. Raises `NoQuorum` and `StoreError`."""

    def submit(self, operation: KeyOperation, timeout: float, callback: OnOutcome) -> None:
        """Start `do` without a task. ``callback`` gets the outcome or the error later, and must not raise."""

    def own_entries(self, part: int) -> Mapping[str, StoreEntry] | None:
        """Return the entries of this node's own replica of ``part``, or None if it has no usable replica in memory.

        Stale reads try this method before `stale`.
        """

    async def stale(self, part: int, key: str) -> Outcome:
        """Read a key in the quickest way, which may miss the latest writes."""

    async def page(self, scope: Scope, after: str, timeout: float | None = None) -> Page:
        r"""Return the first keys after ``after``, in order.

        The prefix of the scope may be empty. Then ``after`` is at least ``"\1"``, and the page has the keys of all stores.
        """

    async def fences(self, copies: int, after: str, timeout: float | None = None) -> list[NamedToken]:
        r"""Return the first fences after ``after``, in order; an empty list at the end.

        Each fence is ``"<store>\0<lock>"`` with the highest token of that lock. A "fence" operation raises that token.
        """

    async def watch(self, scope: Scope) -> UpdateSource:
        """Begin to watch the keys of a scope."""

    async def wait_for_members(self) -> float | None:
        """Wait, for a limited time, while the members that keep the data are starting together with this node.

        Return the seconds to add to a default timeout, if the others may need longer than this node.
        """

    async def copies_in_use(self) -> list[int]:
        """Return the values of ``copies`` under which keys may be stored."""

    async def status(self, scope: Scope) -> StoreStatus:
        """Return how well the keys of a scope are replicated."""

    async def aclose(self) -> None:
        """Stop listings and watches. Single operations must continue until the node's actors have stopped."""


async def do_all(backend: Backend, operations: Sequence[KeyOperation], timeout: float | None) -> Results:
    """Run operations of one kind concurrently. A back end with a method ``do_many`` needs no task for each."""
    if (do_many := getattr(backend, "do_many", None)) is None:
        return await asyncio.gather(*(backend.do(one, timeout) for one in operations), return_exceptions=True)
    results: Results = await do_many(operations, timeout)
    return results


def outcomes_of(results: Results, *, are_writes: bool, has_earlier: bool = False) -> list[Outcome]:
    """Return the outcomes, or raise the first error, with ``executed`` for all operations.

    ``has_earlier`` says that other operations of the same call have succeeded before these.
    """
    outcomes = [result for result in results if not isinstance(result, BaseException)]
    if len(outcomes) == len(results):
        return outcomes
    errors = [result for result in results if isinstance(result, BaseException)]
    if not isinstance(errors[0], (NoQuorum, StoreError)):
        raise errors[0]
    error = copy(errors[0])
    has_written = are_writes and (has_earlier or outcomes)
    if has_written or any(getattr(other, "executed", "no") == "maybe" for other in errors):
        error.executed = "maybe"
        error.args = (str(error).removesuffix(_OTHERS) + _OTHERS,)  # a client's member may have said so already
    if isinstance(error, NoQuorum):
        error.request = b""  # `put(retry=error)` must not mistake one of these writes for its own
    raise error
