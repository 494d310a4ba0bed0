"""Moves values to the new owners of their keys, so that the source is not asked for a value that a node still has.

- A new owner that lacks a key first asks the key's former owners.
- A leaving node stops owning keys, and offers its values to their new owners, the most recently used first. They
  fetch the values that they lack. Until then, the first rule finds the values.
- With ``stale_if_error``, both rules also move expired values, which keep their age.
- A value that does not fit this program's classes is dropped at its first use. A leaving node does not wait for that.

Values are never pushed, but always fetched by the node that will hold them. That node therefore knows which
invalidations arrived during the fetch (`clusterkit.services.cache.invalidations`).
"""

import asyncio
import logging
from collections.abc import Callable, Iterator

from clusterkit.base.identity import NodeId
from clusterkit.errors import CallError
from clusterkit.runtime import now
from clusterkit.services.cache.invalidations import Invalidation, pack_invalidations, packed_size
from clusterkit.services.cache.loads import Loaded
from clusterkit.services.cache.peers import CachePeers
from clusterkit.services.cache.propagation import Call, Propagation
from clusterkit.services.cache.replies import MAX_OFFERED, read_entry, read_reply
from clusterkit.services.cache.store import CacheEntry, CacheStore

logger = logging.getLogger("clusterkit.cache")

_COST = 5  # bytes that a key takes in a message, in addition to its text
_TIMEOUT = 2.0  # seconds for one message of values


class Handover:
    """Fetches the values of one group from former owners, and offers this node's values to new owners.

    ``ask`` calls the group's actor on another node. ``max_message`` limits the bytes of one message.
    """

    def __init__(
        self,
        store: CacheStore,
        peers: CachePeers,
        propagation: Propagation,
        ask: Call,
        *,
        timeout: float,
        max_message: int,
        may_fit: Callable[[CacheEntry], bool],
    ) -> None:
        self._may_fit = may_fit
        self._store = store
        self.max_message = max_message
        self._propagation = propagation
        self._peers = peers
        self._ask = ask
        self._timeout = timeout

    @property
    def has_successor(self) -> bool:
        """Whether another node owns keys."""
        return self._peers.next_owner("", lambda _: False) is not None

    async def ask_former(
        self, key: str, skip: Callable[[str], bool], pass_over: Callable[[NodeId, Exception], None]
    ) -> CacheEntry | None:
        """Return the entry of ``key`` that a former owner still holds, or None.

        A former owner is not asked if ``skip`` returns True for its name. If a request fails, ``pass_over`` is called
        with the node and the error, and the next former owner is asked.
        """
        began, lacks_key = self._store.log.seq, self._store.own.peek(key) is None
        for node in self._peers.former(key):
            if skip(node.name):
                continue
            invalidations = self._store.log.about(key, now(), self._propagation.behind(node.name))
            request = key, pack_invalidations(invalidations)
            try:
                reply = read_reply(await self._ask(node, "peek", request, self._timeout / 2))
                found, expired = reply.outcome(now), reply.expired(now)
            except Exception as error:  # noqa: BLE001 - ask the next one, and finally the source
                pass_over(node, error)
                continue
            if isinstance(found, Loaded) and self._may_fit(found.entry):
                return found.entry
            if expired is not None and lacks_key:
                self._store.keep_stale(key, expired, began, now())
        return None

    def check(self, key: str, entry: CacheEntry) -> bool:
        """Return whether this program may be able to decode the held ``entry``. If it cannot, drop the entry."""
        entry.is_unchecked = False
        if not (may_fit := self._may_fit(entry)):
            self._store.own.drop(key)
        return may_fit

    async def offer_all(self, deadline: float) -> None:
        """Let the new owners fetch the values held here, until the deadline."""
        for keys in self._chunks(list(self._store.own.newest())):
            offers: dict[NodeId, list[str]] = {}
            for key in keys:
                if (owner := self._peers.pick(key)) is not None:
                    offers.setdefault(owner, []).append(key)
            left = deadline - now()
            if left <= 0:
                return
            await asyncio.gather(*(self._offer(owner, some, left) for owner, some in offers.items()))

    def _chunks(self, keys: list[str]) -> Iterator[list[str]]:
        """Yield the keys in lists that fit into one message each."""
        chunk: list[str] = []
        size = 0
        for key in keys:
            size += len(key.encode()) + _COST
            if chunk and (size > self.max_message or len(chunk) == MAX_OFFERED):
                yield chunk
                chunk, size = [], len(key.encode()) + _COST
            chunk.append(key)
        if chunk:
            yield chunk

    async def _offer(self, owner: NodeId, keys: list[str], timeout: float) -> None:
        try:
            await self._ask(owner, "offer", (keys,), timeout)
        except CallError as error:
            logger.info("%s does not take over %d values: %s", owner, len(keys), error)

    async def fetch(self, giver: NodeId, keys: list[str]) -> int:
        """Fetch the values of some keys from another node; return how many were stored."""
        log, stored = self._store.log, 0
        while keys:
            some, invalidations = self._next_request(giver, keys)
            began = log.seq
            values = await self._ask(giver, "give", (some, pack_invalidations(invalidations)), _TIMEOUT)
            at = now()
            for key, kind, body, left in zip(*[iter(values)] * 4, strict=True):
                entry = read_entry(kind, body, left, now)
                entry.is_unchecked = True
                keep = self._store.keep if left is None or left > 0 else self._store.keep_stale
                stored += keep(key, entry, began, at)
            keys = keys[keys.index(values[-4]) + 1 if values else len(some) :]
        return stored

    def _next_request(self, giver: NodeId, keys: list[str]) -> tuple[list[str], list[Invalidation]]:
        """Return as many of the first ``keys`` as one request can ask for, and the invalidations to send with them.

        The number of keys is limited so that their invalidations fit into one message.
        """
        behind, invalidations, size = self._propagation.behind(giver.name), dict[Invalidation, None](), 0
        for taken, key in enumerate(keys):
            more = [one for one in self._store.log.about(key, now(), behind) if one not in invalidations]
            size += sum(map(packed_size, more))
            if taken and size > self.max_message:
                return keys[:taken], list(invalidations)
            invalidations |= dict.fromkeys(more)
        return keys, list(invalidations)
