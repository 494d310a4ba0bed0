"""`Store`: values by key, shared by the members of a ring."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from copy import copy
from functools import partial
from inspect import iscoroutinefunction
from typing import Any, overload

from clusterkit.errors import Conflict, NoQuorum, StoreError, UsageError
from clusterkit.store.backend import Backend
from clusterkit.store.changes import KeyDeleted, KeyPut, StoreEvent
from clusterkit.store.client.pages import KeyUpdate, Scope
from clusterkit.store.client.places import key_places
from clusterkit.store.client.status import StoreStatus
from clusterkit.store.client.watch import RingWatch, Source
from clusterkit.store.copies_check import CopiesCheck
from clusterkit.store.counters import Receipt, add, check_amount
from clusterkit.store.limits import check_keys, check_prefix, check_ttl, check_version, pack, pack_many, unpack
from clusterkit.store.protocol.entries import from_fields
from clusterkit.store.protocol.fencing import MARK, Fencing, check_fence, stale_token
from clusterkit.store.protocol.merging import Merge, merged
from clusterkit.store.protocol.operations import CONFLICT, OK, STALE, KeyOperation, Outcome
from clusterkit.store.protocol.placement import ring_key_of
from clusterkit.store.protocol.records import unpack_entry
from clusterkit.store.table import Item
from clusterkit.store.updates import Access, Edit, Updates

_ANY_KEY = "-"  # listings and watches need all partitions
_MAX_AT_ONCE = 500  # operations of one `get_many` or `put_many`; each such group has the whole timeout


class Store:
    """Values by key, shared by the members of a ring: ``node.store("carts")``.

    Each key has replicas on three members, or as many as ``copies`` says. A write returns when a majority of them has it, and a
    read asks a majority: it sees every write that has returned. So all goes on while one of the three is away. Without a
    majority the methods raise `NoQuorum`, after `Config.call_timeout` seconds.

    In memory, a write is lost when the majority that has it ends at once. Members with a state directory have it on disk: it
    also survives that all of them stop, or lose their power, at the same time.

    When two sides of a ring that each had a majority meet again, the later value of a key is served, the others are
    `Item.siblings` until the next write, and `StoreConflict` is reported. With ``merge``, which is "set", "counter", "map" or a
    function of the earlier and the later value, readers get one value that is made of them.
    """

    def __init__(
        self,
        backend: Backend,
        name: str,
        copies: int,
        merge: Merge | None = None,
        *,
        updates: Updates,
        check: CopiesCheck,
        unpack: Callable[[bytes, str], Any] = unpack,
        timeout: float | None = None,
    ) -> None:
        self.name = name
        self._backend = backend
        self._updates = updates
        self._check = check
        self._copies = copies
        self._place = key_places(name, copies)
        self._merge = merge
        self._prefix = f"{name}\0"
        self._unpack = unpack
        self._timeout = timeout  # for a majority to answer; None for `Config.call_timeout`

    def __repr__(self) -> str:
        return f"<Store {self.name!r}>"

    def ring_key(self, key: str) -> str:
        """Return the place of a key on the hash ring: ``node.ring.range(place)`` are the members that should hold it."""
        return ring_key_of(self._place(key)[1])

    def _operation(self, kind: str, key: str, *rest: Any) -> KeyOperation:
        whole, part = self._place(key)
        return KeyOperation(kind, part, whole, *rest)

    async def get(self, key: str, default: Any = None, *, stale: bool = False) -> Any:
        """Return the value of a key, or ``default`` for a missing one. Raises `NoQuorum`.

        With ``stale`` any one replica is enough, if possible this node's own, which costs no message. It may miss the last writes, or
        have one that no majority has yet and that may still be lost.
        """
        whole, part = self._place(key)
        if stale:
            if not self._check.has_passed:
                await self._check.confirm(None, self._timeout)
            entries = self._backend.own_entries(part)
            if entries is not None and (entry := entries.get(whole)) is not None and not entry.siblings:
                return self._unpack(entry.packed, key)
            return self._value(key, await self._backend.stale(part, whole), default)
        operation = from_fields(KeyOperation, ("get", part, whole, None, None, None, b"", None))
        timeout = self._timeout if self._check.has_passed else await self._confirm(key)
        return self._value(key, await self._backend.do(operation, timeout), default)

    async def get_many(self, keys: Iterable[str]) -> dict[str, Any]:
        """Return the values of several keys, in the order of ``keys``. Missing keys are left out. Raises `NoQuorum`.

        Each key is read as by `get`, with one message for each member or one query. The result is not a snapshot.
        """
        reads = {key: self._operation("get", key) for key in check_keys(keys)}
        outcomes = await self._do_many(list(reads), list(reads.values()), None)
        found = zip(reads, outcomes, strict=True)
        return {key: self._value(key, outcome, None) for key, outcome in found if outcome[1] is not None}

    async def _do_many(
        self, keys: Sequence[str], operations: Sequence[KeyOperation], fence: Fencing | None
    ) -> list[Outcome]:
        """Do operations concurrently, so that the back end batches them. Raise the first error when none is running."""
        outcomes: list[Outcome] = []
        for start in range(0, len(operations), _MAX_AT_ONCE):
            timeout = await self._confirm(keys[start])
            group = operations[start : start + _MAX_AT_ONCE]
            results = await asyncio.gather(
                *(self._write(operation, fence, timeout=timeout) for operation in group), return_exceptions=True
            )
            outcomes += (result for result in results if not isinstance(result, BaseException))
            if errors := [result for result in results if isinstance(result, BaseException)]:
                raise _error_of_many(errors, has_written=bool(outcomes) and group[0].kind != "get")
        return outcomes

    def _value(self, key: str, outcome: Outcome, default: Any) -> Any:
        if outcome[1] is None:
            return default
        return self._item(key, outcome).value if outcome[4] else self._unpack(outcome[1], key)

    async def item(self, key: str) -> Item:
        """Return the value of a key with its version, ttl and siblings. For a missing key ``exists`` is False."""
        operation = self._operation("get", key)
        timeout = self._timeout if self._check.has_passed else await self._confirm(key)
        return self._item(key, await self._backend.do(operation, timeout))

    async def _confirm(self, key: str = _ANY_KEY) -> float | None:
        """Raise `ConfigError` if this store has its data under another ``copies``. Return what is left of the timeout."""
        if self._check.has_passed:
            return self._timeout
        return await self._check.confirm(self._operation("get", key), self._timeout)

    def _item(self, key: str, outcome: Outcome) -> Item:
        return item_of(outcome, lambda packed: self._unpack(packed, key), self._merge)

    def items(self, prefix: str = "", *, after: str = "") -> AsyncIterator[tuple[str, Any]]:
        """Iterate over the keys that begin with ``prefix`` and their values, in the order of the keys.

        With ``after``, the last key that you have, it goes on behind that one. They are read in pages, each from a majority:
        it has every write that returned before the page was asked for. Keys that are written or deleted in the meantime may be
        missing or not; all others come once. Raises `NoQuorum`, and `ValueUnreadable`, whose ``key`` can be given as ``after``.
        """
        return self._items(self._scope(prefix), check_prefix(after) and self._prefix + after)

    def _scope(self, prefix: str) -> Scope:
        return Scope(self._copies, self._prefix + check_prefix(prefix))

    async def _items(self, scope: Scope, after: str) -> AsyncIterator[tuple[str, Any]]:
        page = await self._backend.page(scope, after, await self._confirm())
        while True:
            for update in page.updates:
                yield update.key[len(self._prefix) :], self._item_of(update).value
            if not page.last:
                return
            page = await self._backend.page(scope, page.last, self._timeout)

    def _item_of(self, update: KeyUpdate) -> Item:
        return self._item(update.key[len(self._prefix) :], (OK, update.packed, update.version, None, update.siblings))

    def watch(self, prefix: str = "") -> RingWatch:
        """Watch the keys that begin with ``prefix``: what is there, `Synced`, then each change.

        Use it in ``async with``; see `RingWatch`. All watchers of a node share one stream of changes.
        """
        return RingWatch(partial(self._watch, self._scope(prefix)), self._event_of)

    async def _watch(self, scope: Scope) -> Source:
        await self._confirm()
        return await self._backend.watch(scope)

    def _event_of(self, update: KeyUpdate) -> StoreEvent:
        key = update.key[len(self._prefix) :]
        if update.packed is None:
            return KeyDeleted(key, update.expired)
        return KeyPut(key, self._item_of(update).value, update.version)

    async def status(self) -> StoreStatus:
        """Return whether all keys have their replicas, and whether a member may be stopped.

        In a rolling restart, wait for it before you stop the next member::

            while not (await node.store.status()).can_stop:
                await asyncio.sleep(1)

        ``node.store.status()`` is about all stores, and this method about those with as many ``copies`` as this one.
        ``can_stop`` is never True with fewer than three copies or members.
        """
        return await self._backend.status(self._scope(""))

    async def put(
        self,
        key: str,
        value: Any,
        *,
        version: str | None = None,
        ttl: float | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> str:
        """Write a value and return its version, when a majority of the key's replicas has it.

        With the ``version`` of an `Item`, it writes only if the key still has it, and else raises `Conflict`. The value
        expires after ``ttl`` seconds; without one it stays until it is deleted, whatever the former value had.

        With a `Lock` as ``fence``, or its name and token, it raises `StaleToken` if a later holder had written to this store
        before the call, or writes to this key first. That costs a second question to a majority. A lock that is known to be lost
        raises `LockLost`.

        Raises `NoQuorum`. With that error as ``retry`` the same write is done once, whether or not it had happened. Do it soon:
        the replicas remember the last 1,000 writes of each partition, or fewer large ones.
        """
        request = self._request(retry)
        packed = pack(value, self._backend.max_value)
        whole, part = self._place(key)
        operation = from_fields(
            KeyOperation, ("put", part, whole, packed, check_ttl(ttl), check_version(version), request, None)
        )
        timeout = self._timeout if self._check.has_passed or _is_repeated(retry) else await self._confirm(key)
        return self._written(key, await self._write(operation, fence, retry, timeout=timeout))

    async def put_many(
        self, values: Mapping[str, Any], *, ttl: float | None = None, fence: Fencing | None = None
    ) -> dict[str, str]:
        """Write several values as `put` does, with one message for each member or one commit. Return their versions.

        An invalid key or value raises before anything is written. It is not a transaction: readers may see some of the values
        before the others, and after `NoQuorum` or `StaleToken` some may have been written.
        """
        ttl, packed = check_ttl(ttl), pack_many(values, self._backend.max_value)
        if fence is not None:
            check_fence(fence)
        writes = [self._operation("put", key, value, ttl, None, self._request(None)) for key, value in packed.items()]
        outcomes = await self._do_many(list(packed), writes, fence)
        return {key: outcome[2] for key, outcome in zip(packed, outcomes, strict=True)}

    async def delete(
        self, key: str, *, version: str | None = None, retry: NoQuorum | None = None, fence: Fencing | None = None
    ) -> None:
        """Delete a key; a missing one is no error. ``version``, ``retry`` and ``fence`` are as in `put`."""
        operation = self._operation("delete", key, None, None, check_version(version), self._request(retry))
        timeout = self._timeout if self._check.has_passed or _is_repeated(retry) else await self._confirm(key)
        self._written(key, await self._write(operation, fence, retry, timeout=timeout))

    async def update(
        self, key: str, function: Callable[[Any], Any], *, ttl: float | None = None, fence: Fencing | None = None
    ) -> Any:
        """Replace a value by what ``function`` returns for it, and return the new value.

        The function gets None for a missing key. It is called again when another write came between, so it should have no
        other effects. What it raises, this raises, and nothing is written. The value keeps its time of expiry, unless you give a
        ``ttl``. After `NoQuorum` the write may have happened: read the value before you repeat it. ``fence`` is
        as in `put`.

        Concurrent updates of one key on one node share a write, so watchers may see only the last of their values.
        """
        if iscoroutinefunction(function):
            raise UsageError("update needs a plain function, not an async one: await what it needs before")
        return await self._update(key, Edit(lambda item: function(item.value), check_ttl(ttl), fence))

    @overload
    async def increment(
        self,
        key: str,
        amount: int = 1,
        *,
        ttl: float | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> int: ...

    @overload
    async def increment(
        self,
        key: str,
        amount: float,
        *,
        ttl: float | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> float: ...

    async def increment(
        self,
        key: str,
        amount: float = 1,
        *,
        ttl: float | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> float:
        """Add ``amount``, which may be negative, to a number atomically, and return the new number.

        A missing key counts as 0, and only then does ``ttl`` apply: later increments do not move the time of expiry. Raises
        `UsageError` if the value is not a number. With a `NoQuorum` of this method as ``retry``, the amount is added once,
        whether or not the first call had added it. ``fence`` is as in `put`.
        """
        amount, ttl = check_amount(amount), check_ttl(ttl)
        if retry is not None and retry.request and (receipt := await self._settle(key, retry, fence)) is not None:
            settled: float = receipt.result
            return settled
        edit = Edit(lambda item: add(key, item.value if item.exists else 0, amount), ttl, fence, is_increment=True)
        result: float = await self._update(key, edit)
        return result

    async def _settle(self, key: str, retry: NoQuorum, fence: Fencing | None) -> Receipt | None:
        """Repeat the write of a failed increment. Return its receipt if it counts, and None if it never will."""
        receipt = Receipt.from_bytes(retry.request, self._place(key)[0])
        write = self._operation("put", key, receipt.packed, receipt.ttl, receipt.version, receipt.request)
        try:
            outcome = await self._write(write, fence, retry, timeout=self._timeout)
        except NoQuorum as error:
            error.executed, error.request = "maybe", retry.request
            raise
        return None if outcome[0] == CONFLICT else receipt

    async def _update(self, key: str, edit: Edit) -> Any:
        read = self._operation("get", key)
        await self._confirm(key)
        access = Access(partial(self._item, key), partial(self._write, timeout=self._timeout), self._timeout)
        return await self._updates.update(read, access, edit)

    def _write(
        self, operation: KeyOperation, fence: Fencing | None, retry: NoQuorum | None = None, *, timeout: float | None
    ) -> Awaitable[Outcome]:
        if fence is None:
            return self._backend.do(operation, timeout)
        return self._write_fenced(operation, *check_fence(fence), timeout, is_repeated=_is_repeated(retry))

    async def _write_fenced(
        self, operation: KeyOperation, name: str, token: int, timeout: float | None, *, is_repeated: bool
    ) -> Outcome:
        """Present a token to the partition of its name, which sees those of all keys, and then with the write.

        A repeated write has passed the first step, and only its own partition knows whether it happened.
        """
        first = self._operation("fence", name)
        for step in (operation,) if is_repeated or first.part == operation.part else (first, operation):
            outcome = await self._backend.do(step._replace(fence=(MARK + first.key, token)), timeout)
            if outcome[0] == STALE:
                raise stale_token(name, token, int(outcome[2]))
        return outcome

    def _request(self, retry: NoQuorum | None) -> bytes:
        return retry.request if retry is not None and retry.request else self._backend.new_request()

    def _written(self, key: str, outcome: Outcome) -> str:
        if outcome[0] == CONFLICT:
            item = self._item(key, outcome)
            state = f"has version {item.version}" if item.exists else "does not exist"
            raise Conflict(f"{key!r:.80} {state}, and the write was for another one: read it again", item)
        return outcome[2]


def item_of(outcome: Outcome, unpack: Callable[[bytes], Any], merge: Merge | None) -> Item:
    """Return what a reader gets for the outcome of a read."""
    _, packed, version, left, siblings = outcome
    if packed is None:
        return Item(None, "", exists=False)
    if not siblings:
        return Item(unpack(packed), version, left)
    entries = [unpack_entry(sibling, 0.0) for sibling in siblings]
    values = [unpack(entry.packed) for entry in entries]
    if merge is None:
        return Item(values[0], version, left, siblings=tuple(values[1:]))
    bases = [entry.base for entry in entries if entry.base is not None]
    base = min(bases, key=lambda each: each.stamp, default=None)
    value = merged(merge, values[::-1], unpack(base.packed) if base else None)
    return Item(value, version, left)


def _error_of_many(errors: Sequence[BaseException], *, has_written: bool) -> BaseException:
    """Return the first error of several operations, with ``executed`` for all of them."""
    if not isinstance(errors[0], NoQuorum | StoreError):
        return errors[0]
    error = copy(errors[0])
    if has_written or any(getattr(other, "executed", "no") == "maybe" for other in errors):
        error.executed = "maybe"
        error.args = (f"{error}; other keys of this call may have been written",)
    if isinstance(error, NoQuorum):
        error.request = b""  # `put(retry=error)` must not mistake one of these writes for its own
    return error


def _is_repeated(retry: NoQuorum | None) -> bool:
    return retry is not None and bool(retry.request)
