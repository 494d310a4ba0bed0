"""`CacheGroup`: a read-through cache, distributed over the members of a ring.

Each key has one owner: the first node in the key's preference order that serves the group. A node that lacks a key
asks the owner, which loads it only once, however many nodes ask.

- A request takes one hop: the node that receives it answers even if it considers another node the owner.
- An owner that does not answer for ``owner_timeout`` seconds is skipped. The key is then loaded locally, and kept for
  ``hot_ttl`` seconds.
- Nodes that often request a key keep a copy for ``hot_ttl`` seconds, if the owner tells them to.
- `CacheGroup.invalidate` notifies every node of the group, and returns which nodes it could not reach. Those also get
  the invalidation through the node's database, if it has one.
- A new owner asks the former owner before it asks the source.
- An entry that does not fit this program's classes is a miss, and the key is loaded locally.

A cache is not a store: docs/guides/cache.md lists what it promises, and what it does not.
"""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Any, cast

from clusterkit.base.checks import Duration, check_seconds, to_seconds
from clusterkit.base.identity import NodeId, check_name
from clusterkit.base.introspection.interpreter import is_exiting
from clusterkit.core.actors.running.host import BaseNode, Host
from clusterkit.core.kernel.address import Address
from clusterkit.core.kernel.exceptions import unpack_exception
from clusterkit.core.kernel.turns import AMBIENT, inherited
from clusterkit.core.values.message_types import UnknownMessage
from clusterkit.core.values.payload import PayloadError, decode, encode
from clusterkit.core.values.records import serving
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.core.values.typed import NO_TYPE, Generic, TypeOf, V, value_type_of
from clusterkit.errors import CallTimeout, ConfigError, LoadFailed, NoSuchServer, UnknownKey, UsageError
from clusterkit.runtime import now, until, wait_for_event
from clusterkit.services.cache.handover import Handover
from clusterkit.services.cache.invalidations import (
    ALL,
    KEY,
    PREFIX,
    Invalidation,
    InvalidationLog,
    pack_invalidations,
    unpack_invalidations,
)
from clusterkit.services.cache.loads import CURRENT_SLOT, Loaded, Loader, LoadFailure, Loads, Outcome
from clusterkit.services.cache.peers import META, CachePeers, PeerPicker
from clusterkit.services.cache.propagation import Propagation
from clusterkit.services.cache.requests import Requests
from clusterkit.services.cache.results import CacheStats, Fetched, Found, Invalidated, Source
from clusterkit.services.cache.server import CacheServer
from clusterkit.services.cache.store import CacheEntry, CacheStore, Limits, checked_key
from clusterkit.services.store.sql.database import database_of
from clusterkit.services.store.sql.relay import Relay

_MAX_PARALLEL = 256  # keys that `get_many` fetches at the same time
_MARGIN = 1_024  # bytes of a message in addition to the value
_MAX_VALUES, _MAX_INVALIDATIONS = 256 << 10, 64 << 10  # bytes in one message
_STALE_SHARE, _STALE_MARGIN = 0.2, 0.25  # the end of a wait in which a stale value will do: a share, at most seconds
_STALE_KEYS = 50  # a read gets that margin once for so many keys, because each takes a request

SERVED_GROUP: ContextVar[object] = ContextVar("clusterkit_served_group", default=None)
"""The group that `cache_app` is reading. Only its values lose their excluded fields, and not what its loader reads."""

_Read = tuple[V, Source]  # cheaper to create than a `Fetched`


class CacheGroup(Generic[V]):
    """This node's part of a distributed cache. It lives until `aclose`, or until the node closes.

    Give a group the same loader and durations on all nodes. ``loader`` takes a key. It is a coroutine function, or a
    plain function that is run in a thread. It returns bytes or any value that can be sent, up to
    `Config.message_limit`, and raises `KeyError` or `UnknownKey` for a missing key. With ``owns=False`` this node only
    asks other nodes, and needs no loader.

    A loader sees the context variables of no request, so put all that a value depends on into its key. If a Flask
    application is current when the group is created, each load runs in a new context of that application.

    - ``max_bytes``: the maximum size of the values on this node, with 350 bytes of overhead for each entry. Outside of
      it, a group remembers up to 50,000 invalidations of the last hour, which can take tens of megabytes on each node.
    - ``ttl``: how long a value is kept; with None, until it is invalidated or evicted
    - ``negative_ttl``: how long a missing key is remembered
    - ``stale_if_error``: how long after its ttl a value is still served if the source fails, or if the caller is about
      to time out. It is served immediately if the key's previous load has failed and the next one is under way. After a
      change of owner, an expired value may be older than an earlier answer.
    - ``hot_rate``: the requests per second from other nodes at which a key becomes *hot*. So that they do not overload
      its owner, those nodes then keep a copy.
    - ``hot_ttl``: how long a copy is kept
    - ``hot_fraction``: the largest part of ``max_bytes`` that copies may take
    - ``load_limit``, ``load_timeout``: the maximum number of concurrent loads, and the maximum duration of each.
      A loader may read this cache or another one, and gives up its place in ``load_limit`` while it waits. Such a read
      returns only when the loader has a place again, which may be after the read's ``timeout``.
    - ``owner_timeout``: how long to wait for a sign of life from an owner
    - ``picker``: chooses the owners of keys instead of the ring
    - ``type``: the type of the values, such as ``list[Rate]``; a loader that returns another type fails

    A node that joins asks each key's previous owner before it goes to the source. A node that leaves or closes hands
    its entries over, most recently used first, for up to a quarter of `Config.drain_timeout`. A stopping web worker may
    close its database pool while it still owns keys. So if a loader raises an error on a node that is stopping, the
    asking node skips that owner. Only the last owner passes the error on.

    Durations are in seconds. Raises `ConfigError` for invalid values, `UsageError` if the node is not running, and
    `NameInUse` if the node already has a group of this name.

    By default, ``owner_timeout`` is 0.5 and ``hot_ttl`` is 10. A load that hangs keeps its place in ``load_limit``
    until ``load_timeout``. One that is still queued is dropped when its last caller gives up.

    Close a loader's database pool in ``app_lifespan`` or an ``atexit`` function, and not in gunicorn's ``worker_exit``
    hook. In that hook the node does not know of the stop yet, so the other nodes would not skip it.

    Under Flask, the ``teardown_appcontext`` functions run in the loader's thread, after each load that has put
    something into ``g`` or has used another session of SQLAlchemy than ``db.session``. So any scoped session or
    connection that they close is the load's own. If one of them raises, a warning is logged, and the load keeps its
    value. Another warning reports a load whose changes are rolled back. It notices changed objects, and statements
    that begin with ``INSERT``, ``UPDATE`` or the like, but nothing inside a context of the loader's own. Async loads
    cannot wait for each other's connections, and therefore open connections beyond a busy pool, up to ``load_limit``.

    No teardown function runs if Flask-SQLAlchemy has a SQLite database in memory, or if a test fixture has replaced
    ``db.session`` by a session that is not scoped to the application context. The load then shares its connection with
    the view, whose changes a teardown would roll back. clusterkit cannot see a ``StaticPool`` of plain SQLAlchemy, so
    give such tests a database in a file.

    Under Django, the async loader of a group that an ASGI request has created gets a thread of its own for its queries.
    A dead connection is closed after the load in which it failed, and a connection of Django's pool goes back when the
    group's running loads have ended.
    """

    def __init__(  # noqa: PLR0913 - options, with defaults
        self,
        node: Host,
        name: str,
        loader: Loader | None,
        *,
        max_bytes: int = 64 << 20,
        ttl: Duration | None = None,
        negative_ttl: Duration = 0.0,
        stale_if_error: Duration = 0.0,
        hot_ttl: Duration = 10.0,
        hot_fraction: float = 1 / 8,
        hot_rate: float = 10.0,
        load_limit: int = 64,
        load_timeout: Duration = 30.0,
        owner_timeout: Duration = 0.5,
        picker: PeerPicker | None = None,
        owns: bool = True,
        type: TypeOf[V] = NO_TYPE,  # noqa: A002
    ) -> None:
        self._value_type = value_type_of(type)
        self._untyped_codec = UNTYPED.result if loader is None else None  # a front end shows typed values as plain ones
        self.name = check_name(name, "cache group")
        limits = Limits(max_bytes, ttl, negative_ttl, stale_if_error, hot_ttl, hot_fraction, hot_rate)
        if not callable(loader) and (owns or loader is not None):
            raise ConfigError(f"loader is {loader!r}: it must be a function of a key, or None with owns=False")
        if not isinstance(node, BaseNode):
            raise ConfigError(f"node is {node!r:.80}: it must be an open clusterkit.Node")
        self._node: Host = node
        self._ring = node.ring
        self._kernel = node.kernel
        self._kernel.check_loop()
        me = self._kernel.id
        self._run = self._ring.id, me.incarnation  # when this changes, all values are forgotten
        if self._kernel.closed or self._kernel.links.leaving:
            raise UsageError(f"node {me.name} is closing or closed, and cannot join a cache")

        self._time = self._kernel.loop.time
        self._server = f"clusterkit.cache.{name}"
        owner_timeout = check_seconds("owner_timeout", owner_timeout)
        self._owns = owns
        self._addresses: dict[str, Address] = {}
        self._hits = self._hot_hits = 0
        self._handing_over = self._closed = False
        self._closing = asyncio.Lock()

        # The values on this node, and their loading.
        limit = self._kernel.config.message_limit
        max_message = min(_MAX_VALUES, limit // 4)
        log = InvalidationLog(
            me.name, me.incarnation, self._kernel.new_number, max_message=min(_MAX_INVALIDATIONS, max_message)
        )
        self._store = CacheStore(limits, log, self._time())
        self._loads = Loads(
            name,
            self._store,
            loader,
            self._ask_former,
            limit=load_limit,
            timeout=load_timeout,
            max_value=limit - _MARGIN,
            slow_after=owner_timeout / 2,
            value_type=self._value_type,
            is_stopping=self._is_stopping,
            parent=node._tasks,
        )

        # The parts that talk to other nodes.
        self._peers = CachePeers(self._ring, me.name, name, self._kernel.new_number())
        self._database = database_of(node)
        self._relay: Relay | None = None
        self._picker = picker or self._peers
        self._propagation = Propagation(
            name, self._store, self._peers, self._call, self._forget, timeout=owner_timeout / 2
        )
        self._requests = Requests(
            name,
            self._store,
            self._propagation,
            self._call,
            timeout=owner_timeout,
            time=self._time,
            is_over=lambda: self._kernel.closed,
        )
        self._handover = Handover(
            self._store,
            self._peers,
            self._propagation,
            self._call,
            timeout=owner_timeout,
            max_message=max_message,
            may_fit=self._may_fit,
        )

        # Join the group. The actor must run before the announcement lets other nodes ask it.
        self._actor = CacheServer(
            self, self._store, self._loads, self._propagation, self._handover, self.is_owner, self._close
        )
        self._process = node.spawn(self._actor, self._server)
        self._peers.follow(self._changed)
        self._unsubscribe = self._ring.own_metadata.before_leave(self._hand_over, undo=self._own_again)
        try:
            self._peers.announce(owns)
        except UsageError:  # the ring entry is full
            self._process.kill()
            self._peers.close()
            self._unsubscribe()
            raise
        if self._database is not None:
            self._relay = Relay(
                cast("Any", node).store(META),
                f"{name}/",
                lambda value: self._propagation.apply(map(self._store.log.tell_apart, unpack_invalidations(value))),
                lambda: self._store.forget_all(now()),
                node._tasks,
            )

    def __repr__(self) -> str:
        return f"<CacheGroup {self.name!r} of {self._kernel.id.name}, {len(self._store.own)} entries>"

    # -- reading

    async def get(self, key: str, *, timeout: Duration = 5.0) -> V:
        """Return the value of a key, from this node, its owner, or the source. Each caller gets its own copy.

        A node that has the value returns it without any network traffic. Otherwise it asks the key's owner, and keeps
        waiting while the owner says that it is loading. An owner that does not respond within ``owner_timeout`` is
        skipped for a second. This node then loads the key itself, and keeps it for ``hot_ttl``. Without a loader, it
        raises `LoadFailed` while it skips all owners. If ``owner_timeout`` is less than ten round trips, a read that
        times out during a slow load can make this node skip a healthy owner.

        Raises `UnknownKey` for a missing key, `LoadFailed`, `CallTimeout` after ``timeout`` seconds (a load that
        has begun continues), and `ConfigError` unless the key is a str of 1 to 1,024 bytes.

        Raises `UsageError` if the group or its node is closed. A `KeyError` may also be a bug in the loader, so it is
        the ``__cause__`` of `UnknownKey`, with its traceback if this node has just run the loader.

        An enclosing `deadline` ends the wait as ``timeout`` does. If the load is still queued on another node, it is
        dropped up to ``owner_timeout`` later.
        """
        if (entry := self._find(key)) is not None:
            try:
                return entry.body if entry.is_bytes and self._value_type is None else self._value(key, entry)  # type: ignore[return-value]
            except LoadFailed:
                pass  # `_read_or_reload` replaces the entry
        return (await self._read_or_reload(checked_key(key), entry, self._deadline(timeout), None))[0]

    async def fetch(self, key: str, *, timeout: Duration = 5.0) -> Fetched[V]:
        """Return the value of a key like `get`, and where it came from."""
        if (entry := self._find(key)) is not None:
            try:
                return Fetched(self._value(key, entry), "hit")
            except LoadFailed:
                pass
        return Fetched(*await self._read_or_reload(checked_key(key), entry, self._deadline(timeout), None))

    def _find(self, key: str) -> CacheEntry | None:
        """Return the fresh entry of a key that this node holds, or None."""
        if type(key) is not str:
            key = checked_key(key)
        at = self._time()
        if (entry := self._store.find(key, at)) is not None:
            self._hits += 1
        elif self._store.copies.size and (entry := self._store.find_copy(key, at)) is not None:
            self._hot_hits += 1
        return entry

    async def _read_or_reload(
        self, key: str, held: CacheEntry | None, deadline: float, stale_at: float | None
    ) -> _Read[V]:
        """Return the decoded value of ``key``, and where the value came from.

        Decode the entry ``held``, or obtain an entry if ``held`` is None. If the entry cannot be decoded with this
        program's classes, load the key on this node.
        """
        loaded = Loaded(held, "hit") if held else await self._miss(key, deadline, stale_at)
        try:
            return self._value(key, loaded.entry, loaded.cause), loaded.source
        except LoadFailed:
            self._store.copies.drop(key)
            if self._store.own.peek(key) is loaded.entry:
                self._handover.check(key, loaded.entry)
            if not self._loads.has_loader or (loaded.source == "load" and self.is_owner(key)):
                raise

        self._check_open()
        loading = self._loads.wait(key, brief=not self.is_owner(key), skips_former=True)
        waiting, slot = self._requests.in_time(key, loading, deadline), CURRENT_SLOT.get()
        loaded = self._settle(await (waiting if slot is None else slot.lend_during(waiting)))
        return self._value(key, loaded.entry, loaded.cause), loaded.source

    def _stale_at(self, deadline: float, keys: int = 1) -> float:
        """Return the time from which a caller accepts an expired value.

        The time is far enough before ``deadline`` to fetch the expired values of ``keys`` keys from their owner.
        """
        return deadline - min(_STALE_MARGIN * max(1, keys / _STALE_KEYS), (deadline - self._time()) * _STALE_SHARE)

    def _deadline(self, timeout: Duration) -> float:
        deadline = self._time() + check_seconds("timeout", timeout)
        return deadline if AMBIENT.get() is None else inherited(deadline)[0]

    def _value(self, key: str, entry: CacheEntry, cause: Exception | None = None) -> Any:
        if entry.is_missing:
            if cause is None and entry.body:
                cause = unpack_exception(entry.body)
            raise UnknownKey(f"the source of cache {self.name!r} has no key {key!r}") from cause
        read = partial(serving, decode) if SERVED_GROUP.get() is self else decode
        try:
            if self._value_type is not None:
                packed = encode(entry.body) if entry.is_bytes else entry.body
                return read(packed, "value", self._value_type, self._kernel)
            return entry.body if entry.is_bytes else read(entry.body, "args", self._untyped_codec, self._kernel)
        except PayloadError as error:
            raise LoadFailed(f"this node cannot read the value of {key!r} of cache {self.name!r}: {error}") from error

    def _may_fit(self, entry: CacheEntry) -> bool:
        """Return whether this program can read an entry, or may do so once it has imported the entry's class."""
        try:
            self._value("", entry)
        except LoadFailed as error:
            cause = error.__cause__ and error.__cause__.__cause__
            return isinstance(cause, UnknownMessage) and cause.may_be_unimported()
        return True

    async def get_many(self, keys: Iterable[str], *, timeout: Duration = 5.0) -> Found[V]:
        """Return the values of many keys as a dict. Its ``failed`` attribute has the errors of the remaining keys.

        ``timeout`` is for all keys together. Raises `ConfigError` for an invalid key, and `UsageError` after `aclose`.
        """
        if isinstance(keys, (str, bytes)):
            raise ConfigError(f"keys must be a list, for example [{keys!r}]")
        wanted = list(dict.fromkeys(checked_key(key) for key in keys))
        deadline, found, came = self._deadline(timeout), Found(), dict[str, Any]()
        waiting, stale_at = iter(wanted), self._stale_at(deadline, len(wanted))

        async def fetch() -> None:
            for key in waiting:
                try:
                    came[key], _ = await self._read_or_reload(key, self._find(key), deadline, stale_at)
                except Exception as error:  # noqa: BLE001 - each failure is a result
                    found.failed[key] = error

        self._check_open()
        # A `TaskGroup` would cancel its tasks in the order of a set, which a simulation cannot replay.
        await asyncio.gather(*(fetch() for _ in wanted[:_MAX_PARALLEL]), return_exceptions=True)
        found.update({key: came[key] for key in wanted if key in came})
        return found

    def _miss(self, key: str, deadline: float, stale_at: float | None = None) -> Awaitable[Loaded]:
        """Count a miss, and obtain the entry of a key that this node does not hold.

        If the caller is a loader, it gives up its slot meanwhile, so that other loads may run.
        """
        self._loads.counts.misses += 1
        obtaining, slot = self._obtain_or_stale(key, stale_at, deadline), CURRENT_SLOT.get()
        return obtaining if slot is None else slot.lend_during(obtaining)

    async def _obtain_or_stale(self, key: str, stale_at: float | None, deadline: float) -> Loaded:
        """Obtain and return the entry of ``key``.

        If ``stale_if_error`` is set and no fresh value has arrived by the time ``stale_at``, an expired value may be
        returned instead.
        """
        obtaining = self._obtain(key, deadline)
        if self._store.limits.stale_if_error:
            stale_at = self._stale_at(deadline) if stale_at is None else stale_at
            obtaining = self._requests.with_fallback(obtaining, stale_at, lambda: self._obtain_stale(key, deadline))
        try:
            return await obtaining
        except CallTimeout:
            if self.is_owner(key) and (stale := await self._obtain_stale(key, deadline)) is not None:
                return stale  # the loop was too busy to get to it earlier
            self._note_late("the read timed out")
            raise

    async def _obtain_stale(self, key: str, deadline: float) -> Loaded | None:
        if self._closed or not self._propagation.informed.is_set():
            return None
        owner = self._owner(key)
        stale = self._loads.serve_stale(key) if owner is None else await self._requests.ask_stale(key, owner, deadline)
        if stale is not None:
            self._note_late("an expired value was served")
        return stale

    def _note_late(self, result: str) -> None:
        self._loads.counts.problems.add("did not get a value in time", self._time(), text=result)

    async def _obtain(self, key: str, deadline: float) -> Loaded:
        """Ask the owner of a key, or load the key here if there is no other node to ask."""
        if not self._propagation.informed.is_set():  # this node is new, and may lack invalidations
            await wait_for_event(self._propagation.informed, deadline - now())
        while (owner := self._owner(key)) is not None:
            outcome = await self._requests.ask(key, owner, deadline)
            if outcome is not None:
                return self._settle(outcome)
        if deadline <= self._time():  # as for the rest of a long `get_many`
            raise self._requests.too_late(key, None)
        loading = self._loads.wait(key, brief=not self.is_owner(key))
        return self._settle(await self._requests.in_time(key, loading, deadline))

    def _owner(self, key: str) -> NodeId | None:
        """Return the node to ask for a key, or None to load it here."""
        self._check_open()
        owner = self._pick(key)
        if owner is None or not self._requests.is_silent(owner.name):
            return owner
        return None if self._loads.has_loader else self._peers.next_owner(key, self._requests.is_silent)

    def is_owner(self, key: str) -> bool:
        """Return whether this node owns a key. Other nodes may see it differently while the ring changes."""
        return self._pick(key) is None

    def _pick(self, key: str) -> NodeId | None:
        owner = self._picker.pick(key)
        return None if owner is None or owner.name == self._kernel.id.name else owner

    def _is_stopping(self) -> bool:
        plan = self._node.close_plan
        return plan.begun.is_set() or is_exiting()

    def _check_open(self) -> None:
        if self._closed:
            raise UsageError(f"cache group {self.name!r} of {self._kernel.id.name} is closed")

    def _call(self, node: NodeId, event: str, args: tuple[Any, ...], timeout: float) -> Awaitable[Any]:
        address = self._addresses.get(node.name)
        if address is None or address.node is not node:
            address = self._addresses[node.name] = Address(node, self._server)
        return self._kernel.call(address, event, args, {}, timeout)

    def _settle(self, outcome: Outcome) -> Loaded:
        if isinstance(outcome, LoadFailure):
            self._check_open()
            raise outcome.error()
        return outcome

    # -- invalidation

    async def invalidate(
        self,
        key: str | None = None,
        *,
        prefix: str | None = None,
        all: bool = False,  # noqa: A002 - the natural name
        timeout: Duration = 5.0,
    ) -> Invalidated:
        """Remove a key, all keys with a prefix, or all keys, on every node of the group.

        Returns which nodes were reached within ``timeout`` seconds. A node that was reached serves no value loaded
        before the call. The other nodes are notified as soon as they can be reached. Until then they may serve their
        old values, and their copies for ``hot_ttl`` seconds.

        Members that share only the database count as missed. They read the invalidation from there within a second.

        Raises `UsageError` unless exactly one of ``key``, ``prefix`` and ``all`` is given. The last two scan every
        entry. On this node, an invalidation takes effect immediately.

        If a load is running when its key is invalidated, the waiting callers still get its value, but the value is not
        cached. A new load does not wait for one that is running or queued. A member that is down counts as missed until
        it is removed from the cluster.

        If some members share only the database, this method waits until the database has the invalidation, unless this
        node knows of an outage. While all members are reachable, a node collects its invalidations in the background,
        and writes them about four times a second. A write that fails is repeated while the group is open. A node that
        was cut off from the database for more than 30 s may have missed an invalidation, and then drops all its values.
        """
        kind, text = _scope(key, prefix, everything=all)
        self._check_open()
        deadline = self._deadline(timeout)
        after = self._store.log.seq
        self._forget(self._store.log.make(kind, text, self._time()))
        peers = sorted(self._peers.members.items())
        arrivals = {name: self._propagation.send(name, after) for name, _ in peers}
        if self._relay is not None:  # even if all members are reached: one that has just started may hold a value
            self._relay.write(partial(self._own_invalidations, after))
        if arrivals:
            await asyncio.wait(arrivals.values(), timeout=max(0.0, deadline - self._time()))
        reached = tuple(node for name, node in peers if arrivals[name].done() and arrivals[name].result())
        missed = {node.name: node for _, node in peers if node not in reached}

        attendance = None if self._database is None else self._database.attendance
        if self._relay is not None and attendance is not None and attendance.unreached:
            missed = {record.name: record.node for record in attendance.unreached} | missed
            if self._database is not None and not self._database.roster.failure:
                await self._relay.flush(deadline - self._time())
        return Invalidated(reached, tuple(missed.values()))

    async def _own_invalidations(self, after: int) -> AsyncIterator[object]:
        """Yield this node's invalidations after a `seq`, packed. A peer applies each only once."""
        end = self._store.log.seq
        while after < end:
            invalidations, after = self._store.log.after(after, own=True)
            yield pack_invalidations(invalidations)

    def _forget(self, invalidation: Invalidation) -> None:
        self._store.forget(invalidation, self._time())
        self._loads.forget(invalidation)
        self._requests.forget(invalidation)

    # -- ring changes

    async def _ask_former(self, key: str) -> CacheEntry | None:
        if self._picker is not self._peers:
            return None
        return await self._handover.ask_former(key, self._requests.is_silent, self._requests.pass_over)

    async def _hand_over(self, deadline: float) -> None:
        """Stop owning keys, and offer the values of this node to the new owners."""
        if self._owns and not self._handing_over:
            self._handing_over = True
            self._peers.announce(False)
            if self._picker is self._peers:
                await self._handover.offer_all(deadline)

    def _changed(self, name: str) -> None:
        """Handle a change of a member of the group, or of this node."""
        self._store.log.incarnation = self._kernel.id.incarnation  # joining may change it
        if (self._ring.id, self._kernel.id.incarnation) != self._run:
            self._ring_changed()
        self._propagation.member_changed(name)
        self._requests.changed(name)
        self._addresses.pop(name, None)

    def _ring_changed(self) -> None:
        """Forget all values after this node has changed or left its ring, since it may have missed invalidations."""
        self._run = self._ring.id, self._kernel.id.incarnation
        self._store.forget_all(self._time())
        self._propagation.ring_changed()
        self._own_again()

    def _own_again(self) -> None:
        if self._handing_over and not self._closed:
            self._handing_over = False
            self._peers.announce(self._owns)

    # -- status and closing

    @property
    def stats(self) -> CacheStats:
        """This node's counters, and the number and size of its entries."""
        counts, store = self._loads.counts, self._store
        return CacheStats(
            hits=self._hits,
            hot_hits=self._hot_hits,
            peer_hits=self._requests.hits,
            peer_loads=self._requests.loads,
            loads=counts.loads,
            load_errors=counts.errors,
            unknown=counts.unknown,
            handed_over=counts.handed_over,
            stale=counts.stale,
            passed_over=self._requests.passed_over,
            served=self._actor.served,
            evicted=store.own.evicted + store.copies.evicted,
            entries=len(store.own),
            copies=len(store.copies),
            bytes=store.own.size + store.copies.size,
        )

    async def aclose(self, *, timeout: Duration = 5.0) -> None:
        """Leave the group: hand the values over to the new owners, for at most ``timeout`` seconds, and forget them.

        Calling it again has no effect.
        """
        async with self._closing:
            if not self._closed:
                with suppress(TimeoutError):
                    deadline = self._time() + to_seconds("timeout", timeout)
                    await until(deadline, self._hand_over(deadline))
                with suppress(NoSuchServer):
                    await self._node.stop(self._process.ref)

    async def _close(self) -> None:
        """Close immediately. The actor calls this when it stops."""
        self._closed = True
        self._unsubscribe()
        self._peers.announce(None)
        self._peers.close()
        if self._relay is not None:
            await self._relay.aclose()
        await self._propagation.aclose()
        await self._requests.aclose()
        await self._loads.aclose()
        for room in (self._store.own, self._store.copies):
            room.clear()


def _scope(key: str | None, prefix: str | None, *, everything: bool) -> tuple[int, str]:
    if (key is not None) + (prefix is not None) + everything != 1:
        raise UsageError("invalidate takes exactly one of: a key, prefix=, all=True")
    if everything:
        return ALL, ""
    if prefix is not None:
        return PREFIX, checked_key(prefix) if prefix != "" else ""
    return KEY, checked_key(key)
