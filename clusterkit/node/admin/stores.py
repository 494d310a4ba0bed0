"""Store commands: read and write a key, list keys, watch changes and check the replicas.

A value whose class this node does not know is returned as plain data, because people read these replies. A read never
makes a ring start using stores; only a write, a watch or a backup does. A reply fills at most half a message, unless
it holds a single large value.
"""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any, Final, cast

from clusterkit.core.values.payload import encode
from clusterkit.errors import ConfigError, TooManyWatches
from clusterkit.node.admin import backups
from clusterkit.node.admin.arguments import checked_text, checked_wait, show
from clusterkit.node.admin.polling import MAX_WAIT, Items, PolledStreams, StreamItem
from clusterkit.node.admin.replies.stores import ReplicaReport, StoreItem, StoreNames, StorePage, WatchEvent, WatchPage
from clusterkit.runtime import now
from clusterkit.services.keyed.state.storage import has_only_receipts
from clusterkit.services.store.changes import Resynced, StoreEvent, Synced
from clusterkit.services.store.limits import check_key
from clusterkit.services.store.replication.recovery import RecoveryPlan
from clusterkit.services.store.ring import RingBackend
from clusterkit.services.store.routing.pages import ALL
from clusterkit.services.store.routing.watch import RingWatch
from clusterkit.services.store.sql.backend import DatabaseBackend
from clusterkit.services.store.store import Store
from clusterkit.services.store.stores import Stores
from clusterkit.services.store.table import Item

OPTIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "get": ("key",),
    "put": ("key", "value", "ttl", "version"),
    "delete": ("key", "version"),
    "list": ("prefix", "after"),
    "watch": ("prefix", "watch", "wait"),
    "status": (),
    "health": (),
    "names": (),
    "create": (),
    "plan": (),
    "recover": ("partitions", "members", "replicas"),
    "acknowledge": (),
    **backups.OPTIONS,
}
"""The commands, each with its options. All of them also accept ``copies``."""

_MISSING = Item(None, "", exists=False)
_MAX_KEYS = 1_000  # in one reply
_COUNTING = 0.5  # the part of a request's time in which keys are counted


class StoreCommands:
    """Runs the store commands of a node's clients."""

    def __init__(self, stores: Stores, message_limit: int) -> None:
        self._stores = stores
        self._backups = backups.BackupCommands(stores)
        self._room = message_limit // 2
        self._watches = PolledStreams("watch", "watches", TooManyWatches, self._room)

    async def run(self, command: str, name: str, options: Mapping[str, Any], timeout: float) -> Mapping[str, Any]:
        """Run a command on a store. Raises `ConfigError` or the store's own error."""
        known = OPTIONS.get(checked_text(command, "command"))
        if known is None:
            raise ConfigError(f"unknown command {show(command)}: the store commands are {', '.join(OPTIONS)}")
        if not isinstance(options, dict):
            raise ConfigError(f"options is {show(options)}: it must be a map")
        if unknown := options.keys() - {*known, "copies"}:
            raise ConfigError(f"unknown option {show(min(unknown))} of {command}")

        given = {option: options.get(option) for option in known}
        if command in ("status", "health"):
            return await self._status(timeout * _COUNTING if command == "status" else 0.0)
        if command in ("create", "plan", "recover", "acknowledge"):
            return await self._operate(command, given, timeout)
        if command == "names":
            return await self._names(timeout)
        if command in backups.OPTIONS:
            work = getattr(self._backups, command)(**given)
        else:
            work = getattr(self, f"_{command}")(self._stores.find(name, options.get("copies"), timeout), **given)
        answer: Mapping[str, Any] = await work
        return answer

    async def _status(self, seconds: float) -> ReplicaReport:
        """Return the state of the replicas. The keys of a database are counted for at most ``seconds``."""
        backend = self._stores.backend if self._stores.is_used else None
        if isinstance(backend, DatabaseBackend):
            status, is_counted = await backend.status_until(ALL, now() + seconds)
        else:
            status, is_counted = await self._stores.status(), True
        losses = [loss._asdict() | {"cause": loss.cause} for loss in status.losses]
        answer = cast("ReplicaReport", {"used": self._stores.is_used} | asdict(status) | {"losses": losses})
        if isinstance(backend, RingBackend) and status.may_fail is not None:
            answer["should_survive"] = backend.failures_to_survive()
        if isinstance(backend, RingBackend) and backend.has_left(status.waiting_for):
            answer["has_left"] = True
        if isinstance(backend, RingBackend) and (failed := backend.failed_holders(status.waiting_for)):
            answer["failed"] = failed
        return answer if is_counted else answer | {"more_keys": True}

    async def _operate(self, command: str, options: Mapping[str, Any], timeout: float) -> Mapping[str, Any]:
        """Run a command that concerns the replicas of all stores."""
        if command == "create":
            backend = self._stores.backend
            return {"created": isinstance(backend, RingBackend) and await backend.create(timeout)}
        if command == "plan":
            return asdict(await self._stores.recovery_plan())
        if command == "acknowledge":
            await self._stores.acknowledge_losses()
            return {}
        for name, kind in (("partitions", int), ("members", str), ("replicas", str)):
            if not isinstance(options[name], (list, tuple)) or not all(type(item) is kind for item in options[name]):
                raise ConfigError(
                    f"{name} is {show(options[name])}: it must be a list, as returned by the plan command"
                )
        await self._stores.recover(
            RecoveryPlan(**{name: tuple(items) for name, items in options.items()}), timeout=timeout
        )
        return {}

    async def _names(self, timeout: float) -> StoreNames:
        found = await self._stores.names(timeout=timeout) if self._stores.may_have_data else []
        return {"stores": [{"name": name, "copies": copies} for name, copies in found]}

    async def _get(self, store: Store, key: Any) -> StoreItem:
        key = check_key(key)
        item = await store.item(key) if self._stores.may_have_data else _MISSING
        return {
            "exists": item.exists,
            "value": item.value,
            "version": item.version,
            "ttl": item.ttl,
            "siblings": list(item.siblings),
        }

    async def _put(self, store: Store, key: Any, value: Any, ttl: Any, version: Any) -> dict[str, str]:
        return {"version": await store.put(key, value, ttl=ttl, version=version)}

    async def _delete(self, store: Store, key: Any, version: Any) -> dict[str, None]:
        await store.delete(key, version=version)
        return {}

    async def _list(self, store: Store, prefix: Any, after: Any) -> StorePage:
        """Return the first keys that sort after ``after``, and whether there are more."""
        items: list[Sequence[Any]] = []
        room = self._room
        found = store.items(prefix or "", after=after or "")
        if self._stores.may_have_data:
            async for item in found:
                if has_only_receipts(store.name, item[1]):
                    continue
                room -= len(encode(item))
                if items and (room < 0 or len(items) == _MAX_KEYS):
                    return {"items": items, "more": True}
                items.append(item)
        return {"items": items, "more": False}

    async def _watch(self, store: Store, prefix: Any, watch: Any, wait: Any) -> WatchPage:
        """Return the next events of the watch with this number. Start a new watch if the number is unknown."""
        wait = checked_wait(MAX_WAIT if wait is None else wait, "wait", MAX_WAIT)
        events: list[WatchEvent] = []
        if watch not in self._watches:
            events = [describe_event(Resynced())] if watch is not None else []
            watch = await self._watches.open(_events_of(store.watch(prefix or "")))
        return {"watch": watch, "events": events + await self._watches.read(watch, wait)}

    async def aclose(self) -> None:
        """Close all watches and exports."""
        await self._backups.aclose()
        await self._watches.aclose()


async def _events_of(changes: RingWatch) -> Items:
    """Yield the events of a watch. Events before `Synced` are batched, and later events are sent immediately."""
    async with changes:
        yield None
        is_synced = False
        async for change in changes:
            is_synced = is_synced or isinstance(change, Synced)
            yield StreamItem(event := describe_event(change), len(encode(event)), can_wait=not is_synced)


def describe_event(event: StoreEvent) -> WatchEvent:
    """Describe an event of a watch.

    >>> from clusterkit import KeyDeleted
    >>> describe_event(KeyDeleted("ada"))
    {'type': 'KeyDeleted', 'key': 'ada', 'expired': False}
    """
    return cast("WatchEvent", {"type": type(event).__name__} | asdict(event))
