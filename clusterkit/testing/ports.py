"""Reserves a port for a process, so that no other program gets it while that process is down."""

import socket
import sys

AVAILABLE = sys.platform == "linux"
"""On other systems, a program cannot listen on a port that another socket is bound to."""


def hold_port(host: str = "127.0.0.1") -> socket.socket:
    """Bind a free port. Until the socket is closed, only programs that ask for exactly this port can listen on it.

    >>> with hold_port() as held:
    ...     held.getsockname()[0]
    '127.0.0.1'
    """
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    try:
        held.bind((host, 0))
    except BaseException:
        held.close()
        raise
    return held
