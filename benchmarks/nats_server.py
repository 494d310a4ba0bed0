"""The program nats-server, from Debian."""

import shutil
import sys


def nats_server() -> str:
    """Find the program, or say how to get it."""
    path = shutil.which("nats-server")
    if path is None:
        sys.exit("no nats-server on this machine: apt-get install nats-server")
    return path


def nats_options(port: int) -> list[str]:
    """Options of a server that listens on the loopback alone.

    >>> nats_options(4222)
    ['--addr', '127.0.0.1', '--port', '4222']
    """
    return ["--addr", "127.0.0.1", "--port", str(port)]
