"""A cold start of a large ring: all members join at the same moment, with default settings.

    python -m benchmarks.scale                 # 16, 32 and 64 members; about a minute
    python -m benchmarks.scale 128 --no-serve

Eight members share a process, and all join through one seed. The ring is complete when every member has a connection to
every other. It is serving when every member has also written to a store, changed an actor by key and published to a topic.
"""

import argparse
import asyncio
import json
import sys
import time
from asyncio.subprocess import DEVNULL, PIPE, Process
from contextlib import AsyncExitStack
from typing import Any

from benchmarks.servers import process
from benchmarks.side_by_side import machine, markdown

PER_PROCESS = 8
TIMEOUT = 180.0  # seconds for each phase


async def ask(host: Process, *command: object) -> Any:
    """Have a host run a command, and return its result."""
    assert host.stdin is not None
    assert host.stdout is not None
    host.stdin.write(json.dumps(command).encode() + b"\n")
    async with asyncio.timeout(TIMEOUT):
        return json.loads(await host.stdout.readline())


async def cold_start(members: int, *, serve: bool) -> list[str]:
    """Start a ring, and return its row of the table."""
    async with AsyncExitStack() as stack:
        hosts = {}
        for first in range(0, members, PER_PROCESS):
            started = process(sys.executable, "-m", "benchmarks.scale.host", stdin=PIPE, stdout=PIPE, stderr=DEVNULL)
            numbers = range(first, min(first + PER_PROCESS, members))
            hosts[await stack.enter_async_context(started)] = [f"m{number}" for number in numbers]
        addresses = await asyncio.gather(*(ask(host, "open", names) for host, names in hosts.items()))

        async def on_all(*command: object) -> list[Any]:
            return await asyncio.gather(*(ask(host, *command) for host in hosts))

        start = time.monotonic()
        await on_all("join", [addresses[0]["m0"]])
        await on_all("until_alive", members)
        complete, serving = f"{time.monotonic() - start:.1f}", ""
        if serve:
            await on_all("serve")
            serving = f"{time.monotonic() - start:.1f}"
        down = {name for names in await on_all("declared_down") for name in names}
        return [str(members), complete, serving, str(len(down))]


def main() -> None:
    """Read the arguments and print the table."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("members", type=int, nargs="*", default=[16, 32, 64])
    parser.add_argument("--no-serve", action="store_true", help="stop when the ring is complete")
    options = parser.parse_args()
    rows = [asyncio.run(cold_start(members, serve=not options.no_serve)) for members in options.members]
    print(machine())
    print(markdown(("members", "complete, s", "serving, s", "wrongly declared down"), rows))


if __name__ == "__main__":
    main()
