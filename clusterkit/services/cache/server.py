"""Answers the other nodes of a cache group, as an actor named ``clusterkit.cache.<group>``.

A node answers every request itself, even if another node owns the key by now. So requests never travel further than
one hop, and nodes that disagree about an owner cannot wait for each other. A request carries the invalidations of the
key that its sender knows, and they are applied first.

::

    get    key, served, invalidations  ->  [code, kind, body, left, hot]      its value, loaded if necessary
    many   key, key, ...               ->  [kind, body, left, hot, ...]       held values; kind -1: ask for it alone
    peek   key, invalidations          ->  as for get, or ABSENT              the held value; nothing is loaded
    stale  key, served, invalidations  ->  as for peek                        also an expired value
    drop   invalidations               ->  true                               apply these
    relay  name, invalidations         ->  whether that node has them now     the sender cannot reach it
    missed after, age                  ->  [after, invalidation ...]          those made here, as many as fit
    lately after                       ->  [after, invalidation ...]          all nodes, in the last ten minutes
    offer  keys                        ->  how many were fetched              the sender leaves, and has their values
    give   keys, invalidations         ->  [key, kind, body, left, ...]       held values, as many as fit

``code``: 0 held, 1 loaded, 2 still loading: ask again, 3 failed (``body`` is the error), 4 absent: ask another node.
``left`` is the time to live in seconds, nil for no limit. ``kind``: 0 packed, 1 bytes, 2 the source has no such key.
With code 2, a ``kind`` other than 0 numbers the load, and is the fourth argument of the next ``get``.
``give`` and the ABSENT of ``peek`` carry an expired value with a ``left`` of zero or less.
"""

from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import islice
from typing import Any

from clusterkit.core.actors.gen_server import GenServer, NoReply, running
from clusterkit.core.actors.handlers import call
from clusterkit.core.kernel.mailbox import Mailbox
from clusterkit.core.kernel.request import From
from clusterkit.errors import ClusterError, UnsupportedPayload
from clusterkit.runtime import now
from clusterkit.services.cache.handover import Handover
from clusterkit.services.cache.invalidations import pack_invalidations, unpack_invalidations
from clusterkit.services.cache.loads import LoadFailure, Loads, Outcome
from clusterkit.services.cache.propagation import Propagation
from clusterkit.services.cache.replies import (
    ABSENT,
    FAILED,
    HIT,
    LOADED,
    LOADING,
    MAX_BATCH,
    MAX_OFFERED,
    UNFIT,
    Reply,
    ReplyFields,
)
from clusterkit.services.cache.store import CacheStore

_ABSENT = Reply(ABSENT).fields()
_NOT_HELD = (-1, b"", None, False)


class CacheServer(GenServer):
    """The actor that answers the other nodes of a cache group. ``served`` counts their requests."""

    mailbox = Mailbox(65_536)

    def __init__(
        self,
        group: object,
        store: CacheStore,
        loads: Loads,
        propagation: Propagation,
        handover: Handover,
        is_owner: Callable[[str], bool],
        close: Callable[[], Awaitable[None]],
    ) -> None:
        self.group = group  # the `CacheGroup`, for `clusterkit.node.admin`
        self.served = 0
        self._store = store
        self._loads = loads
        self._propagation = propagation
        self._handover = handover
        self._is_owner = is_owner
        self._close = close

    async def terminate(self, reason: object) -> None:  # noqa: ARG002
        """Close the group."""
        await self._close()

    @call
    async def get(self, key: str, served: int = 0, invalidations: Any = None, load: int = 0) -> ReplyFields:
        """Return the value of a key, loading it if necessary.

        If the load takes long, reply with LOADING, so that the caller knows that this node is alive.
        """
        at = now()
        self.served += 1
        if invalidations is not None:
            self._propagation.apply(unpack_invalidations(invalidations))
        entry = self._store.find(key, at)
        if entry is not None and (not entry.is_unchecked or self._handover.check(key, entry)):
            # This is the usual reply, so its fields are returned without building a `Reply`.
            return HIT, entry.kind, entry.body, entry.left(at), self._store.is_hot(entry, served + 1, at)
        if not self._loads.has_loader:
            return _ABSENT
        callback = self._replier(self.caller, served + 1)
        self._loads.call_back(key, callback, load, brief=not self._is_owner(key))
        raise NoReply

    def _replier(self, frm: From, times: int) -> Callable[[Outcome | int], object]:
        handlers = running(self).handlers

        def reply(outcome: Outcome | int) -> None:
            with suppress(ClusterError):  # the asker gets this error too
                handlers.reply(frm, self._reply(outcome, times))

        return reply

    def _reply(self, outcome: Outcome | int, times: int) -> ReplyFields:
        if isinstance(outcome, int):
            return Reply(LOADING, kind=outcome).fields()
        has_raised = isinstance(outcome, LoadFailure) or outcome.cause is not None
        if has_raised and self._loads.is_stopping() and self._handover.has_successor:
            return _ABSENT  # the program may have closed its pool, so another node tries
        if isinstance(outcome, LoadFailure):
            kind = UNFIT if isinstance(outcome.cause, UnsupportedPayload) else 0
            return Reply(FAILED, kind, body=outcome.text).fields()
        entry, at = outcome.entry, now()
        code = LOADED if outcome.source == "load" else HIT
        return Reply(code, entry.kind, entry.body, entry.left(at), self._store.is_hot(entry, times, at)).fields()

    @call
    async def many(self, *keys: str) -> list[Any]:
        """Return a flat list with four fields for each key, without loading any key.

        The fields are the entry's kind, its body, its remaining time to live, and whether it is hot. A kind of -1 tells
        the caller to request that key on its own with `get`.
        """
        at, size, limit = now(), 0, min(MAX_BATCH, self._handover.max_message)
        values: list[Any] = []
        self.served += len(keys)
        for key in keys:
            entry = self._store.find(key, at)
            if entry is None or entry.is_unchecked or size + len(entry.body) > limit:  # left to `get`
                values += _NOT_HELD
            else:
                size += len(entry.body)
                values += entry.kind, entry.body, entry.left(at), self._store.is_hot(entry, 1, at)
        return values

    @call
    async def peek(self, key: str, invalidations: Any = None) -> ReplyFields:
        """Return the held value of a key, without loading it."""
        at = now()
        if invalidations is not None:
            self._propagation.apply(unpack_invalidations(invalidations))
        if (entry := self._store.find_to_give(key, at)) is None:
            return _ABSENT
        if entry.until <= at:
            return Reply(ABSENT, entry.kind, entry.body, entry.until - at).fields()
        return Reply(HIT, entry.kind, entry.body, entry.left(at)).fields()

    @call
    async def stale(self, key: str, served: int = 0, invalidations: Any = None) -> ReplyFields:
        """Return the expired value of a key, for a caller that cannot wait for its load any longer."""
        if invalidations is not None:
            self._propagation.apply(unpack_invalidations(invalidations))
        stale = self._loads.serve_stale(key)
        return _ABSENT if stale is None else self._reply(stale, served)

    @call
    async def drop(self, invalidations: Any) -> bool:
        """Apply invalidations."""
        self._propagation.apply(unpack_invalidations(invalidations))
        return True

    @call
    async def relay(self, name: str, invalidations: Any) -> bool:
        """Apply invalidations, and forward them to a node that the sender cannot reach. Return whether they arrived."""
        return self.defer(self.caller, self._propagation.relay(name, unpack_invalidations(invalidations)))

    @call
    async def missed(self, after: int, age: float) -> list[Any]:
        """Return a list of the next cursor, followed by this node's invalidations after the cursor ``after``.

        If ``after`` is negative, start with the invalidations of the last ``age`` seconds.
        """
        log = self._store.log
        invalidations, after = log.after(after if after >= 0 else log.before(now() - age, own=True), own=True)
        if not invalidations:
            self._propagation.caught_up(self.caller.peer)
        return [after, *pack_invalidations(invalidations)]

    @call
    async def lately(self, after: int) -> list[Any]:
        """Return a list of the next cursor, followed by all nodes' recent invalidations after the cursor ``after``."""
        log = self._store.log
        invalidations, after = log.after(max(after, log.lately(now())))
        return [after, *pack_invalidations(invalidations)]

    @call(timeout=30.0)
    async def offer(self, keys: list[str]) -> int:
        """Fetch the values of some keys from a leaving node, and return how many were stored."""
        frm = self.caller
        return self.defer(frm, self._fetch(frm, keys))

    async def _fetch(self, frm: From, keys: list[str]) -> int:
        wanted = [key for key in islice(keys, MAX_OFFERED) if self._store.find(key, now()) is None]
        return await self._handover.fetch(frm.peer, wanted)

    @call
    async def give(self, keys: list[str], invalidations: Any) -> list[Any]:
        """Return the held values of some keys, in order, as many as fit into one message."""
        self._propagation.apply(unpack_invalidations(invalidations))
        at, size = now(), 0
        values: list[Any] = []
        for key in islice(keys, MAX_OFFERED):
            if (entry := self._store.find_to_give(key, at)) is None:
                continue
            size += len(entry.body) + len(key)
            if values and size > self._handover.max_message:
                break
            values += key, entry.kind, entry.body, entry.until - at if entry.until <= at else entry.left(at)
        return values
