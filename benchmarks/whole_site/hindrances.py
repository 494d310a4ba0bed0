"""A slow disk and a distant server, on a machine that has neither."""

import asyncio
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

_SLOW_SYNC = """
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>
static void delay(void) {
    struct timespec left = {DELAY / 1000000, DELAY % 1000000 * 1000};
    while (nanosleep(&left, &left)) {}  /* a signal must not shorten it */
}
int fsync(int file) { delay(); return syscall(SYS_fsync, file); }
int fdatasync(int file) { delay(); return syscall(SYS_fdatasync, file); }
"""


def slow_sync(folder: Path, seconds: float) -> dict[str, str]:
    """Return the environment variables with which each sync of a program takes longer. Needs a C compiler."""
    library = str(folder / "slow_sync.so")
    command = ["cc", "-shared", "-fPIC", f"-DDELAY={round(seconds * 1e6)}", "-o", library, "-x", "c", "-"]
    subprocess.run(command, input=_SLOW_SYNC, text=True, check=True, umask=0o022)  # a server may have another user
    return {"LD_PRELOAD": library}


class _End(asyncio.Protocol):
    """One connection of a relay. What it receives goes to the other one, ``delay`` seconds later."""

    def __init__(self, delay: float) -> None:
        self.delay = delay
        self.other: Any = None

    def data_received(self, data: bytes) -> None:
        if self.delay:
            asyncio.get_running_loop().call_later(self.delay, self._pass_on, data)
        else:
            self._pass_on(data)

    def _pass_on(self, data: bytes) -> None:
        if not self.other.is_closing():
            self.other.write(data)

    def connection_lost(self, _: Exception | None) -> None:
        asyncio.get_running_loop().call_later(self.delay, self.other.close)


@asynccontextmanager
async def distant(port: int, round_trip: float) -> AsyncIterator[int]:
    """Yield a port that leads to another one. Requests take the whole delay, since timers count in milliseconds."""

    async def relay(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        requests, answers = _End(round_trip), _End(0.0)
        answers.other = client = writer.transport
        writers.append(writer)  # collecting it would close the connection
        answers.other.pause_reading()
        requests.other, _end = await asyncio.get_running_loop().create_connection(lambda: answers, "127.0.0.1", port)
        client.set_protocol(requests)
        answers.other.resume_reading()

    writers: list[asyncio.StreamWriter] = []
    server = await asyncio.start_server(relay, "127.0.0.1", 0)
    try:
        yield server.sockets[0].getsockname()[1]
    finally:
        server.close()
        for writer in writers:
            writer.close()
