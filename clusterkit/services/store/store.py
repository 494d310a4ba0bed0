"""`Store`: values by key, shared by the members of a ring."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from inspect import iscoroutinefunction
from types import EllipsisType
from typing import TYPE_CHECKING, Any, NamedTuple, Self, cast, overload

from clusterkit.base.checks import Duration, check_retry, check_type
from clusterkit.core.actors.handlers import check_timeout
from clusterkit.core.values.stored import has_typed_parts
from clusterkit.core.values.tuple_order import moves, names_of
from clusterkit.core.values.typed import Default, Generic, V, ValueType
from clusterkit.errors import ConfigError, Conflict, NoQuorum, StoreError, UsageError, ValueUnreadable
from clusterkit.services.store.backend import Backend, do_all, outcomes_of
from clusterkit.services.store.changes import KeyDeleted, KeyPut, StoreEvent
from clusterkit.services.store.copies_check import CopiesCheck, has_data
from clusterkit.services.store.counters import Addition, Receipt, add, check_amount, sums
from clusterkit.services.store.limits import (
    PartlyRead,
    check_keys,
    check_prefix,
    check_ttl,
    check_version,
    check_watched,
    pack,
    pack_many,
    unpack,
    updated,
    with_kept,
)
from clusterkit.services.store.protocol.entries import from_fields
from clusterkit.services.store.protocol.fencing import MARK, Fencing, check_fence, stale_token
from clusterkit.services.store.protocol.merging import Merge, merged
from clusterkit.services.store.protocol.operations import CONFLICT, OK, STALE, KeyOperation, Outcome
from clusterkit.services.store.protocol.placement import ring_key_of
from clusterkit.services.store.protocol.records import unpack_entry
from clusterkit.services.store.protocol.tickets import SharedWrite, next_claim, query_about
from clusterkit.services.store.retries import RetryingBackend, retried
from clusterkit.services.store.routing.pages import KeyScope, KeyUpdate, Scope
from clusterkit.services.store.routing.places import key_places
from clusterkit.services.store.routing.repeats import ASSUMED_RECENT, in_doubt, repeat
from clusterkit.services.store.routing.status import StoreStatus
from clusterkit.services.store.routing.watch import RingWatch, SharedUpdate, UpdateSource
from clusterkit.services.store.table import Item
from clusterkit.services.store.updates import Access, Edit, Updates, not_executed

_ANY_KEY = "-"  # listings and watches need all partitions
_MAX_CONCURRENT = 500  # operations of one `get_many` or the like; each such group has the whole timeout
_MAX_WHOLE = 4_096  # versions
_UNSET = KeyOperation("", 0, "")[3:]  # the defaults of the fields after `key`


class WriteId(NamedTuple):
    """An id that the caller has chosen for a write. As ``retry``, it makes all repetitions count as one write."""

    request: bytes


class RelayedId(WriteId):
    """The id of a write whose caller is in another process, and may have stopped waiting.

    If only its ticket refuses a put that expects a missing key, only that caller may try again. The `Conflict` has the
    version with which to do so; see `clusterkit.services.store.protocol.tickets`.
    """

    __slots__ = ()


class Store(Generic[V]):
    """Values by key, shared by the members of a ring: ``node.store("carts")``.

    If the node has a ``database``, the values are kept there, and a write returns when it is committed. The rest of
    this description applies to nodes without one.

    Each key has replicas on three members, or on as many as ``copies`` says. A write returns when a majority of the
    replicas has it. A read also asks a majority, so it sees every write that has returned. The store therefore keeps
    working while one of three replicas is away. Without a majority, the methods raise `NoQuorum` after
    `Config.call_timeout` seconds, unless `with_` makes them retry.

    Without a state directory, a write is lost if the majority that has it stops at the same time. Members with a state
    directory keep it on disk, where it survives even if all of them stop or lose power together.

    If two sides of a ring that each had a majority meet again, the later value of a key is served, the other values
    remain as `Item.siblings` until the next write, and a `StoreConflict` is reported. With ``merge``, readers get a
    single merged value instead. ``merge`` is "set", "counter", "map", or a function of the earlier and the later value.
    """

    def __init__(  # noqa: PLR0913 - keyword options
        self,
        backend: Backend,
        name: str,
        copies: int,
        merge: Merge | None = None,
        kind: ValueType | None = None,
        *,
        updates: Updates,
        check: CopiesCheck,
        unpack: Callable[..., Any] = unpack,
        timeout: float | None = None,
        receiver: Any = None,
    ) -> None:
        self.name = name
        self._backend = self._plain_backend = backend
        self._retries = 0
        self._updates = updates
        self._check = check
        self._copies = copies
        self._place = key_places(name, copies)
        self._merge = merge
        self._prefix = f"{name}\0"
        self._value_type = kind
        # The named tuples for `_confirm_orders`, unless this node has recorded their order already.
        self._unrecorded: Any = kind and not check.orders.get(kind) and kind.tuples
        self._unpack = unpack if kind is None else partial(unpack, kind=kind)
        self._receiver = receiver  # the kernel through which stored references are used
        self._timeout = timeout  # for a majority to answer; None for `Config.call_timeout`

    def __repr__(self) -> str:
        return f"<Store {self.name!r}>"

    def with_(self, *, timeout: Duration | EllipsisType = ..., retry: int | EllipsisType = ...) -> Self:
        """Return the same store with another timeout or number of retries: ``node.store("carts").with_(retry=3)``.

        After `NoQuorum`, an operation is repeated up to ``retry`` times, with random delays of at most one second. Each
        attempt has the whole ``timeout``. A write is applied at most once, also by `update` and `increment`, and the
        ``executed`` of the last error covers all attempts. Options that you omit keep their values. Raises
        `ConfigError` for an invalid value.

        Once a repeated write has returned, no earlier copy of it changes anything, even if a frozen member or a slow
        network delivers one up to a day later. To refuse such a copy, the store keeps a record of each repeated write
        next to the data. A partition of the replicated store keeps about its last 5,000 records. If you restore the
        storage to an earlier state, the records made since then are lost together with the newer data, and late copies
        of those writes are not refused.
        """
        # ruff: disable[SLF001]
        other = copy(self)
        other._timeout = seconds = self._timeout if isinstance(timeout, EllipsisType) else check_timeout(timeout)
        other._retries = retries = self._retries if isinstance(retry, EllipsisType) else check_retry(retry)
        plain = self._plain_backend
        other._backend = cast("Backend", RetryingBackend(plain, retries, seconds)) if retries else plain
        # ruff: enable[SLF001]
        return other

    def ring_key(self, key: str) -> str:
        """Return a key's position on the hash ring. ``node.ring.range(position)`` lists its preferred holders."""
        return ring_key_of(self._place(key)[1])

    def _operation(self, kind: str, key: str, *rest: Any) -> KeyOperation:
        whole, part = self._place(key)
        return from_fields(KeyOperation, (kind, part, whole, *rest, *_UNSET[len(rest) :]))

    async def get(self, key: str, default: Any = None, *, stale: bool = False) -> Any:
        """Return the value of a key, or ``default`` if the key is missing. Raises `NoQuorum`.

        With ``stale``, a single replica of the replicated store answers, which is faster and works without a majority.
        This node's own replica is preferred, which needs no message. A stale read may miss the latest writes,
        especially while members join or leave a large ring. It may also return a write that no majority has yet and
        that may still be lost.
        """
        whole, part = self._place(key)
        if self._unrecorded:
            await self._confirm_orders(stale=stale)
        if stale:
            if not self._check.has_passed:
                await self._check.confirm(None, self._timeout)
            entries = self._backend.own_entries(part)
            if entries is not None and (entry := entries.get(whole)) is not None and not entry.siblings:
                return self._unpack(entry.packed, key, self._receiver)
            return self._value(key, await self._backend.stale(part, whole), default)
        operation = from_fields(KeyOperation, ("get", part, whole, None, None, None, b"", None))
        timeout = self._timeout if self._check.has_passed else await self._confirm(key)
        return self._value(key, await self._backend.do(operation, timeout), default)

    async def get_many(self, keys: Iterable[str]) -> dict[str, V]:
        """Return a dict of the values of ``keys``, in their order. Missing keys are left out. Raises `NoQuorum`.

        Each key is read as by `get`, with one message for each member or one query. The result is not a snapshot.
        """
        reads = {key: self._operation("get", key) for key in check_keys(keys)}
        outcomes = await self._do_many(list(reads), list(reads.values()), None)
        found = zip(reads, outcomes, strict=True)
        return {key: self._value(key, outcome, None) for key, outcome in found if outcome.packed is not None}

    async def _do_many(
        self, keys: Sequence[str], operations: Sequence[KeyOperation], fence: Fencing | None
    ) -> list[Outcome]:
        """Run operations concurrently, so that the backend batches them. Raise the first error after all finish."""
        outcomes: list[Outcome] = []
        for start in range(0, len(operations), _MAX_CONCURRENT):
            timeout = await self._confirm(keys[start], writes=operations[0].kind == "put")
            group = operations[start : start + _MAX_CONCURRENT]
            if fence is None and not self._retries:
                results = await do_all(self._backend, group, timeout)
            else:
                writes = (self._write(operation, fence, timeout=timeout) for operation in group)
                results = await asyncio.gather(*writes, return_exceptions=True)
            outcomes += outcomes_of(results, are_writes=group[0].kind != "get", has_earlier=bool(outcomes))
        return outcomes

    def _value(self, key: str, outcome: Outcome, default: Any) -> Any:
        if outcome.packed is None:
            return default
        return self._item(key, outcome).value if outcome.siblings else self._unpack(outcome.packed, key, self._receiver)

    async def item(self, key: str) -> Item:
        """Return the value of a key with its version, ttl and siblings. For a missing key ``exists`` is False."""
        operation = self._operation("get", key)
        timeout = self._timeout if self._check.has_passed and not self._unrecorded else await self._confirm(key)
        item = self._editable(key, await self._backend.do(operation, timeout))
        self._note_whole(key, item.version)
        return item

    async def _confirm(self, key: str = _ANY_KEY, *, writes: bool = False) -> float | None:
        """Raise `ConfigError` if the data has another ``copies`` or order of fields. Return the remaining timeout."""
        if self._unrecorded:
            await self._confirm_orders(writes=writes)
        if self._check.has_passed:
            return self._timeout
        probe = self._operation("get", key)
        return await retried(self._retries, lambda _: self._check.confirm(probe, self._timeout))

    async def _confirm_orders(self, *, writes: bool = False, stale: bool = False) -> None:
        """Raise `ConfigError` if the fields of a named tuple have moved. If the caller ``writes``, record their order.

        A named tuple outside any object is stored as a plain list, so one record has the field names for the whole
        store. Following that record instead would give untyped readers and writers an order that no class shows.
        """
        if self._check.orders.get(self._value_type) in (True, writes):
            return
        record: Store = Store(
            self._backend,
            f"clusterkit.tuples.{self._copies}",  # it has the store's own copies, so it is as available as the values
            self._copies,
            updates=self._updates,
            check=self._check,
            timeout=self._timeout,
        )
        saved = await record.get(self.name, {}, stale=stale)

        # A store without values may take a new order. Another writer may just have given it this one, and a value.
        if (
            moves(saved, self._unrecorded)
            and await has_data(self._backend, self.name, self._copies)
            and moves(await record.get(self.name, {}), self._unrecorded)
        ):
            raise ConfigError(
                f"{moves(saved, self._unrecorded)[0]}, which would swap the values in store {self.name!r}: restore"
                f" the order, or use another store. If you have converted the values, delete the key {self.name!r} from"
                f" the store {record.name!r}"
            )
        if writes and saved | names_of(self._unrecorded) != saved:
            try:
                await record.update(self.name, lambda others: (others or {}) | names_of(self._unrecorded))
            except (NoQuorum, StoreError) as error:  # the caller must not take this write for its own
                raise not_executed(error) from error
        self._check.orders[self._value_type] = writes

    def _item(self, key: str, outcome: Outcome) -> Item:
        return item_of(outcome, lambda packed: self._unpack(packed, key, self._receiver), self._merge)

    def _editable(self, key: str, outcome: Outcome) -> Item:
        """Like `_item`, but the item's version is a `PartlyRead` if the value lacks stored fields or types."""
        if self._value_type is None or not self._value_type.holds_objects:
            item = self._item(key, outcome)
            if self._unpack is unpack and outcome.packed and has_typed_parts(outcome.packed):  # read without a type
                return replace(item, version=with_kept(item.version, key, None))
            return item
        item, kept = self._value_type.read_for_writing(partial(self._item, key, outcome))
        version = with_kept(item.version, key, kept)
        return cast("Item", item if version is item.version else replace(item, version=version))

    def _note_whole(self, key: str, version: str) -> None:
        """Remember that a version has no unknown fields, which spares its `put` a read."""
        if self._value_type is not None and type(version) is str:
            if len(self._updates.whole) >= _MAX_WHOLE:
                self._updates.whole.clear()
            self._updates.whole.add((self._value_type, self.name, key, version))

    def items(self, prefix: str = "", *, after: str = "") -> AsyncIterator[tuple[str, V]]:
        """Iterate over the keys that begin with ``prefix`` and their values, sorted by key.

        Pass the last key that you have as ``after`` to resume after that key. Keys are read in pages, each from a
        majority, so a page includes every write that returned before it was requested. A key that is written or deleted
        during the iteration may or may not appear. Every other key appears exactly once. Raises `NoQuorum`, and
        `ValueUnreadable`, whose ``key`` can be passed as ``after``.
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
        return self._item(
            update.key[len(self._prefix) :],
            from_fields(Outcome, (OK, update.packed, update.version, None, update.siblings)),
        )

    def watch(self, prefix: str = "", *, key: str | None = None) -> RingWatch[V]:
        """Watch the keys that begin with ``prefix``: first their current values, then `Synced`, then each change.

        With ``key`` instead, watch only that key. In a ring such a watch opens sooner, because it reads one partition
        and not all. Use it in ``async with``; see `RingWatch`. The watchers on a node share their streams of changes.

        A watch works whenever reads do, and waits while the storage does not answer. If the store has gone back in
        time, as after a restore, it starts over with `Resynced`. If its node has left the cluster, was removed, or is
        refused because it has another store, it raises `NoQuorum`.
        """
        kind = Scope if key is None else KeyScope
        scope = kind(self._copies, self._prefix + check_watched(prefix, key))
        return RingWatch(partial(self._watch, scope), self._event_of, "" if key is None else scope.prefix)

    async def _watch(self, scope: Scope) -> UpdateSource:
        await self._confirm()
        return await retried(self._retries, lambda _: self._backend.watch(scope))

    def _event_of(self, update: KeyUpdate) -> StoreEvent:
        if type(update) is SharedUpdate and self._unpack is unpack:
            return update.event(self._receiver)
        key = update.key[len(self._prefix) :]
        if update.packed is None:
            return KeyDeleted(key, update.expired)
        value = self._item_of(update).value if update.siblings else self._unpack(update.packed, key, self._receiver)
        return KeyPut(key, value, update.version)

    async def status(self) -> StoreStatus:
        """Return whether all keys have their replicas, and whether a member may be stopped.

        In a rolling restart, wait for ``can_stop`` before you stop the next member::

            while not (await node.store.status()).can_stop:
                await asyncio.sleep(1)

        ``node.store.status()`` covers all stores, and this method covers the stores with the same ``copies`` as this
        store. ``can_stop`` is never True with fewer than three replicas or members.
        """
        return await self._backend.status(self._scope(""))

    async def put(
        self,
        key: str,
        value: V,
        *,
        version: str | None = None,
        ttl: Duration | None = None,
        retry: NoQuorum | WriteId | None = None,
        fence: Fencing | None = None,
    ) -> str:
        """Write a value, and return its version once a majority of the key's replicas has it.

        If you pass the ``version`` of an `Item`, the write happens only if the key still has that version, and raises
        `Conflict` otherwise. In a typed store, such a put keeps the stored fields that your classes lack. For that, it
        reads the key first, unless this node has just read or written that version. A concurrent write may overtake it.

        The value expires after ``ttl`` seconds. Without a ``ttl`` it stays until it is deleted, even if the previous
        value had one. The time also passes while no member is running, and while a machine sleeps.

        Raises `NoQuorum`. Pass that error as ``retry`` to repeat the write; it is applied exactly once, whether or not
        the first attempt succeeded. If a member with a database has raised the error, retry on that member, because
        another process cannot stop its first attempt. Retry soon: a database remembers its last 250,000 writes, and
        each partition of the replicated store its last 1,000. If the store cannot tell any more, the retry raises a
        `NoQuorum` that says so, and a further retry raises `StoreError`. Read the key instead.

        ``fence`` is a `Lock`, or a lock's name and token. The write then raises `StaleToken` if a later holder wrote to
        any key of this store before the call, or writes to this key first. So no key ever accepts an older token after
        a newer one. This costs a second round trip to a majority. If the lock is known to be lost, the write raises
        `LockLost`.

        Fencing tokens are as durable as values, outlive deletes and expiry, and are recorded even if the write raises
        `Conflict`. They are never removed, so in the replicated store each lock name takes the space of a small value
        in each partition that it has written to.
        """
        request = self._request(retry)
        kind, ttl = self._value_type, check_ttl(ttl)
        packed = pack(value, self._backend.max_value, kind, version)
        whole, part = self._place(key)
        if kind is not None and kind.holds_objects and type(version) is str and version:
            if fence is not None:
                check_fence(fence)  # a lock that is lost fails without waiting for the read
            if type(version := await self._read_version(key, version, retry)) is PartlyRead:
                value = self._unpack(packed, key, self._receiver)  # the caller may have changed it during the read
                packed = pack(value, self._backend.max_value, kind, version)
        operation = from_fields(KeyOperation, ("put", part, whole, packed, ttl, check_version(version), request, None))
        timeout = self._timeout
        if (self._unrecorded or not self._check.has_passed) and not _is_repeated(retry):
            timeout = await self._confirm(key, writes=True)
        outcome = await self._write(operation, fence, retry, timeout=timeout)
        while outcome.code == CONFLICT and (claim := next_claim(operation, outcome)) is not None:
            if isinstance(retry, RelayedId):
                raise Conflict(
                    f"{key!r:.80} existed at an earlier attempt", Item(None, claim.version or "", exists=False)
                )
            outcome = await self._write(claim, fence, retry, timeout=self._timeout)
        # An earlier attempt of a repeated write may have kept fields.
        if kind is not None and outcome.code == OK and type(version) is not PartlyRead and retry is None:
            self._note_whole(key, outcome.version)
        return self._written(key, outcome)

    async def _read_version(self, key: str, version: str, retry: NoQuorum | WriteId | None) -> str:
        """Return ``version`` as `item` would, with the stored fields that the type's classes lack."""
        if (self._value_type, self.name, key, version) in self._updates.whole:
            return version
        try:
            stored = await self._backend.do(self._operation("get", key), await self._confirm(key))
        except NoQuorum as error:
            raise retry if isinstance(retry, NoQuorum) and retry.request else error from None  # it is still in doubt
        with suppress(ValueUnreadable):  # such a value is replaced whole
            return self._editable(key, stored).version if stored.version == version else version
        return version

    async def put_many(
        self, values: Mapping[str, V], *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> dict[str, str]:
        """Write several values as `put` does, with one message per member or one commit. Return their versions by key.

        An invalid key or value raises an error before anything is written. This is not a transaction: readers may see
        some values before others, and after `NoQuorum` or `StaleToken` some may have been written.
        """
        ttl, packed = check_ttl(ttl), pack_many(values, self._backend.max_value, self._value_type)
        if fence is not None:
            check_fence(fence)
        writes = [self._operation("put", key, value, ttl, None, self._request(None)) for key, value in packed.items()]
        outcomes = await self._do_many(list(packed), writes, fence)
        return {key: outcome.version for key, outcome in zip(packed, outcomes, strict=True)}

    async def delete(
        self,
        key: str,
        *,
        version: str | None = None,
        retry: NoQuorum | WriteId | None = None,
        fence: Fencing | None = None,
    ) -> None:
        """Delete a key. A missing key is not an error. ``version``, ``retry`` and ``fence`` work as in `put`."""
        operation = self._operation("delete", key, None, None, check_version(version), self._request(retry))
        timeout = self._timeout if self._check.has_passed or _is_repeated(retry) else await self._confirm(key)
        self._written(key, await self._write(operation, fence, retry, timeout=timeout))

    async def delete_many(self, keys: Iterable[str], *, fence: Fencing | None = None) -> None:
        """Delete several keys as `delete` does, with one message per member or one commit.

        An invalid key raises an error before anything is deleted. This is not a transaction: after `NoQuorum` or
        `StaleToken` some keys may have been deleted.
        """
        listed = check_keys(keys)
        if fence is not None:
            check_fence(fence)
        deletes = [self._operation("delete", key, None, None, None, self._request(None)) for key in listed]
        await self._do_many(listed, deletes, fence)

    async def update(
        self, key: str, function: Callable[[Any], Any], *, ttl: Duration | None = None, fence: Fencing | None = None
    ) -> Any:
        """Replace a value with the result of calling ``function`` on it, and return the new value.

        The function receives None for a missing key. It is called again if another write intervenes, so it should have
        no side effects. If it raises an exception, nothing is written and the exception propagates. The value keeps its
        expiry time unless you pass a ``ttl``. ``fence`` works as in `put`. After `NoQuorum` the write may have been
        applied, so read the value before you repeat the update.

        Concurrent updates of one key on one node share a write, so watchers may see only the last of their values.
        A result that cannot be read back raises `UnsupportedPayload`. None as the result for a list, dict, set or
        object raises `UsageError`, because that is what ``lambda cart: cart.append(item)`` returns. So does the update
        of a value that needs a ``type=``, if this store has none and the result is not a scalar.
        """
        if not callable(function):
            raise ConfigError(f"update needs a function from the old value to the new one, not {function!r:.80}")
        if iscoroutinefunction(function):
            raise UsageError("update needs a plain function, not an async one: await what it needs before the update")
        return await self._update(key, Edit(lambda item: updated(function, item.value), check_ttl(ttl), fence))

    @overload
    async def increment(
        self,
        key: str,
        amount: int = 1,
        *,
        ttl: Duration | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> int: ...

    @overload
    async def increment(
        self,
        key: str,
        amount: float,
        *,
        ttl: Duration | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> float: ...

    async def increment(
        self,
        key: str,
        amount: float = 1,
        *,
        ttl: Duration | None = None,
        retry: NoQuorum | None = None,
        fence: Fencing | None = None,
    ) -> float:
        """Atomically add ``amount``, which may be negative, to a number, and return the new number.

        A missing key counts as 0. ``ttl`` applies only to a missing key, so later increments do not move the expiry
        time. Raises `UsageError` if the value is not a number. If you pass a `NoQuorum` from this method as ``retry``,
        the amount is added exactly once, whether or not the first call added it. ``fence`` works as in `put`.
        """
        amount, ttl = check_amount(amount), check_ttl(ttl)
        if retry is not None and _is_repeated(retry) and (receipt := await self._settle(key, retry, fence)) is not None:
            settled: float = receipt.result
            return settled
        edit = Edit(lambda item: add(key, item.value if item.exists else 0, amount), ttl, fence, amount)
        result: float = await self._update(key, edit)
        return result

    async def _settle(self, key: str, retry: NoQuorum, fence: Fencing | None) -> Receipt | None:
        """Repeat the write of a failed increment. Return its receipt if the increment counts, else None."""
        receipt = Receipt.from_bytes(retry.request, self._place(key)[0])
        write = self._operation("put", key, receipt.packed, receipt.ttl, receipt.version, receipt.request)
        if receipt.version is None:
            if not hasattr(self._backend, "can_add"):
                raise UsageError("retry is the error of a member with a database: pass it to such a member")
            write, fence = Addition("put", write.part, write.key, request=write.request), None
        try:
            outcome = await self._write(write, fence, retry, timeout=self._timeout)
        except NoQuorum as error:
            error.executed, error.request = "maybe", retry.request
            raise
        if outcome.code == CONFLICT:
            return None
        if receipt.version is None:
            return receipt._replace(result=sums(outcome.packed, unpack(receipt.packed or b""))[receipt.result])
        return receipt

    async def _update(self, key: str, edit: Edit) -> Any:
        read = self._operation("get", key)
        await self._confirm(key, writes=True)
        write = partial(self._write, timeout=self._timeout)
        access = Access(partial(self._editable, key), write, self._timeout, self._value_type)
        return await self._updates.update(self._backend, read, access, edit)

    def _write(
        self,
        operation: KeyOperation,
        fence: Fencing | None,
        retry: NoQuorum | WriteId | None = None,
        *,
        timeout: float | None,
    ) -> Awaitable[Outcome]:
        if fence is None:
            return self._backend.do(operation, timeout) if retry is None else self._repeat(operation, timeout, retry)
        return self._write_fenced(operation, *check_fence(fence), timeout, retry)

    async def _repeat(
        self, operation: KeyOperation, timeout: float | None, retry: NoQuorum | WriteId | None
    ) -> Outcome:
        if retry is None or not retry.request or isinstance(operation, Addition):
            return await self._backend.do(operation, timeout)
        operation = from_fields(SharedWrite, operation)
        if not isinstance(retry, NoQuorum) or retry.executed == "no":
            return await self._backend.do(operation, timeout)
        doubt = retry.doubt or ASSUMED_RECENT
        try:
            return await repeat(partial(self._backend.do, timeout=timeout), operation, doubt)
        except NoQuorum as error:
            in_doubt(error, doubt).request = operation.request
            raise

    async def _ask_about(self, kind: str, key: str, version: str | None, request: bytes) -> Outcome:
        """Ask the back end whether the write with the id ``request`` was applied, and return the outcome of that query.

        This is done for a caller in another process, before that caller repeats the write.
        """
        write = self._operation(kind, key, None, None, version, request)
        return await self._backend.do(query_about(write), self._timeout)

    async def _write_fenced(
        self, operation: KeyOperation, name: str, token: int, timeout: float | None, retry: NoQuorum | WriteId | None
    ) -> Outcome:
        """Write with a fencing token, in up to two steps.

        The token is first presented to the partition of the lock's name, which sees the tokens for all keys of the
        store. Then it goes with the write to the key's partition.

        A repeated write has already passed the first step, and only its own partition knows whether it was applied.
        """
        first = self._operation("fence", name)
        for step in (operation,) if _is_repeated(retry) or first.part == operation.part else (first, operation):
            outcome = await self._repeat(step._replace(fence=(MARK + first.key, token)), timeout, retry)
            if outcome.code == STALE:
                raise stale_token(name, token, int(outcome.version))
        return outcome

    def _request(self, retry: NoQuorum | WriteId | None) -> bytes:
        return retry.request if retry is not None and _is_repeated(retry) else self._backend.new_request()

    def _written(self, key: str, outcome: Outcome) -> str:
        if outcome.code == CONFLICT:
            item = self._editable(key, outcome)
            state = f"has version {item.version}" if item.exists else "does not exist"
            raise Conflict(f"{key!r:.80} {state}, but the write expected another version: read it again", item)
        return outcome.version


class TypedStore(Store[V]):
    """A `Store` whose values have one type: ``node.store("users", type=User)``.

    Writing another value raises `UnsupportedPayload`. Reading converts plain data that fits, and raises
    `ValueUnreadable` for any other value. `update`, and `put` with a ``version``, keep the stored fields that a class
    lacks. Like `update`, `put` checks that its value can be read back.
    """

    if TYPE_CHECKING:  # not in `Store`, whose `get` must remain `Any`, and not become `Any | None`

        async def get(self, key: str, default: Default = ..., *, stale: bool = False) -> V | Default: ...  # noqa: D102
        async def item(self, key: str) -> Item[V | None]: ...  # noqa: D102
        async def update(self, key: str, function: Callable[[V | None], V], **options: Any) -> V: ...  # noqa: D102


def item_of(outcome: Outcome, unpack: Callable[[bytes], Any], merge: Merge | None) -> Item:
    """Convert the outcome of a read to an `Item`, merging its siblings if there is a rule."""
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
    base = min(bases, key=lambda entry: entry.stamp, default=None)
    value = merged(merge, values[::-1], unpack(base.packed) if base else None)
    return Item(value, version, left)


def _is_repeated(retry: NoQuorum | WriteId | None) -> bool:
    if retry is None:
        return False
    check_type("retry", retry, NoQuorum | WriteId, "the NoQuorum of an earlier attempt; or use store.with_(retry=3)")
    return bool(retry.request)
