"""Where a client finds members, and the cookie for them."""

import os
from collections.abc import Iterable, Sequence
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from clusterkit.core.identity import NodeId
from clusterkit.disk.local_group import running_groups, running_nodes
from clusterkit.errors import ConfigError, NodeDown
from clusterkit.gossip.discovery import Seeds, check_seeds, find_addresses
from clusterkit.gossip.group import Group
from clusterkit.runtime import in_thread, rng
from clusterkit.transport.racing import Address
from clusterkit.transport.secret_files import find_cookies, has_cookies
from clusterkit.wire.proof import prepare_cookies

Cookie = str | bytes | Sequence[str | bytes]


class Candidates(NamedTuple):
    """The addresses to try, in order, and the keys to prove."""

    addresses: list[Address]
    keys: tuple[bytes, ...]


def unreachable(message: str) -> NodeDown:
    """Return the error for a client that has no member to talk to."""
    return NodeDown(message, reason="unreachable")


class Target:
    """The first argument of `connect`, with its seeds and its cookie. Raises `ConfigError` for invalid ones."""

    def __init__(self, target: str | Iterable[str], seeds: Seeds, cookie: Cookie | None) -> None:
        is_group = isinstance(target, str) and "@" not in target and ":" not in target
        if seeds and not is_group:
            raise ConfigError("seeds= is for a group, as in connect('shop', seeds=[...]): list all addresses first")
        if not isinstance(target, Iterable) or isinstance(target, bytes):
            raise ConfigError(f"connect takes the name of a group, an address or a list of them, not {target!r:.80}")
        group = Group.of(str(target), seeds, os.environ) if is_group else None
        self.group = group.name if group else ""
        self._seeds = group.seeds if group else check_seeds([target] if isinstance(target, str) else target)
        if group is None and not self._seeds:
            raise ConfigError("connect got an empty list: give at least one address, such as '10.0.0.1:7022'")
        if cookie is None and has_cookies(os.environ):
            cookie = find_cookies(os.environ)
        if cookie is None and self._seeds:
            raise ConfigError(f"no cookie for {self}: give connect(..., cookie=...), or set CLUSTERKIT_COOKIE")
        self._keys = () if cookie is None else prepare_cookies(cookie)

    @property
    def has_seeds(self) -> bool:
        """Whether members may be on other machines."""
        return bool(self._seeds)

    def __str__(self) -> str:
        if self.group or callable(self._seeds):
            return f"group {self.group!r}"
        return f"the cluster at {', '.join(self._seeds)}"

    async def find(self, members: Sequence[str]) -> Candidates:
        """Look for members now. ``members`` are those that an earlier connection has named. Raises `NodeDown`."""
        local, cookie = await in_thread(partial(running_nodes, self.group)) if self.group else ([], b"")
        rng("client").shuffle(local)  # so that the clients of a machine spread over its workers
        if not self._seeds:
            if not local:
                raise unreachable(await self._nothing_runs())
            return Candidates(_parsed(local), self._keys or prepare_cookies(cookie))
        found = await find_addresses(self._seeds)
        addresses = [*_parsed(local), *((seed.host, seed.port) for seed in found.addresses), *_parsed(members)]
        if not addresses:
            reasons = "; ".join(f"{seed}: {why}" for seed, why in found.failed.items()) or "it has no seeds"
            raise unreachable(f"no address of {self} is known: {reasons}")
        return Candidates(list(dict.fromkeys(addresses)), self._keys)

    async def _nothing_runs(self) -> str:
        others = await in_thread(running_groups)
        hint = f" (running groups: {', '.join(others)})" if others else ""
        return (
            f"no member of {self} runs on this machine for this user{hint}."
            f" Start one with Node({self.group!r}), or give seeds= and a cookie for other machines"
        )


def _parsed(members: Iterable[str]) -> list[Address]:
    addresses = []
    for member in members:
        with suppress(ConfigError):  # a member whose address is not known yet
            node = NodeId.parse(member)
            addresses.append((node.host, node.port))
    return addresses
