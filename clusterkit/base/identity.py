"""The identity of a node: its name, address and incarnation.

The name is unique in the ring, and other nodes dial the address. The incarnation (the *boot* field in
docs/contributing/wire.md) is different for each run of the process, so a restarted node counts as a new node with the same
name.
"""

import re
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import IPv6Address, ip_address
from typing import Self

from clusterkit.base.text import quoted
from clusterkit.errors import AddressError, ConfigError

NAME = re.compile(r"[A-Za-z0-9._-]{1,64}")
_EPOCH_MS = 1_577_836_800_000  # 2020-01-01 UTC: 42 bits of milliseconds last until 2159
_CHANCE_BITS = 22
_AUTOMATIC = 0x3FFFF0  # the low bits that mark the fence of an automatic removal


def check_name(name: str, what: str = "node name") -> str:
    """Return ``name`` if it is valid. Otherwise raise a `ConfigError` that says what is wrong with it."""
    if not isinstance(name, str):
        raise ConfigError(f"{what} must be a str, not {type(name).__name__}: {quoted(name)}")
    if NAME.fullmatch(name):
        return name
    if not name:
        raise ConfigError(f"{what} is empty: it needs 1 to 64 of A-Z a-z 0-9 . _ -")
    if len(name) > 64:
        raise ConfigError(f"{what} has {len(name)} characters, the maximum is 64: {quoted(name)}")
    bad = next(char for char in name if not NAME.fullmatch(char))
    raise ConfigError(f"{what} {name!r} has {bad!r} in it: allowed are A-Z a-z 0-9 . _ -")


def draw_incarnation(wall_ms: int, chance: int, after: int = 0) -> int:
    """Draw the incarnation of a new run: time in the high 42 bits, random bits in the low 22.

    ``wall_ms`` is the Unix time in milliseconds, and ``chance`` is a random number for the low bits. Whatever the
    clock says, the result is greater than ``after``, a known earlier incarnation.

    >>> draw_incarnation(1_577_836_800_005, 7) == (5 << 22) | 7
    True
    >>> draw_incarnation(0, 7, after=(9 << 22) | 1) == (10 << 22) | 7
    True
    """
    high = max(wall_ms - _EPOCH_MS, (after >> _CHANCE_BITS) + 1, 1)
    if high >> 42:
        raise ConfigError("the known incarnation of this node name is the largest possible: use another name")
    return (high << _CHANCE_BITS) | (chance & ((1 << _CHANCE_BITS) - 1))


def automatic_fence(incarnation: int) -> int:
    """Return the fence that removes an incarnation, marked as automatic rather than requested by an operator.

    The mark is in the random bits, which mean nothing else in a fence, so it travels and is stored with the fence.

    >>> is_automatic_fence(automatic_fence((5 << 22) | 7)), is_automatic_fence((5 << 22) | 7)
    (True, False)
    """
    return incarnation + (_AUTOMATIC - incarnation) % (1 << _CHANCE_BITS)


def is_automatic_fence(fence: int) -> bool:
    """Return whether a fence comes from `automatic_fence`."""
    return fence % (1 << _CHANCE_BITS) == _AUTOMATIC


def is_same_start(one: int, other: int) -> bool:
    """Return whether two incarnations differ only in their random bits. Separate runs also differ in time.

    >>> is_same_start((5 << 22) | 7, (5 << 22) | 8), is_same_start(5 << 22, 6 << 22)
    (True, False)
    """
    return one >> _CHANCE_BITS == other >> _CHANCE_BITS


@lru_cache(1_024)  # gossip checks the address of a member in each message about it
def parse_host_port(text: str, *, whole: str | None = None) -> tuple[str, int]:
    """Read ``host:port``, with an IPv6 host in brackets.

    If ``text`` is part of a longer address, errors quote that address, ``whole``.

    >>> parse_host_port("127.0.0.1:7022")
    ('127.0.0.1', 7022)
    >>> parse_host_port("[::1]:7022")
    ('::1', 7022)
    """
    shown = text if whole is None else whole
    _check_single(text, shown)

    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        if not bracket:
            raise AddressError(f"address {shown!r}: the '[' of the IPv6 host is never closed")
        if not rest.startswith(":"):
            raise AddressError(f"address {shown!r}: no ':port' after ']'")
        port_text = rest[1:]
        if not is_ipv6(host):
            raise AddressError(f"address {shown!r}: {host!r} is not an IPv6 address")
    else:
        host, colon, port_text = text.rpartition(":")
        if not colon:
            raise AddressError(f"address {shown!r}: no port; write host:port, as 127.0.0.1:7022")
        if is_ipv6(host) or is_ipv6(text):
            raise AddressError(f"address {shown!r}: an IPv6 host goes in brackets, as [::1]:7022")
        _check_host(host, shown)

    if not re.fullmatch("[0-9]{1,5}", port_text) or int(port_text) > 65535:
        raise AddressError(f"address {shown!r}: port {port_text!r} is not a number from 0 to 65535")
    return host, int(port_text)


def _check_single(text: str, shown: str) -> None:
    """Reject a URL or a list of addresses with a specific message."""
    if re.search(r"\S\s*[,;]\s*\S|:\d+\s+\S", text):
        raise AddressError(f"address {shown!r}: this is a list of addresses; give each one separately")
    if "://" in text:
        raise AddressError(f"address {shown!r}: this is a URL; write it without scheme and path, as 127.0.0.1:7022")


def is_ipv6(host: str) -> bool:
    """Return whether a host is an IPv6 address, without brackets."""
    if ":" not in host:
        return False
    try:
        IPv6Address(host)
    except ValueError:
        return False
    return True


def _check_host(host: str, shown: str) -> None:
    if not host:
        raise AddressError(f"address {shown!r}: no host before ':'")
    if len(host) > 253 or not re.fullmatch(r"[A-Za-z0-9._-]+", host):
        raise AddressError(f"address {shown!r}: host {host!r} is neither a name nor an IP address")


def is_wildcard(host: str) -> bool:
    """Return whether a host means every address of a machine. A socket can listen on it, but it cannot be dialled.

    >>> [is_wildcard(host) for host in ("0.0.0.0", "::", "127.0.0.1", "::1", "foo.example")]
    [True, True, False, False, False]
    """
    if ":" in host:
        return int(IPv6Address(host)) in {0, 0xFFFF << 32}  # the second is 0.0.0.0 as IPv6 writes it
    return not host.strip("0.")


@lru_cache(1_024)
def is_loopback(host: str) -> bool:
    """Return whether an address can only refer to this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def format_host_port(host: str, port: int) -> str:
    """Write ``host:port``, with brackets around an IPv6 host."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


@dataclass(frozen=True, slots=True, order=True)
class NodeId:
    """One run of one node: its name, address and incarnation (0 if unknown).

    Two ids are equal if all four fields are equal. The hash ring and the ring of members identify nodes by ``name``.
    The incarnation changes when a node restarts, and when it rejoins after it left or was removed.

    >>> node = NodeId.parse("foo@127.0.0.1:7022")
    >>> node.name, node.host, node.port, node.incarnation
    ('foo', '127.0.0.1', 7022, 0)
    >>> str(NodeId("bar", "::1", 7023))
    'bar@[::1]:7023'
    """

    name: str
    host: str
    port: int
    incarnation: int = 0

    _clusterkit_unsendable = (
        "storage takes it only where an annotation names NodeId, as in a field of a @message class; or store its name"
    )

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse ``name@host:port``. Raises an `AddressError` that says what is wrong."""
        if not isinstance(text, str):
            raise AddressError(f"an address is a str like 'name@host:port', not {type(text).__name__}: {text!r}")
        _check_single(text, text)
        name, at, rest = text.partition("@")
        if not at:
            raise AddressError(f"address {text!r}: no '@'; write name@host:port, as foo@127.0.0.1:7022")
        try:
            check_name(name)
        except ConfigError as error:
            raise AddressError(f"address {text!r}: {error}") from error
        return cls(name, *parse_host_port(rest, whole=text))

    @property
    def address(self) -> str:
        """The address that other nodes dial: ``host:port``."""
        return format_host_port(self.host, self.port)

    def with_incarnation(self, incarnation: int) -> Self:
        """Return the same node with another incarnation."""
        return replace(self, incarnation=incarnation)

    def __str__(self) -> str:
        return f"{self.name}@{self.address}"


def check_dialable(node: NodeId) -> None:
    """Raise `AddressError` if a node's host is a wildcard, which other nodes cannot dial."""
    if is_wildcard(node.host):
        raise AddressError(
            f"address {str(node)!r}: other nodes cannot dial {node.host}. Use an address of this machine "
            f"that they can dial, and set the listening address separately: listen={node.address!r}"
        )
