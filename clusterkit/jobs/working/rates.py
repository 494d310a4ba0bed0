"""A worker's side of rate limits. The rules of `clusterkit.jobs.working.lease` apply to them too.

Each start changes the record of its limit twice. If every worker wrote that record, their conditional writes would
defeat each other, and more workers would start fewer jobs. So they send blocks of changes to the dispatcher's member.

Rules:

- A token becomes a start when its function has been called, and counts for one more period from then.
- An attempt whose child process is slow to start removes its token, and asks once for another when the child is ready.
- A worker that cannot renew its lease gives up the rate-limited attempts that still wait for a child process.
- A block is the same conditional write wherever it is made. So a worker that gets no answer writes the block itself.
- The unanswered copy may still add its tokens, at any later time. The worker removes such tokens without counting a
  start.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from math import inf

from clusterkit.errors import ClusterError
from clusterkit.jobs.declaring.definition import JobOptions
from clusterkit.jobs.model.rates import Block
from clusterkit.jobs.model.records import RATE, load_holders
from clusterkit.jobs.storage.rates import write_block
from clusterkit.jobs.working.lease import ClusterLimit
from clusterkit.runtime import Tasks, wall_time
from clusterkit.services.store.store import Store

_MAX_UNANSWERED = 10_000  # tokens of one job name; the oldest are forgotten

Send = Callable[[Block], Awaitable[list[str] | None]]
"""The type of `clusterkit.jobs.dispatch.dispatcher.Dispatchers.send_block`."""


class Rates:
    """Collects the changes that a worker's attempts make in one turn of the event loop, in a block for each name."""

    def __init__(self, store: Store, send: Send, tasks: Tasks) -> None:
        self.store = store
        self.in_use: set[str] = set()
        """The tokens that attempts have asked for, until they have been given back."""
        self._send = send
        self._tasks = tasks
        self._open: dict[str, tuple[Block, asyncio.Task[list[str]]]] = {}  # by job name
        self._unanswered: dict[str, deque[str]] = {}  # by job name, the tokens that a late block may add

    def next_block(self, options: JobOptions) -> tuple[Block, Awaitable[list[str]]]:
        """Return the block of changes that will be written next, and an awaitable for the limit's tokens afterwards.

        The caller must add its changes to the block before it awaits anything.
        """
        name, (limit, period) = options.name, options.rate
        if name not in self._open:
            self._open[name] = Block(name, limit, period, [], {}, []), self._tasks.spawn(self._write(name), name)
        block, writing = self._open[name]
        return block, asyncio.shield(writing)

    async def _write(self, name: str) -> list[str]:
        block, _ = self._open.pop(name)
        try:
            if (tokens := await self._send(block)) is not None:
                return tokens
        except ClusterError:
            if block.wanted:
                self._unanswered.setdefault(name, deque(maxlen=_MAX_UNANSWERED)).extend(block.wanted)
        return await write_block(self.store, block, wall_time())

    async def remove_late_tokens(self) -> None:
        """Remove the tokens that unanswered blocks have added after all. Raises the errors of the store."""
        for name, unanswered in list(self._unanswered.items()):
            tokens = load_holders(RATE + name, await self.store.get(RATE + name)).tokens
            if late := [token for token in tokens if token not in self.in_use and token in unanswered]:
                await write_block(self.store, Block(name, 0, 0.0, [], {}, unused=late), wall_time())


class RateLimit(ClusterLimit):
    """The ``rate_limit`` of one attempt."""

    def __init__(self, rates: Rates, options: JobOptions) -> None:
        super().__init__(rates.store, RATE + options.name, *options.rate)
        self.started_by = inf
        """A wall time by which the function had been called, or had ended without that."""
        self._rates = rates
        self._options = options

    async def _add(self, token: str) -> list[str]:
        self._rates.in_use.add(token)
        block, written = self._rates.next_block(self._options)
        block.wanted.append(token)
        return await written

    async def give_back(self, *, has_started: bool) -> None:
        """Give back the token. With ``has_started``, the rate limit records a start of the job in the token's place."""
        block, written = self._rates.next_block(self._options)
        if has_started:
            block.started[self.token] = min(self.started_by, wall_time())
        else:
            block.unused.append(self.token)
        await written
        self._rates.in_use.discard(self.token)
