"""A loopback port that refuses connections. It stays bound until this process exits, so no other program can take it."""

import atexit
import socket

_bound = socket.socket()
_bound.bind(("127.0.0.1", 0))
atexit.register(_bound.close)

DEAD_PORT: int = _bound.getsockname()[1]
DEAD_ADDRESS = f"127.0.0.1:{DEAD_PORT}"
