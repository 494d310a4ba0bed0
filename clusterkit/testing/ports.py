"""A port that stays a process's own while that is dead: no other program gets it in the meantime."""

import socket
import sys

AVAILABLE = sys.platform == "linux"
"""Elsewhere a program cannot listen at a port that another socket is bound to."""


def hold_port(host: str = "127.0.0.1") -> socket.socket:
    """Bind a free port. Until the socket is closed, only programs that ask for this port can listen at it, as nodes do.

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
