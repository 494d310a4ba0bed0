"""What keeps a library from a host name: busy default threads, and an address that never answers."""

import asyncio
import socket
import threading
from contextlib import ExitStack, asynccontextmanager, contextmanager

SILENT = "127.0.0.2"


def set_records(monkeypatch, name, addresses):
    """Make ``name`` resolve to what ``addresses()`` returns at each look-up."""
    look_up = socket.getaddrinfo

    def from_records(host, port, family=0, type=0, proto=0, flags=0):  # noqa: A002 - the standard signature
        is_ours = host in (name, name.encode()) and not flags & socket.AI_NUMERICHOST
        hosts = addresses() if is_ours else [host]
        return [found for one in hosts for found in look_up(one, port, family, type, proto, flags)]

    monkeypatch.setattr(socket, "getaddrinfo", from_records)


@contextmanager
def silent_address(port):
    """Listen at `SILENT` with a full queue, so that no further attempt to connect is answered."""
    with ExitStack() as stack:
        stack.enter_context(socket.create_server((SILENT, port), backlog=0))
        for _ in range(4):
            queued = stack.enter_context(socket.socket())
            queued.setblocking(False)
            queued.connect_ex((SILENT, port))
        yield


@asynccontextmanager
async def busy_threads():
    """Fill the default threads of the running loop. The block gets an event that frees them."""
    done = threading.Event()
    work = [asyncio.get_running_loop().run_in_executor(None, done.wait) for _ in range(40)]
    try:
        yield done
    finally:
        done.set()
        await asyncio.gather(*work)
