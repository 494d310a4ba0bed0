"""`Node`: one member of a cluster. It connects the parts below it and decides nothing itself."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import TYPE_CHECKING, Any, Concatenate, ParamSpec, Self, TypeVar, get_origin, overload

from clusterkit.actors import gen_server
from clusterkit.actors.addressing import named_ref, peer_id
from clusterkit.actors.capability import Capability, Provided, Shortcut
from clusterkit.actors.inspection import ActorInfo, ClassInfo
from clusterkit.actors.multicall import Replies, check_handler, to_many
from clusterkit.actors.process import Process
from clusterkit.actors.ref import Ref
from clusterkit.actors.signals import Down
from clusterkit.actors.stopping import signal_of_main
from clusterkit.actors.table import ActorTable
from clusterkit.admin.server import Commands
from clusterkit.config import Config
from clusterkit.core.identity import NodeId, check_dialable, parse_host_port
from clusterkit.errors import ConfigError, ServerDown, UsageError
from clusterkit.gossip.discovery import Seeds, read_environment
from clusterkit.gossip.group import FORGET_AFTER, Group
from clusterkit.gossip.ring import GossipRing
from clusterkit.kernel.address import Address
from clusterkit.kernel.events import E
from clusterkit.kernel.inbound import COMMAND_SERVER
from clusterkit.kernel.kernel import Kernel
from clusterkit.kernel.telemetry import Telemetry
from clusterkit.keyed.classes import ActorClasses
from clusterkit.lifecycle import Lifecycle, NodePlan
from clusterkit.locks.locks import Locks
from clusterkit.moved import former_arguments
from clusterkit.registry.services import Services
from clusterkit.runtime import Tasks, now
from clusterkit.store.sql.database import Database
from clusterkit.store.sql.url import find_url
from clusterkit.store.stores import Stores
from clusterkit.topics.topics import Topics
from clusterkit.transport.base import Network
from clusterkit.transport.secret_files import find_cookies, has_cookies
from clusterkit.transport.tcp import TcpNetwork
from clusterkit.transport.tls import TLS
from clusterkit.wire.proof import Party, prepare_cookies

if TYPE_CHECKING:
    from clusterkit.actors import supervisor

    class GenServer(gen_server.GenServer):
        """The base class of actors, as type checkers see it: ``self.node`` is a `Node`."""

        @property
        def node(self) -> "Node":
            """The node that this actor runs on."""

    class Supervisor(GenServer, supervisor.Supervisor):
        """The base class of supervisors, as type checkers see it."""

else:
    from clusterkit.actors.gen_server import GenServer

A = TypeVar("A", bound=gen_server.GenServer)
P = ParamSpec("P")
R = TypeVar("R")


class Node:
    """A member of a cluster: it runs actors and reaches those of all other members.

    Open it with ``async with``::

        async with Node("a@10.0.0.1:7000", cookie="at least 16 bytes long") as node:
            await node.ring.join("shop", ["b@10.0.0.2:7000"])

    - ``address``: ``"name@host:port"``, at which other nodes reach this one. Port 0 takes a free port; `id` has it.
      Without an address, the environment variables CLUSTERKIT_ADDRESS, CLUSTERKIT_LISTEN and CLUSTERKIT_STATE_DIR are
      read.
      Or only the name of a group, as ``"chat"``: the node takes a free port and the name chat-1, chat-2, ..., and is in
      a ring with all nodes of that group when it is open. It finds them by itself on this machine, and elsewhere by
      ``seeds`` or CLUSTERKIT_SEEDS (docs/deployment.md).
    - ``listen``: ``"host:port"`` to bind, if that is not the address, as in a container.
    - ``cookie``: the secret of the cluster, at least 16 bytes. Of a list of up to four, the first is used to connect,
      and each is accepted. Without a cookie, CLUSTERKIT_COOKIE is read, or the files that CLUSTERKIT_COOKIE_FILE
      names.
    - ``tls``: encrypt all connections, with certificates on both sides.
    - ``config``: limits and timeouts.
    - ``state_dir``: a directory in which the node keeps its ring, incarnation and stores between restarts. The
      workers of a group on one machine may share one.
    - ``database``: ``"sqlite:///shop.db"`` or ``"postgresql://app@db.internal/shop"``, in which all members keep their
      stores, actors by key and locks (docs/storage.md). Without it CLUSTERKIT_DATABASE is read; ``""`` means none.
    - ``seeds``: for a group only. A node with an address gives its seeds to ``node.ring.join``.
    - ``network``: another way to connect than TCP, for tests. It excludes ``tls``.

    Leaving the block closes the node as `aclose` does: actors finish their queued messages, and the node leaves the
    ring, within `Config.drain_timeout` seconds. After an exception or a cancellation nothing is drained, and closing
    takes at most half a second. A closed node cannot be opened again.

    Raises `ConfigError` for invalid arguments, and `AddressError` for an address that other nodes cannot reach.
    """

    def __init__(  # noqa: PLR0913 - all but one are keywords
        self,
        address: str | None = None,
        *,
        listen: str | None = None,
        cookie: str | bytes | Sequence[str | bytes] | None = None,
        tls: TLS | None = None,
        config: Config | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        network: Network | None = None,
        seeds: Seeds = (),
        database: str | None = None,
    ) -> None:
        if tls is not None and network is not None:
            raise ConfigError("tls and network exclude each other: give the TLS settings to the network")
        if address is None:
            settings = read_environment(os.environ)
            address = settings.address
            listen = settings.listen if listen is None else listen
            state_dir = settings.state_dir if state_dir is None else state_dir
        if address is None:
            raise ConfigError("no address: give Node('name@host:port') or set CLUSTERKIT_ADDRESS")
        group = self._group = Group.of(address, seeds, os.environ)
        self._config = config or Config()
        if group is not None:
            if listen is not None:
                raise ConfigError(
                    f"listen is for Node('name@host:port'); a node of group {address!r} takes a free port"
                )
            address = group.provisional
            self._config = self._config.with_defaults(auto_remove_after=FORGET_AFTER)
        given = NodeId.parse(address)
        bind = parse_host_port(listen) if listen is not None else (given.host, given.port)
        check_dialable(given)
        if cookie is None and (group is None or has_cookies(os.environ)):
            cookie = find_cookies(os.environ)
        self._keys = prepare_cookies(cookie) if cookie is not None else ()
        self._network = network or TcpNetwork(tls)
        self._tasks = Tasks(f"node/{given.name}")
        self._actors = ActorTable(self, self._tasks)
        url = find_url(database, os.environ)
        plan = NodePlan(given, bind, group, state_dir, self._make_kernel, self._make_capabilities, url, self._config)
        self._life = Lifecycle(plan, self._actors, self._tasks)
        self._kernel: Kernel | None = None

    def __repr__(self) -> str:
        kernel = self._kernel
        state = "not started" if kernel is None else "closed" if kernel.closed else f"ring {self.ring.id!r}"
        return f"<Node {self._life.address if kernel is None else kernel.id} {state}>"

    # -- capabilities, in the order in which they are opened

    services = Provided(Services)
    """The service registry: what this node offers, and what the other members offer."""

    topic = Provided(Topics)
    """Topics, by name: ``node.topic("room:42")`` is a `Topic`."""

    store = Provided(Stores)
    """Stores, by name: ``node.store("carts")`` is a `Store`."""

    locks = Provided(Locks)
    """What happens once in the whole cluster: locks by name, and their state."""

    lock, semaphore = Shortcut(locks, Locks.lock), Shortcut(locks, Locks.semaphore)
    elected, once = Shortcut(locks, Locks.elected), Shortcut(locks, Locks.once)

    actors = Provided(ActorClasses)
    """One actor for each key: ``node.actors(Cart)`` is an `Actors`."""

    _commands = Provided(Commands)

    # -- opening and closing

    async def open(self) -> Self:
        """Open the node and return it, where ``async with`` does not fit: ``node = await Node(...).open()``.

        Close it with `aclose`. Raises `UsageError` if the node was opened before, and `ListenError` if it cannot
        listen.
        """
        return await self.__aenter__()

    async def __aenter__(self) -> Self:
        await self._life.open()
        return self

    def _make_kernel(self, me: NodeId) -> Kernel:
        if not self._keys and self._group is not None:
            self._keys = prepare_cookies(self._group.cookie)
        party = Party(me.name, me.incarnation, database=self.database.identity if self.database else "")
        self._kernel = Kernel(me, party, self._keys, self._network, self._config)
        return self._kernel

    def _make_capabilities(self) -> Iterator[Capability]:
        return (provided.open(self) for provided in vars(Node).values() if isinstance(provided, Provided))

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> None:
        await self.aclose(drain=kind is None)

    async def aclose(self, *, drain: bool = True, leave: bool = True) -> None:
        """Stop the actors, leave the ring and close all connections.

        With ``drain``, running handlers, queued messages and unacknowledged messages get up to `Config.drain_timeout`
        seconds together; without it half a second. Handing over the replicas of a store may take as long again.
        Without ``leave`` the node stays a member that is down: with a state directory its next run is in the ring again.

        Closing cannot be interrupted: if the caller is cancelled, the draining ends, and the cancellation takes effect
        when the node is closed. Closing a closed node does nothing; a second call during the first waits for it.
        Raises `UsageError` in an actor of this node, since the node waits for its actors.
        """
        await self._life.aclose(drain=drain, leave=leave)

    @property
    def closing_deadline(self) -> float:
        """While the node closes: when it has to be closed. For capabilities; not part of the public interface."""
        return self._life.deadline

    async def run_until_signal(self) -> str:
        """Wait for SIGINT or SIGTERM and return its name. A second signal ends the process at once.

        Returns "closed" when the node is closed by another task. Signals arrive only in the main thread; in another
        one, end it with ``asyncio.run_coroutine_threadsafe(node.aclose(), loop)``. Raises `ServerDown` when an actor
        fails that was started with ``link=True`` outside of actors.
        """
        kernel = self.kernel
        signalled = self._tasks.spawn(signal_of_main(), "signal")
        try:
            failed = self._actors.failed
            await asyncio.wait({signalled, failed}, return_when=asyncio.FIRST_COMPLETED)
            if signalled.cancelled():
                await self.aclose()  # it is being closed: wait for the end
                return "closed"
            if signalled.done():
                return signalled.result()
            raise ServerDown(failed.result(), node=kernel.id, executed="maybe")
        finally:
            signalled.cancel()
            await asyncio.wait({signalled})

    # -- parts and events

    @property
    def id(self) -> NodeId:
        """The name, address and incarnation of this node."""
        return self.kernel.id

    @property
    def ring(self) -> GossipRing:
        """The ring: its members and the owners of keys, with methods to join and leave."""
        if (ring := self._life.ring) is None:
            raise self._not_started()
        return ring

    @property
    def config(self) -> Config:
        """The settings of this node."""
        return self._config

    @property
    def kernel(self) -> Kernel:
        """The messages and links of this node. For capabilities; not part of the public interface."""
        if self._kernel is None:
            raise self._not_started()
        return self._kernel

    @property
    def database(self) -> Database | None:
        """The open database, if the node has one. For capabilities; not part of the public interface."""
        return self._life.database

    def _not_started(self) -> UsageError:
        name = self._life.address.name
        return UsageError(f"node {name} is not started: `async with node:` or `await node.open()` first")

    @former_arguments(told="callback")
    def on(self, kind: type[E], callback: Callable[[E], object]) -> Callable[[], None]:
        """Call ``callback`` with each event of a type.

        The types: `ActorStopped`, `DeadLetter`, `Refused`, `LinkUp`, `LinkDown`, `StoreConflict` and `StoreDataLoss`.
        Events of the ring come from ``node.ring.on``. Returns a function that ends this. Raises `UsageError` for another type.
        """
        return self.kernel.events.on(kind, callback)

    def stats(self) -> dict[str, int]:
        """Return the counters of this node by name, such as "handled", "dead_letters" and "crashes"."""
        kernel = self.kernel
        actors = {
            "actors": len(self._actors),
            "handled": self._actors.handled,
            "crashes": kernel.counters["crashes"],
        }
        stalls = {"loop_stalls": watchdog.stalls if (watchdog := self._life.watchdog) is not None else 0}
        return {**kernel.links.stats(), **kernel.counters, **actors, **stalls}

    @property
    def telemetry(self) -> Telemetry:
        """Measurements of calls, actors and the event loop: attach functions to them here."""
        return self.kernel.telemetry

    def set_cookies(self, cookie: str | bytes | Sequence[str | bytes]) -> None:
        """Replace the cookie, or the list of up to four, while the node runs.

        Connections made with a cookie that is no longer in the list are opened again, without losing messages. Raises
        `ConfigError` for an invalid cookie, and changes nothing.
        """
        self._keys = prepare_cookies(cookie)
        if self._kernel is not None and not self._kernel.closed:
            self._kernel.check_loop()
            self._kernel.links.set_keys(self._keys)

    # -- actors

    async def start(self, actor: A, *, name: str | None = None, link: bool = False) -> Ref[A]:
        """Start an actor, and return a reference to it when its ``init`` has run.

        ``name`` makes the actor known on this node; it must not begin with "clusterkit.". ``link=True`` links it to
        the actor that starts it. Outside of actors it is linked to the node: if it fails, `run_until_signal` raises
        `ServerDown`.

        Raises what ``init`` raised, `ServerDown` if that was `Stop`, `NameInUse` if another actor has the name, and
        `UsageError` if the actor is running already or the node is not open.
        """
        return await self._actors.start(actor, name, link=link)

    def spawn(
        self,
        actor: gen_server.GenServer,
        name: str | None = None,
        *,
        parent: Process | None = None,
        on_end: Callable[[Process, object], bool] | None = None,
        make: Callable[..., Process] = Process,
    ) -> Process:
        """Start an actor and return its process at once. For capabilities and supervisors; programs use `start`."""
        process = self._actors.spawn(actor, name, parent, on_end, make)
        if name is not None:
            self.services.actor_starts(name, process.started)
        return process

    async def stop(
        self, ref: Ref[Any] | str, reason: object = "normal", *, timeout: float = 5.0, drain: bool = True
    ) -> None:
        """Stop an actor of this node, given by reference or name, and return when it has ended.

        With ``drain`` it handles its queued messages first; without it their callers get `ServerDown`. New messages,
        `Down`, `Exit` and timers are not handled any more. After ``timeout`` seconds the actor is cancelled. An actor
        that stops itself ends after the running handler.

        ``reason`` is given to ``terminate`` and to monitors. A supervisor restarts a permanent child that is stopped
        here: use `Supervisor.stop_child`. Raises `NoSuchServer`.
        """
        await self._actors.stop(ref, reason, timeout=timeout, drain=drain)

    async def suspend(self, ref: Ref[Any] | str, *, timeout: float = 5.0) -> None:
        """Let an actor handle no more messages until `resume`. They are queued, up to the limit of its mailbox.

        Returns when the running handler has ended. Raises `TimeoutError` if that takes more than ``timeout`` seconds;
        the actor is suspended when it ends. Raises `NoSuchServer`.
        """
        await self._actors.hold(ref, timeout, held=True)

    async def resume(self, ref: Ref[Any] | str, *, timeout: float = 5.0) -> None:
        """Let a suspended actor handle messages again. Raises as `suspend` does."""
        await self._actors.hold(ref, timeout, held=False)

    def monitor(self, ref: Ref[Any]) -> AbstractAsyncContextManager[Awaitable[Down]]:
        """Wait for the end of an actor on any node: ``async with node.monitor(ref) as down: print(await down)``.

        ``await down`` returns the `Down` of the actor, with the reason. Leaving the block ends the monitor. Inside an
        actor use `GenServer.monitor`. Raises `UsageError` above 65,536 monitors of actors on one other node.
        """
        return self._actors.monitor(ref)

    def inspect(self) -> list[ActorInfo]:
        """List the actors of this node by serial number, with their queues and running handlers. O(actors)."""
        return self._actors.inspect()

    def inspect_classes(self) -> dict[str, ClassInfo]:
        """Sum up the actors of this node and their queues by the name of their class, in a tenth of the time of `inspect`."""
        return self._actors.inspect_classes()

    def ref(self, cls: type[A], name: str, *, on: NodeId | str | None = None) -> Ref[A]:
        """Refer to an actor by its class and name: on this node, or ``on`` another one.

        ``on`` is the name, address or `NodeId` of a node. Nothing is sent, and the actor need not exist: its name is
        looked up for each message. Raises `ConfigError` for invalid arguments.
        """
        return named_ref(self.kernel, cls, name, on)

    @overload
    def whereis(self, name: str, /) -> Ref[GenServer] | None: ...
    @overload
    def whereis(self, name: str, cls: type[A], /) -> Ref[A] | None: ...
    def whereis(self, name: str, cls: type[gen_server.GenServer] = GenServer, /) -> Ref[Any] | None:
        """Return a reference to the actor that has a name on this node now, or None.

        Raises `UsageError` if the actor is not a ``cls``.
        """
        process = self._actors.get(name)
        cls = get_origin(cls) or cls
        if process is not None and not isinstance(process.actor, cls):
            raise UsageError(f"{name!r} is a {type(process.actor).__name__}, not a {cls.__name__}")
        return process.ref if process is not None else None

    # -- many nodes

    async def ping(self, peer: NodeId | str, *, timeout: float = 5.0) -> float:
        """Return the round-trip time to another node in seconds. Raises `NodeDown` or `CallTimeout`."""
        start = now()
        await self.kernel.call(Address(peer_id(self.kernel, peer), COMMAND_SERVER), "ping", (), {}, timeout)
        return now() - start

    @overload
    async def multicall(
        self,
        nodes: Iterable[NodeId | str],
        name: str,
        method: Callable[Concatenate[A, P], Coroutine[Any, Any, R]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Replies[R]: ...
    @overload
    async def multicall(
        self, nodes: Iterable[NodeId | str], name: str, event: str, data: Any = ..., /
    ) -> Replies[Any]: ...
    async def multicall(
        self, nodes: Iterable[NodeId | str], name: str, method: Any, /, *args: Any, **kwargs: Any
    ) -> Replies[Any]:
        """Call the actors of one name on many nodes at once.

        Returns when each has answered or failed: ``ok`` has the results and ``failed`` the errors, by node. Raises
        `UsageError` if ``method`` cannot be called, and no error of a call.
        """
        check_handler(method, "call")
        return await to_many(self._named(nodes, name), lambda ref: ref.call(method, *args, **kwargs))

    @overload
    async def abcast(
        self,
        nodes: Iterable[NodeId | str],
        name: str,
        method: Callable[Concatenate[A, P], Coroutine[Any, Any, None]],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> Replies[None]: ...
    @overload
    async def abcast(
        self, nodes: Iterable[NodeId | str], name: str, event: str, data: Any = ..., /
    ) -> Replies[None]: ...
    async def abcast(
        self, nodes: Iterable[NodeId | str], name: str, method: Any, /, *args: Any, **kwargs: Any
    ) -> Replies[None]:
        """Cast to the actors of one name on many nodes at once.

        Returns `Replies` as `multicall` does; ``ok`` has the nodes for which the message was queued.
        """
        check_handler(method, "cast")
        return await to_many(self._named(nodes, name), lambda ref: ref.cast(method, *args, **kwargs))

    def _named(self, nodes: Iterable[NodeId | str], name: str) -> Iterator[tuple[NodeId, Callable[[], Ref[Any]]]]:
        """Yield each node, as the ring knows it, with a function that refers to its actor of that name."""
        if isinstance(nodes, str | NodeId):
            raise UsageError(f"nodes must be a list, for example [{str(nodes)!r}]")
        for node in nodes:
            member = peer_id(self.kernel, node) or self.id
            yield self.ring.get(member.name) or member, partial(self.ref, GenServer, name, on=node)
