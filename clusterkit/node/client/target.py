"""Where a client finds members, the cookie for them, and the database that they must have.

A client uses the database to find members, and to check that a member has the same database. The client opens the
database only while it connects, and never creates a SQLite file.
"""

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import aclosing, suppress
from functools import partial
from typing import NamedTuple

from clusterkit.base.identity import NodeId, check_name
from clusterkit.config import Config
from clusterkit.core.disk.local_group import held_slots, running_groups, running_nodes
from clusterkit.core.gossip.discovery import Seeds, check_seeds, find_addresses
from clusterkit.core.gossip.groups.addresses import with_port
from clusterkit.core.transport.racing import Address
from clusterkit.core.wire.proof import prepare_cookies
from clusterkit.errors import ConfigError, NodeDown, NoQuorum, StoreError, WrongDatabase
from clusterkit.node.client.connection import ClientConnection
from clusterkit.node.settings.fields import read_config
from clusterkit.node.settings.node import TLS_NAMES, check_environment, find_cookies, find_database, is_group_name
from clusterkit.node.settings.node import Cookie as Cookie  # noqa: PLC0414 - exported
from clusterkit.node.settings.variables import Variables, warn_of_settings
from clusterkit.runtime import entropy, in_thread, rng
from clusterkit.services.store.limits import pack
from clusterkit.services.store.protocol.operations import KeyOperation
from clusterkit.services.store.protocol.placement import USUAL_COPIES, partition_of, slot_of
from clusterkit.services.store.sql.database import Database
from clusterkit.services.store.sql.opening import open_database
from clusterkit.services.store.sql.records import REMOVE, WRITE, Record
from clusterkit.services.store.sql.secret import read_secret
from clusterkit.services.store.sql.url import DatabaseUrl, PostgresUrl, SqliteUrl

Candidates = dict[Address, tuple[bytes, ...]]
"""The addresses to try, in order, each with the keys to prove there."""

_OF_MEMBERS = {
    "ADDRESS": "a client has no address",
    "LISTEN": "a client does not listen",
    "ADVERTISE": "a client does not listen",
    "STATE_DIR": "a client keeps no state",
}
_PROBES = "clusterkit.probes"  # the store in which a client leaves a key for a moment
_REMOVE_TIMEOUT = 0.5  # seconds


class Recorded(NamedTuple):
    """The members of a ring that have a live record."""

    addresses: list[str]
    """The addresses of the members that this process may dial."""
    secret: bytes | None
    """The secret that belongs to a SQLite database, if it has one."""


def unreachable(message: str) -> NodeDown:
    """Return the error for a client that has no member to talk to."""
    return NodeDown(message, reason="unreachable")


def report_member_variables() -> None:
    """Warn, once in each process, about the variables that only a member can apply."""
    variables = Variables(os.environ)
    for name, reason in _OF_MEMBERS.items():
        variables.reject(name, reason)
    if os.environ.get("CLUSTERKIT_EXPECTED_MACHINES", "").strip():
        warn_of_settings("CLUSTERKIT_EXPECTED_MACHINES is not used: a client never creates a store")


class Target:
    """The arguments of `connect`, completed from the environment. Raises `ConfigError` for invalid ones."""

    def __init__(
        self,
        target: str | Iterable[str],
        seeds: Seeds = (),
        cookie: Cookie | None = None,
        database: str | None = None,
        config: Config | None = None,
    ) -> None:
        if config is not None and not isinstance(config, Config):
            raise ConfigError(f"config is {config!r:.80}: it must be a Config")
        is_group = is_group_name(target)
        if seeds and not is_group:
            raise ConfigError("seeds= is for a group, as in connect('shop', seeds=[...]): list all addresses first")
        if not isinstance(target, Iterable) or isinstance(target, bytes):
            raise ConfigError(f"connect takes the name of a group, an address or a list of them, not {target!r:.80}")

        # A client takes none of the members' variables, and cannot connect at all without the right certificates.
        unneeded = dict.fromkeys((*_OF_MEMBERS, "GROUP", "RING", *TLS_NAMES), True)
        given = {"SEEDS": seeds or not is_group or None, "DATABASE": database}
        check_environment(os.environ, cookie, config, {**unneeded, **given})
        variables = self.variables = Variables(os.environ)
        self.config = read_config(variables.file, os.environ, {}, base=config or Config(), defaults={})
        self.database = find_database(database, variables)

        if is_group:
            self.group, self._seeds = check_name(str(target), "group"), _group_seeds(seeds, variables)
            if variables.get("RING") != self.group:
                variables.reject("RING", f"the ring of a group has the group's name, {self.group!r}")
        else:
            self.group, self._seeds = "", check_seeds([target] if isinstance(target, str) else target)
            variables.reject("RING", "a client that is given addresses uses the ring that it finds there")
            if not self._seeds:
                raise ConfigError("connect got an empty list: give at least one address, such as '10.0.0.1:7022'")
        self._discovers = is_group and self.config.discovery == "database"
        if is_group and isinstance(self.database, SqliteUrl) and self.database.is_for_tests:
            self._seeds, self._discovers = (), False  # they would lead to the real members
        if self._discovers and self.database is None:
            raise ConfigError("discovery='database' needs a database: give database=, or set CLUSTERKIT_DATABASE")

        # The cookie. It may be missing if all members are on this machine, because `find` can read their secret.
        self._cookie = cookie
        cookies, self._cookie_files = find_cookies(cookie, variables)
        if cookies is None and self.has_other_machines:
            raise ConfigError(f"no cookie for {self}: give connect(..., cookie=...), or set CLUSTERKIT_COOKIE")
        self._keys = () if cookies is None else prepare_cookies(cookies)

    @property
    def has_other_machines(self) -> bool:
        """Whether members may be on other machines."""
        return bool(self._seeds) or (self._discovers and isinstance(self.database, PostgresUrl))

    def __str__(self) -> str:
        if self.group or callable(self._seeds):
            return f"group {self.group!r}"
        return f"the cluster at {', '.join(self._seeds)}"

    async def find(self, members: Sequence[str]) -> Candidates:
        """Return the addresses at which members may be running now, each with the cookie keys to use there.

        ``members`` are the addresses that earlier connections have reported.

        Raises `NodeDown` if there is no address to try, and the database's error if the database cannot be read.
        """
        if self._cookie_files is not None and self._cookie_files.are_regular:
            with suppress(ConfigError):  # the files may be in the middle of a rotation
                cookies, _ = await in_thread(partial(find_cookies, self._cookie, self.variables))
                self._keys = prepare_cookies(cookies or ())

        # First come the members on this machine, and then those that the database lists. A cookie that the client was
        # given takes precedence over their own secret.
        local, cookie = await in_thread(partial(running_nodes, self.group)) if self.group else ([], b"")
        recorded = await self._recorded()
        candidates: Candidates = {}
        for listed, secret in ((local, cookie), recorded):
            rng("client").shuffle(listed)  # so that clients spread over the members
            if keys := self._keys or (prepare_cookies(secret) if secret else ()):
                candidates |= {address: keys for address in addresses_of(listed) if address not in candidates}

        # Then come the seeds, and the members that are known from earlier connections.
        if self._seeds:
            found = await find_addresses(self._seeds)
            addresses = [*((seed.host, seed.port) for seed in found.addresses), *addresses_of(members)]
            candidates |= dict.fromkeys(addresses, self._keys)
            if not candidates:
                reasons = "; ".join(f"{seed}: {why}" for seed, why in found.failed.items()) or "it has no seeds"
                raise unreachable(f"no address of {self} is known: {reasons}")

        if not candidates:
            raise unreachable(await self._nothing_found())
        return candidates

    async def _recorded(self) -> Recorded:
        if self.database is not None and self.group and (self._discovers or isinstance(self.database, SqliteUrl)):
            return await recorded_members(self.database, self.group, self.config)
        return Recorded([], None)

    async def check_member(self, connection: ClientConnection, config: Config) -> None:
        """Raise `WrongDatabase` if the client names a database that a member does not use."""
        if self.database is not None:
            await check_database(self.database, connection, config)

    async def has_local_members(self) -> bool:
        """Return whether a member runs on this machine, even one that is starting, stopping or too busy to answer."""
        return bool(self.group) and await in_thread(partial(held_slots, self.group)) > 0

    async def may_start_ring(self) -> bool:
        """Return whether a process that reaches no member can start a ring without splitting from running members.

        Return False if there are seeds, if a member runs on this machine, or if discovery finds members listed in
        PostgreSQL. Members that are only listed in a SQLite file do not count, since a new ring would share that file.
        """
        if self._seeds or await self.has_local_members():
            return False
        return not (self.has_other_machines and (await self._recorded()).addresses)

    async def _nothing_found(self) -> str:
        if await self.has_local_members():
            return f"a member of {self} runs on this machine, but has not announced its address yet"
        if self.has_other_machines:
            return f"{self.database} knows no running member of {self} that this machine can dial"
        others = await in_thread(running_groups)
        hint = f" (running groups: {', '.join(others)})" if others else ""
        return (
            f"no member of {self} runs on this machine for this user{hint}."
            f" Start one with Node({self.group!r}), or give seeds= and a cookie for other machines"
        )


class OneMember(Target):
    """The target of a client that uses only one known member. It reads neither the environment nor a database.

    ``candidates`` is called for each connection, because the member's key changes when its cookie is rotated.
    """

    def __init__(self, description: str, config: Config, candidates: Callable[[], Candidates]) -> None:
        self.config, self.database, self.group = config, None, ""
        self._seeds, self._discovers = (), False
        self._description = description
        self._candidates = candidates

    def __str__(self) -> str:
        return self._description

    async def find(self, members: Sequence[str]) -> Candidates:  # noqa: ARG002 - no other member will do
        """Return the addresses of the member."""
        return self._candidates()


def _group_seeds(seeds: Seeds, variables: Variables) -> Seeds:
    seeds = seeds or [seed for part in (variables.get("SEEDS") or "").split(",") if (seed := part.strip())]
    if isinstance(seeds, Iterable) and not isinstance(seeds, (str, bytes)):
        seeds = [with_port(seed) for seed in seeds]
    return check_seeds(seeds)


def addresses_of(members: Iterable[str]) -> list[Address]:
    """Return the host and port of each member."""
    addresses = []
    for member in members:
        with suppress(ConfigError):  # a member whose address is not known yet
            node = NodeId.parse(member)
            addresses.append((node.host, node.port))
    return addresses


async def recorded_members(url: DatabaseUrl, ring: str, config: Config) -> Recorded:
    """Read the members of a ring from a database. Raises `StoreError`, `NoQuorum`, `StateError` and `ConfigError`."""
    if await _is_missing(url):
        return Recorded([], None)
    async with aclosing(await open_database(url, config)) as database:
        await database.roster.settle_identity(ring)
        records = await database.roster.refresh()
    me = Record.of_this_process(ring, "client", "")
    members = (record for record in records if record.ring == ring)
    addresses = [str(record.node) for record in members if me.can_dial(record) and not me.has_seen_exit(record)]
    if addresses and isinstance(url, SqliteUrl):
        return Recorded(addresses, await in_thread(partial(read_secret, url, None)))
    return Recorded(addresses, None)


async def check_database(url: DatabaseUrl, connection: ClientConnection, config: Config) -> None:
    """Raise `WrongDatabase` unless a member uses this very database, and not a copy of it."""
    if not connection.hello.has_database:
        problem = "has no database"
    elif await _is_missing(url):
        problem = "has another database, because that file does not exist"
    else:
        async with aclosing(await open_database(url, config)) as database:
            for _ in range(2):  # a failover of the database may lose the first probe
                if await _sees_probe(database, connection, config.call_timeout):
                    return
        problem = "has another database, or another copy of it"
    raise WrongDatabase(
        f"this client names {url}, but {connection.member.name} of ring {connection.hello.ring!r} {problem}. Give the client"
        ' the members\' database= or CLUSTERKIT_DATABASE, with an absolute path for SQLite, or database="" to accept'
        " any. If they belong to different sites, such as staging and production, give each site its own group name"
    )


async def _sees_probe(database: Database, connection: ClientConnection, timeout: float) -> bool:
    """Write a new key to ``database``, and return whether the member can read that key."""
    key, version = f"{_PROBES}\0{entropy(16).hex()}", entropy(12)
    read = KeyOperation("get", partition_of(USUAL_COPIES, slot_of(key)), key)
    try:
        await database.execute(WRITE, key.encode(), version, pack(True))
        _, value, *_ = (await connection.request("store.read", (timeout, list(read)), 2 * timeout)).result()
    finally:
        with suppress(NoQuorum, StoreError):  # the key expires
            await database.execute(REMOVE, key.encode(), version, timeout=_REMOVE_TIMEOUT)
    return value is not None


async def _is_missing(url: DatabaseUrl) -> bool:
    return isinstance(url, SqliteUrl) and not await in_thread(url.path.exists)
