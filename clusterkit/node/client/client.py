"""`connect`: use a cluster without joining it."""

import asyncio
from collections.abc import Generator, Iterable
from contextlib import AsyncExitStack, suppress
from functools import partial
from typing import Any, NamedTuple, Self, TypeVar, cast

from clusterkit.base.checks import Duration
from clusterkit.base.identity import NodeId
from clusterkit.base.misuse import suggests_keywords
from clusterkit.base.redaction import hides_variables
from clusterkit.config import SETTINGS, Config
from clusterkit.core.actors.addressing import named_ref
from clusterkit.core.actors.gen_server import GenServer
from clusterkit.core.actors.ref import Ref
from clusterkit.core.gossip.discovery import Seeds
from clusterkit.core.transport.base import Network
from clusterkit.core.transport.tls import TLS
from clusterkit.errors import ConfigError, NodeDown, UsageError
from clusterkit.jobs import isolation
from clusterkit.jobs.model.constants import STORE
from clusterkit.jobs.producing.queue import JobQueue
from clusterkit.node.client.actors import ClientActors, RelayKernel
from clusterkit.node.client.locks import ClientLocks
from clusterkit.node.client.ring import ClientRing
from clusterkit.node.client.shards import ClientRouter
from clusterkit.node.client.stores import ClientStores
from clusterkit.node.client.target import Cookie, Target, report_member_variables
from clusterkit.node.client.topics import ClientTopics
from clusterkit.node.settings.node import find_network
from clusterkit.runtime import Uninterrupted, now
from clusterkit.services.keyed.actors import Actors
from clusterkit.services.locks.lock import Lock
from clusterkit.services.locks.once import Job
from clusterkit.services.shards.handle import Shards
from clusterkit.services.shards.shard import S, check_shard

A = TypeVar("A", bound=GenServer)


class _Parts(NamedTuple):
    kernel: RelayKernel
    stores: ClientStores
    topics: ClientTopics
    locks: ClientLocks
    actors: ClientActors
    jobs: JobQueue


class ClusterClient:
    """A client of a cluster, as `connect` returns it. Open it with ``async with``, or with ``await`` and `aclose`.

    Its stores, topics, locks and actors have the same classes as on a `Node`. It talks to one member at a time, and
    moves to another when its member stops, leaves the ring, is removed or does not answer.

    It differs from a member in these ways:

    - The connected member is the ``sender`` of the client's messages, keeps the ``history``, and reports failed casts.
    - ``ring`` has only ``find`` and ``range``, which ask the connected member and must be awaited.
    - `Topic.subscribers` and `Actors.owner` raise `UsageError`. `Topic.presence` works.
    - ``publish_nowait`` raises `LinkFull` when `Config.outbox_size` bytes are waiting. If an outage has filled that
      queue, the oldest messages are dropped instead, with a warning.
    - ``locks.free`` revokes the locks of members and of this client, but not the locks of other clients. A client
      cannot admit a voter.
    - Of the operations on all stores, it has only ``store.export``, which fails if its member stops meanwhile.
    """

    def __init__(self, target: Target, network: Network) -> None:
        self.config = target.config
        """The settings of this client."""
        self._target = target
        self._network = network
        self._opened: _Parts | None = None
        self._routers: dict[str, ClientRouter] = {}  # by table
        self._has_begun = False
        self._closing: Uninterrupted[None] | None = None

    def __repr__(self) -> str:
        state = (
            "closed" if self._closing else "not connected" if self._opened is None else f"through {self.member.name}"
        )
        return f"<ClusterClient of {self._target}, {state}>"

    # -- opening and closing

    async def open(self) -> Self:
        """Connect to a member, and return the client.

        Raises `NodeDown` immediately if no member is running, `AuthFailed` for a wrong cookie, `WrongDatabase` if the
        client names another database than the members have, `StoreError` if it cannot use the database that it names,
        and `VersionMismatch` if all members are too old for this client. If a member on this machine is starting or
        does not answer, the client keeps trying for `Config.call_timeout`.
        """
        if self._has_begun:
            raise UsageError(f"{self!r} was opened before: call connect() again")
        self._has_begun = True

        # A test that isolates its jobs sends the client to the test's own node.
        if isolation.current is not None:
            self._target, self._network = isolation.current.way_in()

        kernel = RelayKernel(self._target, self._network, self.config)
        connector = kernel.connector
        try:
            await connector.open()
        except BaseException:
            await Uninterrupted(connector.aclose(), "client/closing").wait()
            self._has_begun = False  # so that `open` may be tried again
            raise

        # The stores need the member's `HelloReply`, so the parts are made only after connecting.
        stores = ClientStores(connector)
        ask = partial(connector.request, "jobs.ask")
        jobs = JobQueue(stores(STORE), max_value=stores.max_value, ask=ask, group=lambda: connector.hello.ring)
        self._opened = _Parts(
            kernel, stores, ClientTopics(connector), ClientLocks(connector), ClientActors(kernel, stores), jobs
        )
        return self

    def __await__(self) -> Generator[Any, None, Self]:
        return self.open().__await__()

    async def __aenter__(self) -> Self:
        return await self.open()

    async def __aexit__(self, *_: object) -> None:
        await self.aclose()

    async def aclose(self, *, drain: bool = True) -> None:
        """Release the locks, end subscriptions and watches, and disconnect. Closing a closed client does nothing.

        With ``drain``, the messages of ``publish_nowait`` are sent first, and a fail-over that is under way finishes
        moving earlier messages to the new member. That takes up to `Config.drain_timeout` seconds.
        """
        if self._opened is not None and not (self._closing and self._closing.task.done()):
            self._opened.kernel.check_loop()
            self._closing = self._closing or Uninterrupted(self._close(self._opened, drain=drain), "client/closing")
            await self._closing.wait()

    async def _close(self, parts: _Parts, *, drain: bool) -> None:
        carrier = parts.kernel.connector.carrier
        async with AsyncExitStack() as steps:
            # These run in reverse order, so the connection is still open while the locks are released.
            for step in (parts.kernel.connector.aclose, parts.stores.aclose, parts.jobs.aclose, parts.locks.aclose):
                steps.push_async_callback(step)
            with suppress(TimeoutError):
                async with asyncio.timeout(self.config.drain_timeout if drain else 0):
                    if carrier.task is not None:  # it may hold casts that no member has any more
                        await asyncio.wait({carrier.task})
                    await parts.topics.flush()
                    if carrier.task is not None:
                        await asyncio.wait({carrier.task})

    @property
    def _parts(self) -> _Parts:
        if self._opened is None:
            raise UsageError("the client is not connected: use `async with clusterkit.connect(...) as client:`")
        return self._opened

    # -- members

    @property
    def member(self) -> NodeId:
        """The member that this client is connected to, or was connected to last."""
        connection = self._parts.kernel.connector.connection
        assert connection is not None
        return connection.member

    async def members(self) -> list[NodeId]:
        """Return the members that are alive, as the connected member sees them."""
        return [NodeId.parse(member) for member in await self._parts.kernel.connector.request("members")]

    @property
    def is_connected(self) -> bool:
        """Whether the client has a member now. Without one, each request waits for a member until its timeout."""
        return self._opened is not None and self._opened.kernel.connector.is_connected

    async def has_lost_members(self, *, is_silence_enough: bool) -> bool:
        """Return whether this client has lost all members, so that its process should become a member itself.

        Without ``is_silence_enough``, the result is True only if the process can start a ring without splitting from
        running members. This method is not part of the public interface.
        """
        if not (is_silence_enough or await self._target.may_start_ring()) or self.is_connected:
            return False
        if self._opened is None:
            return True
        return isinstance(await self._opened.kernel.connector.reconnect(now() + self.config.call_timeout), NodeDown)

    # -- what a node has too

    @property
    def ring(self) -> ClientRing:
        """The owners of keys, as ``node.ring`` finds them: ``await client.ring.find("ada")``."""
        return ClientRing(self._parts.kernel.connector)

    @property
    def store(self) -> ClientStores:
        """Stores, by name, as ``node.store``: ``client.store("carts")`` is a `Store`."""
        return self._parts.stores

    @property
    def topic(self) -> ClientTopics:
        """Topics, by name, as ``node.topic``. The connected member keeps their ``history``."""
        return self._parts.topics

    @property
    def locks(self) -> ClientLocks:
        """The distributed locks of the cluster, by name, and their state, as ``node.locks``."""
        return self._parts.locks

    def actors(self, cls: type[A], *, name: str | None = None) -> Actors[A]:
        """Return the actors of a class by key. They run on the members that have called ``node.actors(cls)``."""
        return self._parts.actors(cls, name=name)

    def shards(self, cls: type[S], name: str) -> Shards[S]:
        """Return the handle of a table. Its handlers run on the members that have called ``node.shards(cls, name)``."""
        check_shard(cls, name)
        kernel = self._parts.kernel
        return Shards(kernel, cls, name, self._routers.setdefault(name, ClientRouter(kernel, name, self.members)))

    @property
    def jobs(self) -> JobQueue:
        """The queue of background jobs, as ``node.jobs`` without ``work`` and ``cron``. Members run the jobs."""
        return self._parts.jobs if isolation.current is None else cast("JobQueue", isolation.current.jobs)

    def ref(self, cls: type[A], name: str, *, on: NodeId | str | None = None) -> Ref[A]:
        """Refer to a named actor on the member ``on``, or by default on whichever member this client is using."""
        return named_ref(self._parts.kernel, cls, name, on)

    def lock(self, name: str, *, timeout: Duration | None = None, shared: bool = False) -> Lock:
        """Hold a lock while a block runs, as `Node.lock` does.

        If the client dies, the lock expires after `Config.lock_lease`.
        """
        return self._parts.locks.lock(name, timeout=timeout, shared=shared)

    def semaphore(self, name: str, size: int, *, timeout: Duration | None = None) -> Lock:
        """Hold one of ``size`` places while a block runs, as `Node.semaphore` does."""
        return self._parts.locks.semaphore(name, size, timeout=timeout)

    def elected(self, name: str) -> Lock:
        """Run a block in one process at a time, as `Node.elected` does."""
        return self._parts.locks.elected(name)

    async def once(self, name: str, job: Job, *, timeout: Duration | None = None, thread: bool | None = None) -> bool:
        """Run a job once in the whole cluster, as `Node.once` does."""
        return await self._parts.locks.once(name, job, timeout=timeout, thread=thread)


@hides_variables
@suggests_keywords(SETTINGS)
def connect(
    target: str | Iterable[str],
    *,
    seeds: Seeds = (),
    cookie: Cookie | None = None,
    tls: TLS | None = None,
    config: Config | None = None,
    network: Network | None = None,
    database: str | None = None,
) -> ClusterClient:
    """Return a client of a running cluster: ``async with clusterkit.connect("shop") as shop``.

    A client holds no data and is not in the ring, so it may come and go at no cost to the members.

    - ``target``: the name of a group, or the address of a member, or a list of addresses.
    - ``seeds``: where members of the group run on other machines. Without it, CLUSTERKIT_SEEDS is read.
    - ``cookie``: the secret of the cluster. Without it, CLUSTERKIT_COOKIE or CLUSTERKIT_COOKIE_FILE is read. A group on
      this machine needs no cookie, unless its members were given one. Addresses and ``seeds`` always need a cookie.
    - ``database``: the members' database. The client refuses members that use another database, and finds the members
      of a group through a SQLite file, or through PostgreSQL with ``Config(discovery="database")``. The default is
      CLUSTERKIT_DATABASE; ``""`` accepts any members.
    - ``tls``, ``config`` and ``network``: as for `Node`, including their variables.

    Raises `ConfigError` for invalid arguments. `ClusterClient.open` lists the errors of connecting.

    A client logs a warning for variables that only a member can apply, such as CLUSTERKIT_STATE_DIR. Whenever it
    reconnects, it reads cookie files and certificates again, and checks the member's database. That check is skipped,
    with a warning, if CLUSTERKIT_DATABASE names a SQLite file that does not exist, as it may when it was meant for a
    server in another folder or container. A client never creates that file.
    """
    client = new_client(target, seeds=seeds, cookie=cookie, tls=tls, config=config, network=network, database=database)
    report_member_variables()
    return client


@hides_variables
def new_client(
    target: str | Iterable[str], *, tls: TLS | None = None, network: Network | None = None, **settings: Any
) -> ClusterClient:
    """Return a client as `connect` does, but without the warning about variables that only a member can apply.

    This is for a process that may become a member later, and will then use those variables.
    """
    if tls is not None and network is not None:
        raise ConfigError("tls and network exclude each other: give the TLS settings to the network")
    found = Target(target, **settings)
    return ClusterClient(found, find_network(network, tls, found.variables))
