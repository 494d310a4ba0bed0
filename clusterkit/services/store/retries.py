"""`Store.with_(retry=)`: after `NoQuorum`, repeats the single operations on which every method of a store is built.

A write keeps its id in all attempts, and `clusterkit.services.store.routing.repeats` makes sure that it is applied at
most once.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from math import inf
from typing import Any

from clusterkit.base.backoff import Backoff
from clusterkit.errors import NoQuorum, StoreError
from clusterkit.runtime import rng
from clusterkit.services.store.backend import Backend
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.routing.pages import Page, Scope
from clusterkit.services.store.routing.repeats import in_doubt, repeat

_FIRST_DELAY, _LONGEST_DELAY = 0.1, 1.0  # seconds


async def retried[T](retries: int, attempt: Callable[[NoQuorum | None], Awaitable[T]]) -> T:
    """Call ``attempt`` until it succeeds or no ``retries`` are left, and return its result.

    ``attempt`` receives the error of the previous attempt, or None the first time. The ``executed`` and ``doubt`` of an
    error cover all attempts so far.
    """
    last, backoff = None, None
    while True:
        try:
            return await attempt(last)
        except (NoQuorum, StoreError) as error:
            if last is not None and last.executed == "maybe" and error.executed == "no":
                error.executed, error.args = "maybe", (f"{error}, but an earlier attempt may have been applied",)
            if not isinstance(error, NoQuorum):
                raise
            last = in_doubt(error, last.doubt if last else None)
            if not retries or (last.doubt is not None and last.doubt.since == -inf):  # its replicas have forgotten it
                raise
        retries, backoff = retries - 1, backoff or Backoff(_FIRST_DELAY, _LONGEST_DELAY, rng("retry"))
        await asyncio.sleep(backoff.next())


@dataclass(frozen=True)
class RetryingBackend:
    """A `Backend` that retries. Each retry has the whole ``timeout``, even if the first attempt had only a remainder."""

    backend: Backend
    retries: int
    timeout: float | None

    def __getattr__(self, name: str) -> Any:
        return getattr(self.backend, name)

    async def do(self, operation: KeyOperation, timeout: float | None = None) -> Outcome:
        """Read or write one key."""

        def attempt(last: NoQuorum | None) -> Awaitable[Outcome]:
            do = partial(self.backend.do, timeout=timeout if last is None else self.timeout)
            return do(operation) if last is None or last.doubt is None else repeat(do, operation, last.doubt)

        return await retried(self.retries, attempt)

    async def stale(self, part: int, key: str) -> Outcome:
        """Read a key in the quickest way."""
        return await retried(self.retries, lambda _: self.backend.stale(part, key))

    async def page(self, scope: Scope, after: str, timeout: float | None = None) -> Page:
        """Return the first keys after ``after``."""
        return await retried(
            self.retries, lambda last: self.backend.page(scope, after, self.timeout if last else timeout)
        )
