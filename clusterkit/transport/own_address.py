"""Finds this machine's name, and the address at which another machine can reach it."""

import socket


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
