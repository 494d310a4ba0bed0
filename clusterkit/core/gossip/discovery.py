"""Seeds as users write them, and the settings in environment variables.

==========================  ====================================================
``host:port``               one address
``name@host:port``          one address, and the node that must answer there
``dns+tcp://host:port``     all addresses (A and AAAA records) of a host name
==========================  ====================================================

Seeds are a sequence of these, or a sync or async callable that returns one. Callables are called, and host
names resolved, again in each round. A sync callable runs on the event loop and must not block.

A malformed seed raises an error immediately (`check_seeds`). A failure during a round (a callable that raises, a
name that does not resolve) is reported for that seed, and does not affect the others (`find_addresses`).
"""

import asyncio
import inspect
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from typing import NamedTuple, TypeAlias

from clusterkit import runtime
from clusterkit.base.identity import NodeId, check_name, parse_host_port
from clusterkit.core.gossip.replication.frames import HORIZON
from clusterkit.core.gossip.seed_table import DNS_SCHEME, SeedAddress
from clusterkit.errors import AddressError, ConfigError
from clusterkit.runtime.cancellation import Observed, is_cancelled

NodeLike: TypeAlias = NodeId | str
Seeds: TypeAlias = Iterable[str] | Callable[[], Iterable[str] | Awaitable[Iterable[str]]]

MAX_SEED_ADDRESSES = 256  # a full mesh has no more members, and one that answers is enough
_CALLABLE = "seeds()"  # the key under which its failures are reported


def name_of(node: NodeLike) -> str:
    """Return the name of a member, given as `NodeId`, ``name``, or ``name@host:port``.

    >>> name_of("foo@127.0.0.1:7022")
    'foo'
    """
    if isinstance(node, NodeId):
        return node.name
    if not isinstance(node, str):
        raise ConfigError(f"a member must be given as a str or a NodeId, not {node!r}")
    return node.partition("@")[0]


def parse_node(node: NodeLike) -> NodeId:
    """Return a node with an address that can be dialled."""
    parsed = node if isinstance(node, NodeId) else NodeId.parse(node)
    if not parsed.port:
        raise ConfigError(f"{node}: port 0 cannot be dialled")
    check_member_name(parsed.name)
    return parsed


def check_member_name(name: str) -> str:
    """Return the name, or raise `ConfigError` if it is `HORIZON`.

    Each restart of a member with that name would raise the ring's horizon (R14 in docs/contributing/wire.md).
    """
    if name == HORIZON:
        raise ConfigError(f"the node name {name!r} is reserved for the ring's own records: choose another name")
    return name


@dataclass(frozen=True, slots=True)
class Seed:
    """One parsed seed.

    >>> parse_seed("dns+tcp://members.example:7022")
    Seed(text='dns+tcp://members.example:7022', name=None, host='members.example', port=7022, many=True)
    """

    text: str
    name: str | None
    """The node that must answer there; None if any node may."""
    host: str
    port: int
    many: bool = False
    """Whether to dial all addresses of the host."""


class GroupContacts(NamedTuple):
    """How the node of a group finds the other nodes, besides its seeds."""

    name: str
    workers: Seeds
    """The other workers on this machine."""
    unmet: Callable[[], Collection[str]] = tuple
    """Returns the workers that were running before this node, and that this node has not met."""
    has_others: bool = False
    """Whether other workers were found when this node started."""


@dataclass(frozen=True, slots=True)
class FoundSeeds:
    """The result of one round: addresses, and the failures by seed (or ``seeds()``, for the callable)."""

    addresses: tuple[SeedAddress, ...] = ()
    failed: Mapping[str, str] = field(default_factory=dict)
    error: Exception | None = field(default=None, compare=False)
    """The exception that the callable raised, if any."""


def parse_seed(text: str) -> Seed:
    """Parse one seed; raises `AddressError`, or `ConfigError` if it is not a str.

    >>> parse_seed("foo@[fe80::1%eth0]:7022").host
    'fe80::1%eth0'
    """
    if not isinstance(text, str):
        raise ConfigError(f"a seed must be a str like '127.0.0.1:7022', not {type(text).__name__}: {text!r}")
    many = text.startswith(DNS_SCHEME)
    if not many and "://" in text:
        raise AddressError(f"seed {text!r}: unknown scheme; use host:port, or {DNS_SCHEME}host:port")
    if "@" in text and not many:
        node = NodeId.parse(text)
        seed = Seed(text, node.name, node.host, node.port)
    else:
        seed = Seed(text, None, *parse_host_port(text.removeprefix(DNS_SCHEME), whole=text), many)
    if not seed.port:
        raise AddressError(f"seed {text!r}: port 0 cannot be dialled")
    return seed


def parse_peer(node: NodeLike) -> Seed:
    """Parse the address of a node to meet; raises `AddressError`."""
    try:
        return parse_seed(str(node))
    except AddressError:
        if isinstance(node, (NodeId, str)):
            raise
    raise AddressError(f"an address is a str like 'host:port', or a node's `id`, not {type(node).__name__}: {node!r}")


def check_seeds(seeds: Seeds) -> Seeds:
    """Return a callable unchanged, and other seeds as a checked tuple; raises the errors of `parse_seed`."""
    if callable(seeds):
        return seeds
    return tuple(parse_seed(seed).text for seed in _listed(seeds))


def _listed(seeds: object) -> list[str]:
    if isinstance(seeds, (str, bytes)):
        raise ConfigError(f"seeds must be a list of addresses, not one {type(seeds).__name__}: [{seeds!r}]")
    if not isinstance(seeds, Iterable):
        raise ConfigError(f"seeds must be a list of addresses, or a callable that returns one, not {seeds!r}")
    return list(seeds)


# -- resolving


async def find_addresses(seeds: Seeds, timeout: float = 5.0) -> FoundSeeds:
    """Return the addresses to dial now, each once, in the order of the seeds; raises nothing.

    The callable, and then the resolver, get up to ``timeout`` seconds each. Returns at most
    `MAX_SEED_ADDRESSES` addresses; the rest is reported as failed.
    """
    failed: dict[str, str] = {}
    written, error = await _asked(seeds, timeout, failed)
    parsed = _parsed(written, failed)
    found: dict[tuple[str | None, str, int], SeedAddress] = {}
    for address in await _resolved(parsed, timeout, failed):
        if len(found) < MAX_SEED_ADDRESSES or address[1:] in found:
            found.setdefault(address[1:], address)
        else:
            failed.setdefault(address.text, f"more than {MAX_SEED_ADDRESSES} addresses: the rest is not dialled")
    return FoundSeeds(tuple(found.values()), failed, error)


async def _asked(seeds: Seeds, timeout: float, failed: dict[str, str]) -> tuple[list[str], Exception | None]:
    try:
        async with asyncio.timeout(timeout) as limit:
            return _listed(await Observed(_returned(seeds)) if callable(seeds) else seeds), None
    except asyncio.CancelledError as error:
        if is_cancelled(error):
            raise
        failed[_CALLABLE] = "it awaited something that was cancelled"
    except Exception as error:  # noqa: BLE001 - the user's code may raise anything, and the next round tries again
        late = isinstance(error, TimeoutError) and limit.expired()
        failed[_CALLABLE] = f"no answer in {timeout:g} s" if late else _said(error)
        return [], None if late else error
    return [], None


async def _returned(ask: Callable[[], Iterable[str] | Awaitable[Iterable[str]]]) -> Iterable[str]:
    answer = ask()
    return await answer if inspect.isawaitable(answer) else answer


def _said(error: Exception) -> str:
    if isinstance(error, ConfigError):
        return str(error)
    return f"raised {type(error).__name__}: {error}" if str(error) else f"raised {type(error).__name__}"


def _parsed(written: list[str], failed: dict[str, str]) -> list[Seed]:
    seeds: dict[str, Seed] = {}
    for text in written:
        try:
            seed = parse_seed(text)
            seeds.setdefault(seed.text, seed)
        except ConfigError as error:
            failed[str(text)] = str(error)
    return list(seeds.values())


async def _resolved(seeds: list[Seed], timeout: float, failed: dict[str, str]) -> list[SeedAddress]:
    answers: dict[str, list[tuple[str, int]]] = {}
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout), asyncio.TaskGroup() as group:
            for seed in seeds:
                if seed.many:
                    group.create_task(_look_up(seed, answers, failed))
    late = [seed for seed in seeds if seed.many and seed.text not in answers | failed]
    failed |= {seed.text: f"{seed.host!r} was not resolved in {timeout:g} s" for seed in late}
    return [
        SeedAddress(seed.text, seed.name, host, port)
        for seed in seeds
        for host, port in (answers.get(seed.text, []) if seed.many else [(seed.host, seed.port)])
    ]


async def _look_up(seed: Seed, answers: dict[str, list[tuple[str, int]]], failed: dict[str, str]) -> None:
    try:
        if found := await runtime.resolve(seed.host, seed.port):
            answers[seed.text] = found
        else:
            failed[seed.text] = f"{seed.host!r} has no address"
    except OSError as error:
        failed[seed.text] = f"{seed.host!r} does not resolve: {error.strerror or error}"


# -- the environment


def read_ring(environ: Mapping[str, str]) -> str | None:
    """Return CLUSTERKIT_RING, or None if it is empty. Raises `ConfigError` with the variable's name."""
    if ring := environ.get("CLUSTERKIT_RING", "").strip():
        return _checked("CLUSTERKIT_RING", ring, lambda text: check_name(text, "ring id"))
    return None


def read_seeds(environ: Mapping[str, str]) -> tuple[str, ...]:
    """Return the seeds in CLUSTERKIT_SEEDS. Raises `AddressError` with the variable's name.

    >>> read_seeds({"CLUSTERKIT_SEEDS": "10.0.0.1:7022, b@10.0.0.2:7022"})
    ('10.0.0.1:7022', 'b@10.0.0.2:7022')
    """
    listed = environ.get("CLUSTERKIT_SEEDS", "").split(",")
    return tuple(_checked("CLUSTERKIT_SEEDS", seed.strip(), parse_seed) for seed in listed if seed.strip())


def _checked(name: str, text: str, read: Callable[[str], object]) -> str:
    try:
        read(text)
    except ConfigError as error:
        raise type(error)(f"{name}: {error}") from error.__cause__
    return text
