"""The handlers that perform a Portal's requests on its store."""

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from math import inf
from typing import Any, TypeAlias

from clusterkit.errors import ConfigError, MessageTooLarge
from clusterkit.portal.failures import UNKNOWN_WRITE, pack_item
from clusterkit.portal.frames import MAX_LENGTH, frame
from clusterkit.portal.items import item_of, text_of
from clusterkit.portal.keys import AnyStore
from clusterkit.portal.messages import NUMBERS, Kind, PortalMessage, proto, text_field
from clusterkit.portal.recent_writes import RECENT_WRITES
from clusterkit.services.store.changes import KeyDeleted, KeyPut, Resynced, StoreEvent, Synced
from clusterkit.services.store.local import LocalStore
from clusterkit.services.store.store import RelayedId, WriteId

_MAX_ONCE = 64  # bytes
_SET, _GET = NUMBERS[proto.SetRequest], NUMBERS[proto.GetRequest]

Handler: TypeAlias = Callable[[AnyStore, Any], Coroutine[Any, Any, PortalMessage]]


async def _set(store: AnyStore, request: Any) -> PortalMessage:
    await store.put(request.key, request.value)
    return proto.SetResponse(key=request.key)


async def _get(store: AnyStore, request: Any) -> PortalMessage:
    return proto.GetResponse(key=request.key, value=text_of(await store.get(request.key, "")))


async def _item(store: AnyStore, request: Any) -> PortalMessage:
    response = proto.ItemResponse(id=request.id)
    if (item := item_of(request.key, await store.item(request.key))) is not None:
        response.item.CopyFrom(pack_item(item))
    return response


async def _put(store: AnyStore, request: Any) -> PortalMessage:
    version = request.version if request.HasField("version") else None
    ttl = request.ttl or None
    if request.step == proto.ASK:
        return await _ask_about(store, "put", request, version)
    if isinstance(store, LocalStore):
        written = await _apply(store, request, lambda: store.put(request.key, request.value, version=version, ttl=ttl))
    else:
        written = await store.put(request.key, request.value, version=version, ttl=ttl, retry=_once(request))
    return proto.PutResponse(id=request.id, version=written)


async def _delete(store: AnyStore, request: Any) -> PortalMessage:
    version = request.version if request.HasField("version") else None
    if request.step == proto.ASK:
        return await _ask_about(store, "delete", request, version)
    if isinstance(store, LocalStore):
        await _apply(store, request, lambda: store.delete(request.key, version=version))
    else:
        await store.delete(request.key, version=version, retry=_once(request))
    return proto.DeleteResponse(id=request.id)


def _apply(store: LocalStore, request: Any, write: Callable[[], Awaitable[Any]]) -> Awaitable[str]:
    return write() if _once(request) is None else RECENT_WRITES[store].apply(request.once, write)


async def _ask_about(store: AnyStore, kind: str, request: Any, version: str | None) -> PortalMessage:
    """Answer a client that asks whether its earlier write was applied.

    If so, the answer is the write's usual response. Otherwise it is the error `UNKNOWN_WRITE`, whose ``memory`` says
    for how many seconds back the store remembers all writes.
    """
    if _once(request) is None:
        raise ConfigError("the step ASK needs the field once")
    if isinstance(store, LocalStore):
        written, memory = await RECENT_WRITES[store].ask(request.once), RECENT_WRITES[store].memory
    else:
        answer = await store._ask_about(kind, request.key, version, request.once)  # noqa: SLF001 - not for programs
        written, memory = answer.version or None, inf if answer.ttl is None else answer.ttl  # a database has no limit

    if written is None:
        text = "the write may have happened, and the store does not remember it: read the key"
        return proto.ErrorResponse(id=request.id, reason=UNKNOWN_WRITE, text=text, maybe_done=True, memory=memory)
    if kind == "put":
        return proto.PutResponse(id=request.id, version=written)
    return proto.DeleteResponse(id=request.id)


def _once(request: Any) -> WriteId | None:
    """Return the write id in the request's field ``once``, or None if that field is empty.

    A store applies a write with such an id only once, however often it is sent. Raises `ConfigError` if the id is too
    long.
    """
    if len(request.once) > _MAX_ONCE:
        raise ConfigError(f"once has {len(request.once):,} bytes; the maximum is {_MAX_ONCE}")
    if not request.once:
        return None
    return RelayedId(request.once) if request.step else WriteId(request.once)


def quick_requests(store: AnyStore) -> Mapping[int, Callable[[Any, bytes], bytes]]:
    """Return the functions that answer Get and Set without waiting, by frame type. Each returns a whole frame."""
    if not isinstance(store, LocalStore):
        return {}
    return {_GET: _get_now, _SET: _set_now} if store.is_in_memory else {_GET: _get_now}


def _get_now(store: LocalStore, data: bytes) -> bytes:
    key = proto.GetRequest.FromString(data).key
    answer = text_field(1, key) + text_field(2, text_of(store.get_now(key, "")))
    if len(answer) > MAX_LENGTH:
        raise MessageTooLarge("a value of another type is too long as JSON")
    return frame(_GET + 1, answer)


def _set_now(store: LocalStore, data: bytes) -> bytes:
    request = proto.SetRequest.FromString(data)
    key = request.key
    store.put_now(key, request.value)
    return frame(_SET + 1, text_field(1, key))


HANDLERS: Mapping[Kind, Handler] = {
    proto.SetRequest: _set,
    proto.GetRequest: _get,
    proto.ItemRequest: _item,
    proto.PutRequest: _put,
    proto.DeleteRequest: _delete,
}
ORDERED = frozenset({proto.SetRequest, proto.GetRequest})


def watch_response(request: int, event: StoreEvent) -> PortalMessage:
    """Convert a store's ``event`` to the ``WatchResponse`` for the watch whose request had the id ``request``."""
    kinds = proto.WatchResponse
    match event:
        case KeyPut(key, value, version):
            return kinds(id=request, event=kinds.PUT, item=proto.Item(key=key, value=text_of(value), version=version))
        case KeyDeleted(key, expired):
            return kinds(id=request, event=kinds.EXPIRED if expired else kinds.DELETED, item=proto.Item(key=key))
        case Synced():
            return kinds(id=request, event=kinds.SYNCED)
        case Resynced():
            return kinds(id=request, event=kinds.RESYNCED)
