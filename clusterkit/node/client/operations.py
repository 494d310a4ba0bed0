"""The operations that a member performs for a client. They take and return plain values; payloads stay packed."""

import asyncio
from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from dataclasses import astuple, replace
from functools import cache, partial
from typing import Any, TypeVar, cast, get_origin, get_type_hints

from clusterkit.base.identity import NodeId
from clusterkit.core.actors.addressing import peer_id
from clusterkit.core.actors.handlers import check_timeout
from clusterkit.core.actors.streams.ends import seen_from, warm_allocator
from clusterkit.core.gossip.members import is_starting
from clusterkit.core.kernel.address import Address
from clusterkit.core.transport.link import Link
from clusterkit.core.values.payload import Packed, encode
from clusterkit.core.values.signatures import UNTYPED
from clusterkit.errors import ConfigError, EmptyRing, MailboxFull, ProtocolError
from clusterkit.hooks import Headers
from clusterkit.jobs.capability import LazyJobs
from clusterkit.jobs.model.constants import STORE
from clusterkit.node.admin.backups import BackupCommands
from clusterkit.node.admin.polling import Items
from clusterkit.node.client import disposable
from clusterkit.node.client.handover import Handover, should_stay
from clusterkit.node.client.key_relay import KeyRelay
from clusterkit.node.client.protocol import STATUS, HelloReply
from clusterkit.node.client.serving import ServingNode
from clusterkit.node.client.streams import BudgetedQueue, Streams, messages_of, presence_of, updates_of
from clusterkit.runtime import Tasks, now
from clusterkit.services.locks.record import node_of
from clusterkit.services.locks.registers import Registers, Versioned
from clusterkit.services.locks.session import register_of
from clusterkit.services.store.backend import do_all, outcomes_of
from clusterkit.services.store.limits import check_key, check_ttl
from clusterkit.services.store.named_storage import check_job_storage
from clusterkit.services.store.names import check_store
from clusterkit.services.store.protocol.operations import KeyOperation, Outcome
from clusterkit.services.store.protocol.placement import copies_of
from clusterkit.services.store.protocol.records import join_rows, pack_rows, unpack_rows
from clusterkit.services.store.protocol.tickets import RepeatedWrite, SharedWrite
from clusterkit.services.store.routing.pages import Scope
from clusterkit.services.store.sql.backend import SqlBackend
from clusterkit.services.topics.history import check_history
from clusterkit.services.topics.names import check_subscriber
from clusterkit.services.topics.presence import check_meta

Operation = Callable[..., Awaitable[Any]]
F = TypeVar("F", bound=Operation)

OPERATIONS: dict[str, Operation] = {}
"""The methods of `Operations` by their names on the wire."""
HEADERS: ContextVar[Headers] = ContextVar("clusterkit.headers", default=None)
"""The headers of the request that is being performed. They are passed on to the actor, without running hooks."""
_JOBS = f"{STORE}\0"
_JOIN_POLL = 0.02  # seconds
_MAX_BATCHED = 4_096  # operations in the open batches of one client


def _operation(name: str) -> Callable[[F], F]:
    def register(method: F) -> F:
        OPERATIONS[name] = method
        return method

    return register


@cache
def _parameters(operation: Operation) -> list[Any]:
    """Return the classes of the parameters of an operation."""
    hints = [hint for name, hint in get_type_hints(operation).items() if name != "return"]
    return [list if get_origin(hint) is list else int | float if hint is float else hint for hint in hints]


def check_arguments(operation: Operation, arguments: Any) -> list[Any]:
    """Return the arguments of a request if they fit its operation. Raises `ProtocolError`."""
    kinds = _parameters(operation)
    if (
        type(arguments) is not list
        or len(arguments) != len(kinds)
        or not all(map(isinstance, arguments, kinds, strict=False))
    ):
        raise ProtocolError("the arguments of a request to the gateway do not fit its operation", proven=True)
    return arguments


def _key_operation(fields: list[Any], max_value: int, cls: type[KeyOperation] = KeyOperation) -> KeyOperation:
    """Check a client's operation on a key, because it will share a batch with the operations of other callers."""
    match fields:
        case ["put", int(), str(), bytes(), _, str() | None, bytes(), None | [str(), int()]]:
            if len(fields[3]) > max_value:
                raise ConfigError(f"the value has {len(fields[3]):,} bytes when packed; the maximum is {max_value:,}")
        case ["get" | "delete" | "fence", int(), str(), None, None, str() | None, bytes(), None | [str(), int()]]:
            pass
        case _:
            raise ProtocolError("an invalid operation on a key", proven=True)
    operation = cls(*fields[:-1], fields[-1] and tuple(fields[-1]))  # type: ignore[call-arg]
    store, _, key = operation.key.partition("\0")
    check_store(store, copies_of(operation.part))
    check_key(key)
    if operation.ttl != -1:
        check_ttl(operation.ttl)
    return operation


def _scope(copies: int, prefix: str) -> Scope:
    check_store(prefix.partition("\0")[0], copies)
    return Scope(copies, prefix)


class Operations:
    """The operations of one client. A ``timeout`` is in seconds, and ends before the request expires."""

    def __init__(self, node: ServingNode, link: Link, tasks: Tasks, keys: KeyRelay) -> None:
        self.streams = Streams(tasks)
        self._node = node
        self._link = link
        self._keys = keys
        self._handover = Handover(node, keys)
        self._backend = node.store.backend
        self._backups = BackupCommands(node.store)
        self._tasks = tasks
        self._client = ""  # its name in the records of locks, known from the renewals of its lease
        self._is_closed = False
        self._batched = 0  # operations in its open batches

    def close(self) -> None:
        """End the client's streams and exports, and forget its locks."""
        self._is_closed = True
        self.streams.close_all()
        self._tasks.spawn(self._handover.aclose(), "handover")
        self._tasks.spawn(self._backups.aclose(), "exports")
        if self._node.locks.of_clients.pop(self._client, None):
            self._node.locks.observe_soon(self._client)

    @_operation("hello")
    async def _hello(self) -> list[Any]:
        ring, backend = self._node.ring, self._backend
        has_database = type(backend) is SqlBackend
        is_cut_off = getattr(backend, "is_cut_off", False) or (has_database and not ring.quorum())  # topics need links

        # A child may be computing. Clients do not learn its address, and leave it for another member, as they leave one
        # that is cut off (rule 6 for children).
        children = {str(member.node) for member in ring.members if member.parent}
        members = [member for member in await self._members(0) if member not in children]
        is_cut_off = is_cut_off or str(self._node.kernel.id) in children

        # A member in its setup may lack its actors. It is still listed, but last, because it may soon be the only one.
        starting = {str(member.node) for member in ring.members if is_starting(member)}
        members.sort(key=starting.__contains__)
        defers = str(self._node.kernel.id) in starting and any(one.available and not one.parent for one in ring.members)
        return list(HelloReply(ring.id, members, backend.max_value, has_database, is_cut_off, now(), True, defers))

    @_operation("members")
    async def _members(self, _timeout: float) -> list[str]:
        return [str(member) for member in self._node.ring.alive or [self._node.kernel.id]]

    # -- owners of keys

    @_operation("ring.find")
    async def _find_owner(self, timeout: float, key: bytes, alive: bool) -> tuple[Any, ...]:
        await self._check_joined(timeout)
        return astuple(self._node.ring.find(key, alive=alive))

    @_operation("ring.range")
    async def _find_owners(self, timeout: float, key: bytes, count: object, alive: bool) -> list[tuple[Any, ...]]:
        await self._check_joined(timeout)
        return [astuple(owner) for owner in self._node.ring.range(key, cast("int", count), alive=alive)]

    async def _check_joined(self, timeout: float) -> None:
        """Wait for a join that is under way, and raise `EmptyRing` unless this node is then in a ring.

        Until it has joined, a node takes itself for the owner of every key.
        """
        ring, deadline = self._node.ring, now() + timeout
        while ring.exclusion and now() < deadline:  # noqa: ASYNC110 - rare and short
            await asyncio.sleep(_JOIN_POLL)
        if ring.exclusion or not ring.id:
            reason = ring.exclusion or "has not joined a ring"
            raise EmptyRing(f"node {self._node.kernel.id.name} {reason}, so it cannot tell a client who owns a key")

    # -- actors

    def address(self, node: str | None, to: str | int) -> Address:
        """Return the address of the actor ``to`` on ``node``, or on this member if ``node`` is None.

        To pin the address to one incarnation of a node, ``node`` includes the incarnation, as in "a#7".
        """
        if node is not None and "#" in node:
            name, _, incarnation = node.partition("#")
            return seen_from(self._node.kernel, Address(NodeId(name, "?", 0, int(incarnation)), to, pinned=True))
        kernel = self._node.kernel
        if node is None or node == kernel.id.name:
            return Address(None, to)
        return Address(peer_id(kernel, node), to)

    @_operation("call")
    @_operation("run.call")
    async def _call(
        self, timeout: float, node: str | None, to: str | int, handler: str, args: bytes, kwargs: bytes
    ) -> Any:
        packed: Any = Packed(args), Packed(kwargs)
        address, kernel = self.address(node, to), self._node.kernel
        return bytes(await kernel.call(address, handler, packed[0], packed[1], timeout, UNTYPED, HEADERS.get()))

    @_operation("cast")
    @_operation("run.cast")
    async def _cast(
        self, timeout: float, node: str | None, to: str | int, handler: str, args: bytes, kwargs: bytes
    ) -> None:
        packed: Any = Packed(args), Packed(kwargs)
        address, kernel = self.address(node, to), self._node.kernel
        await kernel.cast(address, handler, packed[0], packed[1], timeout, UNTYPED, HEADERS.get())
        self._note_link(address)

    @_operation("info")
    @_operation("run.info")
    async def _info(self, timeout: float, node: str | None, to: str | int, value: bytes) -> None:
        await self._node.kernel.info(address := self.address(node, to), Packed(value), timeout)
        self._note_link(address)

    def _note_link(self, address: Address) -> None:
        """Mark the link to the node of ``address`` as carrying a client's cast, so that handovers include the link.

        Unmarked links carry only this member's own messages.
        """
        if address.node is not None and (link := self._node.kernel.links.get(address.node.name)) is not None:
            link.detour.serves_clients = True

    @_operation("key.call")
    async def _call_key(self, timeout: float, cls: str, key: str, handler: str, args: bytes, kwargs: bytes) -> Any:
        packed: Any = Packed(args), Packed(kwargs)
        sender = self._node.actors.routes_to(cls).sender
        message = check_key(key), handler, packed[0], packed[1], timeout, UNTYPED, HEADERS.get()
        if self._keys.is_idle():  # the call cannot overtake a cast, and keeping track of it would cost a tenth
            return bytes(await sender.call(*message))
        return bytes(await self._keys.send(self._link, partial(sender.call, *message)))

    @_operation("key.cast")
    async def _cast_key(self, timeout: float, cls: str, key: str, handler: str, args: bytes, kwargs: bytes) -> None:
        packed: Any = Packed(args), Packed(kwargs)
        casts, headers = self._node.actors.routes_to(cls).casts, HEADERS.get()
        send = partial(casts.cast, check_key(key), handler, packed[0], packed[1], timeout, UNTYPED, headers)
        await self._keys.send(self._link, send, [cls, key, handler, *packed, headers])

    @_operation("key.kill")
    async def _kill_key(self, timeout: float, cls: str, key: str) -> bool:
        return await self._node.actors.routes_to(cls).sender.kill(check_key(key), timeout)

    @_operation("stream.reader")
    async def _keep_reader(self, _timeout: float, stream: int) -> str:
        """Open and return the reader's end of a streamed reply.

        The end stays open until the client closes the stream or disconnects.
        """
        kernel, ends = self._node.kernel, []

        async def keep() -> Items:
            warm_allocator()
            inbox, end = kernel.open_end()
            ends.append(end)
            try:
                yield None
                await asyncio.Event().wait()
            finally:
                kernel.close_end(inbox)

        await self.streams.open(stream, keep())
        return ends[0]

    @_operation("stream.release")
    async def _release_reader(self, _timeout: float, stream: int) -> None:
        self.streams.close(stream)

    # -- a client that leaves a member which is cut off

    @_operation("handover.should_stay")
    async def _should_stay(self, _timeout: float) -> bool:
        return await should_stay(self._node)

    @_operation("handover.begin")
    async def _begin_handover(self, _timeout: float, names: list[str], has_published: bool) -> list[str]:
        return await self._handover.begin(names, has_published=has_published)

    @_operation("handover.next")
    async def _next_parcel(self, _timeout: float, receiver: str, answer: object) -> int:
        return await self._handover.next(receiver, answer)

    @_operation("handover.read")
    async def _read_parcel(self, _timeout: float, receiver: str, offset: int) -> bytes:
        return self._handover.read(receiver, offset)

    @_operation("handover.write")
    async def _write_parcel(self, timeout: float, receiver: str, offset: int, data: bytes, size: int) -> Any:
        return await self._handover.write(timeout, receiver, offset, data, size)

    # -- stores

    def _checked(self, fields: list[Any], cls: type[KeyOperation]) -> KeyOperation:
        operation = _key_operation(fields, self._backend.max_value, cls)
        if operation.kind == "put" and operation.key.startswith(_JOBS):
            check_job_storage(self._node)
        return operation

    @_operation("store.read")
    async def _read(self, timeout: float, fields: list[Any]) -> Any:
        operation = _key_operation(fields, self._backend.max_value)
        return list(await self._backend.do(operation, timeout))

    @_operation("store.write_until")
    async def _write_until(self, timeout: float, packed: bytes, end: float, is_repeat: bool) -> bytes | None:
        """Execute a packed write and return its packed outcome, or return None if the deadline ``end`` has passed.

        After ``end`` the client has stopped waiting, and may have made later writes.
        """
        if (left := end - self._node.kernel.now()) <= 0:
            return None
        cls = RepeatedWrite if is_repeat else SharedWrite
        write = self._checked(unpack_rows(packed), cls)
        return pack_rows(*await self._backend.do(write, min(timeout, left)))

    @_operation("store.read_many")
    async def _read_many(self, timeout: float, packed: bytes, room: int) -> bytes:
        """Execute packed reads, and return the first outcomes, as many as fit into ``room`` bytes."""
        rows: list[bytes] = []
        for outcome in await self._do_batch(packed, KeyOperation, timeout):
            room -= len(row := pack_rows(*outcome))
            if room < 0:
                break
            rows.append(row)
        return join_rows(rows)

    @_operation("store.write_many")
    async def _write_many(self, timeout: float, packed: bytes, end: float, is_repeat: bool) -> bytes | None:
        """Do what `_write_until` does, for several writes."""
        if (left := end - self._node.kernel.now()) <= 0:
            return None
        cls = RepeatedWrite if is_repeat else SharedWrite
        return pack_rows(*await self._do_batch(packed, cls, min(timeout, left)))

    async def _do_batch(self, packed: bytes, cls: type[KeyOperation], timeout: float) -> list[Outcome]:
        """Execute packed operations, each independently of the others. Raise the first error when all have ended."""
        operations = [self._checked(fields, cls) for fields in unpack_rows(packed)]
        if self._batched + len(operations) > _MAX_BATCHED:  # the gateway's own limit counts a batch as one request
            raise MailboxFull(f"{self._node.kernel.id.name} is busy with {self._batched:,} earlier keys of this client")
        self._batched += len(operations)
        try:
            return outcomes_of(await do_all(self._backend, operations, timeout), are_writes=cls is not KeyOperation)
        finally:
            self._batched -= len(operations)

    @_operation("store.stale")
    async def _stale(self, _timeout: float, fields: list[Any]) -> Any:
        operation = _key_operation(fields, 0)
        return list(await self._backend.stale(operation.part, operation.key))

    @_operation("store.page")
    async def _page(self, timeout: float, copies: int, prefix: str, after: str, room: int) -> list[Any]:
        """Return the keys that follow ``after`` and fit into ``room`` bytes, and the last key if more may follow."""
        page = await self._backend.page(_scope(copies, prefix), after, timeout)
        updates: list[Any] = []
        for update in page.updates:
            room -= update.size + 3 * len(update.key)
            if room < 0 and updates:
                return [updates, updates[-1][1]]
            updates.append(list(update))
        return [updates, page.last]

    @_operation("store.fences")
    async def _fences(self, timeout: float, copies: int, after: str) -> list[Any]:
        return [list(fence) for fence in await self._backend.fences(copies, after, timeout)]

    @_operation("store.copies")
    async def _copies(self, _timeout: float) -> list[int]:
        await self._backend.wait_for_members()
        return await self._backend.copies_in_use()

    @_operation("store.status")
    async def _status(self, _timeout: float, copies: int, prefix: str) -> bytes:
        status = await self._backend.status(_scope(copies, prefix))
        return encode(replace(status, may_fail=None), "status", STATUS)  # see `StoreStatus.may_fail`

    @_operation("store.export")
    async def _export(self, _timeout: float, export: int | None) -> list[Any]:
        answer = await self._backups.export(export)
        return [answer["export"], answer["block"]]

    @_operation("store.watch")
    async def _watch(self, stream: int, copies: int, prefix: str) -> None:
        await self.streams.open(stream, updates_of(self._backend, _scope(copies, prefix)))

    @_operation(disposable.READ)
    @_operation(disposable.WRITE)
    async def _disposable(self, _timeout: float, name: str, size: int, request: list[Any]) -> Any:
        return await disposable.perform(self._node.store._disposable(name, size), request)  # noqa: SLF001 - as below

    @_operation("jobs.ask")
    async def _ask_jobs(self, _timeout: float, request: str, arguments: list[Any]) -> Any:
        return await LazyJobs.of(self._node).get()._answer_client(request, arguments)  # noqa: SLF001 - not for programs

    # -- topics

    @_operation("topic.publish")
    async def _publish(self, timeout: float, topic: str, keep: int, value: bytes, exclude: int | None) -> Any:
        excluded = self.streams.subscription(exclude)
        sent = await self._node.topic(topic, history=keep).publish(Packed(value), timeout=timeout, exclude=excluded)
        return sent.reached, sent.missed

    @_operation("topic.publish_nowait")
    async def _publish_nowait(self, _timeout: float, messages: list[Any]) -> None:
        topics = self._node.topic
        for topic, keep, value, exclude, *late in messages:
            waited = check_timeout(late[0], "the wait of a message", least=0) if late else 0.0
            topics(topic, history=keep)._prepare()  # noqa: SLF001 - `Topic.publish_nowait` has no place for a wait
            topics.publisher.publish_nowait(
                topic, Packed(memoryview(value)), self.streams.subscription(exclude), waited
            )

    @_operation("topic.subscribe")
    async def _subscribe(self, stream: int, topic: str, keep: int, name: str | None, history: int) -> None:
        await self._subscribe_with_meta(stream, topic, keep, name, history, None)

    @_operation("topic.subscribe_with_meta")
    async def _subscribe_with_meta(
        self, stream: int, topic: str, keep: int, name: str | None, history: int, meta: bytes | None
    ) -> None:
        check_subscriber(name)
        topics, queue = self._node.topic, BudgetedQueue(self.streams.budget)
        subscription = topics.subscription(topics(topic, history=keep).name, name, queue, check_history(history))
        subscription.keeps_packed = True
        subscription.packed_meta = check_meta(meta) if meta else None
        await self.streams.open(stream, messages_of(subscription, queue), subscription)

    @_operation("topic.presence")
    async def _presence(self, stream: int, topic: str) -> None:
        topics = self._node.topic
        await self.streams.open(stream, presence_of(topics.watchers, topics(topic).name))

    @_operation("stream.poll")
    async def _poll(self, stream: int) -> list[Any] | None:
        return await self.streams.poll(stream)

    @_operation("stream.close")
    async def _close(self, stream: int) -> None:
        self.streams.close(stream)

    # -- locks

    async def _registers(self) -> Registers:
        locks = self._node.locks
        registers = (await locks.prepare()).registers
        await locks.place.agree()
        return registers

    @_operation("locks.prepare")
    async def _prepare_locks(self, _timeout: float) -> str:
        """Check that the cluster can have locks, and return the prefix of their registers."""
        await self._registers()
        return self._node.locks.key("")

    @_operation("locks.check_once")
    async def _check_once(self, _timeout: float) -> None:
        self._node.locks.check_once()

    @_operation("locks.read")
    async def _read_register(self, _timeout: float, key: str) -> list[Any]:
        """Return a register, and whether it belongs to a session whose process has certainly ended."""
        registers = await self._registers()
        seen, session = await registers.read(key), key.removeprefix(register_of(""))
        self._note_register(key, seen)
        return [*seen, seen.value is not None and session != key and registers.has_ended(session)]

    @_operation("locks.change")
    async def _change_register(
        self, _timeout: float, key: str, version: int, seen: bytes | None, value: bytes | None, durable: bool
    ) -> list[Any]:
        registers = await self._registers()
        is_changed, now_seen = await registers.change(key, Versioned(version, seen), value, durable=durable)
        if value is not None and key.startswith(register_of("")):
            self._client = node_of(key.removeprefix(register_of("")))
        self._note_register(key, now_seen)
        return [is_changed, *now_seen]

    def _note_register(self, key: str, seen: Versioned) -> None:
        """Remember the locks in which this client has a request, for ``clusterkit status``."""
        locks = self._node.locks
        if self._is_closed or not self._client or not key.startswith(locks.key("")):
            return
        if seen.value is not None and f"{self._client}/".encode() in seen.value:
            locks.of_clients.setdefault(self._client, {})[key] = seen.value
        else:
            locks.of_clients.get(self._client, {}).pop(key, None)

    @_operation("locks.keys")
    async def _list_registers(self, _timeout: float, prefix: str, limit: int) -> list[str]:
        return await (await self._registers()).keys(prefix, limit)

    @_operation("locks.free")
    async def _free(self, _timeout: float, name: str) -> int:
        return await self._node.locks.free(name)

    @_operation("locks.notify")
    async def _notify(self, _timeout: float, node: str, key: str, version: int, value: bytes | None) -> None:
        locks = self._node.locks
        if node == self._node.kernel.id.name:
            locks.look(key, Versioned(version, value))
        else:
            locks.notify(node, key, Versioned(version, value))
