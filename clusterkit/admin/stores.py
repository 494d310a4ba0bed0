"""Commands about the stores of the ring: read and write a key, list keys, follow changes, check the copies.

Rules: values of classes that this node does not know come as plain data, since people read them. No question makes a ring use
stores, only a write, a watch and a backup do. An answer has half the size of a message, apart from one large value.

A watch stays open on the node between two questions of its client, for ten seconds.
"""

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from dataclasses import asdict
from typing import Any, Final, cast

from clusterkit.admin import backups
from clusterkit.admin.arguments import checked_text, checked_wait, show
from clusterkit.errors import ConfigError, MailboxFull, NodeDown, UsageError
from clusterkit.runtime import Tasks, entropy, now
from clusterkit.store.changes import Resynced, StoreEvent, Synced
from clusterkit.store.client.watch import RingWatch
from clusterkit.store.limits import check_key
from clusterkit.store.replication.recovery import RecoveryPlan
from clusterkit.store.store import Store
from clusterkit.store.stores import Stores
from clusterkit.store.table import Item
from clusterkit.wire.payload import encode

Answer = dict[str, Any]

OPTIONS: Final[Mapping[str, tuple[str, ...]]] = {
    "get": ("key",),
    "put": ("key", "value", "ttl", "version"),
    "delete": ("key", "version"),
    "list": ("prefix", "after"),
    "watch": ("prefix", "watch", "wait"),
    "status": (),
    "names": (),
    "plan": (),
    "recover": ("partitions", "members", "replicas"),
    "acknowledge": (),
    **backups.OPTIONS,
}
"""The commands, each with its options; all have ``copies`` too."""

_MISSING = Item(None, "", exists=False)
_MOST_KEYS = 1_000  # in one answer
_MOST_WATCHES = 100
_MOST_WAIT = 4.0  # seconds for a change
_IDLE = 10.0  # seconds between two questions


class StoreCommands:
    """The stores of a node, as clients ask for them."""

    def __init__(self, stores: Stores, message_limit: int) -> None:
        self._stores = stores
        self._backups = backups.BackupCommands(stores)
        self._room = message_limit // 2
        self._watches: dict[int, _Watch] = {}
        self._tasks = Tasks("watches of clients")

    async def run(self, command: str, name: str, options: Mapping[str, Any], timeout: float) -> Answer:
        """Run one of the commands on a store. Raises `ConfigError`, and what the store raises."""
        known = OPTIONS.get(checked_text(command, "command"))
        if known is None:
            raise ConfigError(f"unknown command {show(command)}: a store has {', '.join(OPTIONS)}")
        if not isinstance(options, dict):
            raise ConfigError(f"options is {show(options)}: it must be a map")
        if unknown := options.keys() - {*known, "copies"}:
            raise ConfigError(f"unknown option {show(min(unknown))} of {command}")
        given = {option: options.get(option) for option in known}
        if command in ("status", "plan", "recover", "acknowledge"):
            return await self._operate(command, given, timeout)
        if command in backups.OPTIONS:
            return cast("Answer", await getattr(self._backups, command)(**given))
        if command == "names":
            return await self._names(timeout)
        store = self._stores.find(name, options.get("copies"), timeout)
        answer: Answer = await getattr(self, f"_{command}")(store, **given)
        return answer

    async def _operate(self, command: str, options: Mapping[str, Any], timeout: float) -> Answer:
        """Run a command that concerns the replicas of all stores."""
        if command == "status":
            status = await self._stores.status()
            losses = [loss._asdict() for loss in status.losses]
            return {"used": self._stores.is_used} | asdict(status) | {"losses": losses}
        if command == "plan":
            return asdict(await self._stores.recovery_plan())
        if command == "acknowledge":
            await self._stores.acknowledge_losses()
            return {}
        for name, kind in (("partitions", int), ("members", str), ("replicas", str)):
            if not isinstance(options[name], list | tuple) or not all(type(item) is kind for item in options[name]):
                raise ConfigError(f"{name} is {show(options[name])}: it must be a list, as the command plan returns it")
        await self._stores.recover(
            RecoveryPlan(**{name: tuple(items) for name, items in options.items()}), timeout=timeout
        )
        return {}

    async def _names(self, timeout: float) -> Answer:
        found = await self._stores.names(timeout=timeout) if self._stores.may_have_data else []
        return {"stores": [{"name": name, "copies": copies} for name, copies in found]}

    async def _get(self, store: Store, key: Any) -> Answer:
        key = check_key(key)
        item = await store.item(key) if self._stores.may_have_data else _MISSING
        return {
            "exists": item.exists,
            "value": item.value,
            "version": item.version,
            "ttl": item.ttl,
            "siblings": list(item.siblings),
        }

    async def _put(self, store: Store, key: Any, value: Any, ttl: Any, version: Any) -> Answer:
        return {"version": await store.put(key, value, ttl=ttl, version=version)}

    async def _delete(self, store: Store, key: Any, version: Any) -> Answer:
        await store.delete(key, version=version)
        return {}

    async def _list(self, store: Store, prefix: Any, after: Any) -> Answer:
        """Return the first keys behind ``after``, and whether there are more."""
        items: list[tuple[str, Any]] = []
        room = self._room
        found = store.items(prefix or "", after=after or "")
        if self._stores.may_have_data:
            async for item in found:
                room -= len(encode(item))
                if items and (room < 0 or len(items) == _MOST_KEYS):
                    return {"items": items, "more": True}
                items.append(item)
        return {"items": items, "more": False}

    async def _watch(self, store: Store, prefix: Any, watch: Any, wait: Any) -> Answer:
        """Return the next events of a watch, which has a number. Begin one if there is no such number, or none is given."""
        wait = checked_wait(_MOST_WAIT if wait is None else wait, "wait", _MOST_WAIT)
        events: list[Answer] = []
        if not isinstance(watch, int) or watch not in self._watches:
            events = [describe_event(Resynced())] if watch is not None else []
            watch = await self._begin(store.watch(prefix or ""))
        return {"watch": watch, "events": events + await self._watches[watch].read(wait, self._room)}

    async def _begin(self, changes: RingWatch) -> int:
        if len(self._watches) >= _MOST_WATCHES:
            raise MailboxFull(f"this node has {_MOST_WATCHES} watches of clients: no more at once")
        watch = _Watch(changes)
        await watch.stack.enter_async_context(changes)
        number = int.from_bytes(entropy(6))  # another one than in an earlier run
        self._watches[number] = watch
        self._tasks.spawn(self._end_idle(number, watch), str(number))
        return number

    async def _end_idle(self, number: int, watch: "_Watch") -> None:
        """End a watch when its client has stopped asking."""
        async with watch.stack:
            while (left := watch.asked_at + _IDLE - now()) > 0:  # noqa: ASYNC110 - each question moves the end
                await asyncio.sleep(left)
            del self._watches[number]

    async def aclose(self) -> None:
        """End all watches and exports."""
        await self._backups.aclose()
        await self._tasks.aclose()


class _Watch:
    """A watch of one client."""

    def __init__(self, changes: RingWatch) -> None:
        self.stack = AsyncExitStack()
        self.asked_at = now()
        self._changes = changes
        self._held: list[Answer] = []  # an event that did not fit into the last answer
        self._is_synced = False
        self._is_read = False

    async def read(self, wait: float, room: int) -> list[Answer]:
        """Return the next events: what fits until `Synced`, and later what is there, or the first that comes."""
        if self._is_read:
            raise UsageError("this watch is being read: ask again when the answer has come")
        self._is_read = True
        self.asked_at = now() + wait
        events, self._held = self._held, []
        room -= sum(len(encode(event)) for event in events)
        try:
            async with asyncio.timeout(0.0 if events and self._is_synced else wait) as limit:
                async for change in self._changes:
                    self._is_synced = self._is_synced or isinstance(change, Synced)
                    event = describe_event(change)
                    room -= len(encode(event))
                    if room < 0 and events:
                        self._held.append(event)
                        return events
                    events.append(event)
                    if self._is_synced:
                        limit.reschedule(0.0)  # ends the first wait
        except TimeoutError:
            return events
        finally:
            self._is_read = False
        raise NodeDown("this node is closing", reason="leaving")


def describe_event(event: StoreEvent) -> Answer:
    """Describe an event of a watch.

    >>> from clusterkit import KeyDeleted
    >>> describe_event(KeyDeleted("ada"))
    {'type': 'KeyDeleted', 'key': 'ada', 'expired': False}
    """
    return {"type": type(event).__name__} | asdict(event)
