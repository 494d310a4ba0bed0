"""Finds this machine's name, and the address at which another machine can reach it."""

import socket
import struct
import sys
from contextlib import suppress

from clusterkit.base.identity import is_loopback

_NOWHERE = ("192.0.2.1", "2001:db8::1")  # reserved for documentation, so only a default route leads there
_INTERFACE_ADDRESS = 0x8915 if sys.platform == "linux" else 0xC0206921  # SIOCGIFADDR


def host_name() -> str:
    """Return the name of this machine, or of its container."""
    return socket.gethostname()


def address_towards(host: str, port: int) -> str:
    """Return this machine's source address for a destination, without sending. Raises `OSError` if there is no route.

    >>> address_towards("127.0.0.1", 7022)
    '127.0.0.1'
    """
    family, kind, protocol, _, address = socket.getaddrinfo(
        host, port, type=socket.SOCK_DGRAM, flags=socket.AI_NUMERICHOST
    )[0]
    with socket.socket(family, kind, protocol) as probe:
        probe.connect(address)  # a datagram socket only looks up the route
        return str(probe.getsockname()[0])


def outward_ipv6_address() -> str:
    """Return this machine's address on its default route for IPv6; empty if it has none. Nothing is sent."""
    with suppress(OSError):
        return address_towards(_NOWHERE[1], 9)
    return ""


def outward_address() -> str:
    """Return this machine's address on its default route, or else on its first interface; empty if it has none.

    Nothing is sent.
    """
    for host in _NOWHERE:
        with suppress(OSError):
            return address_towards(host, 9)
    with suppress(OSError, ImportError), socket.socket(type=socket.SOCK_DGRAM) as probe:
        import fcntl  # noqa: PLC0415 - POSIX only

        for _, name in socket.if_nameindex():
            with suppress(OSError):
                reply = fcntl.ioctl(probe, _INTERFACE_ADDRESS, struct.pack("256s", name.encode()))
                if not is_loopback(address := socket.inet_ntoa(reply[20:24])):
                    return address
    return ""
