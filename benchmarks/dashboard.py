"""The throughput of calls between two members, with the dashboard's page open and closed, in turns.

    python -m benchmarks.dashboard                # 50 seconds; needs chromium

One member calls another from 32 tasks. The dashboard is a third process, and headless Chromium shows its overview. With
fewer than four cores they take CPU time from the members, which a browser on another machine would not. The second row
therefore counts the calls per second of the members' own CPU time, which is the cost to the cluster itself.
"""

import argparse
import asyncio
import itertools
import os
import sys
import tempfile
import time
from asyncio.subprocess import PIPE
from functools import partial
from pathlib import Path

from benchmarks import report
from benchmarks.servers import COOKIE, process, read_line
from benchmarks.side_by_side import rate, take_turns
from clusterkit import GenServer, Node, call
from tests.integration.browser import CHROMIUM, chromium

CALLERS = 32
TURN = 2.0  # seconds; the slowest of the page's requests is repeated this often


class Echo(GenServer):
    """The called actor."""

    @call
    async def echo(self, value: int) -> int:
        """Return the value."""
        return value

    @call
    async def cpu(self) -> float:
        """Return the CPU time of this process."""
        return time.process_time()


async def serve(seed: str) -> None:
    async with Node("server@127.0.0.1:0", cookie=COOKIE) as node:
        await node.start(Echo(), name="echo")
        await node.ring.join("benchmark", seeds=[seed])
        print("ready", flush=True)
        await asyncio.Event().wait()


async def measure(rounds: int, folder: Path) -> str:
    async with Node("caller@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("benchmark")
        port, environment = str(node.id.port), os.environ | {"CLUSTERKIT_COOKIE": COOKIE}
        async with (
            process(
                sys.executable, "-m", "benchmarks.dashboard", "--serve", f"127.0.0.1:{port}", stdout=PIPE
            ) as server,
            process(
                sys.executable, "-m", "clusterkit", "-p", port, "dashboard", stdout=PIPE, env=environment
            ) as served,
            chromium(folder) as browser,
        ):
            await read_line(server)
            url, page = await read_line(served), await browser.open("about:blank", 1280, 900)
            echo = node.ref(Echo, "echo", on="server")

            async def turn(location: str, is_ready: str) -> dict[str, float]:
                await page.do("Page.navigate", url=location)
                await page.until(is_ready)
                await asyncio.sleep(0.3)  # for the browser to finish loading or unloading the page
                numbers, cpu = itertools.count(), time.process_time() + await echo.call(Echo.cpu)
                per_second = await rate(partial(echo.call, Echo.echo), numbers, TURN, callers=CALLERS)
                cpu = time.process_time() + await echo.call(Echo.cpu) - cpu
                return {"wall": per_second, "cpu": next(numbers) / cpu}

            opened = partial(turn, url, "Boolean(document.querySelector('.ring'))")
            turns = await take_turns(
                {"closed": partial(turn, "about:blank", "!document.title"), "open": opened}, rounds
            )
    rows = [
        [title, *turns.of(field).cells("open", "closed")]
        for field, title in (("wall", "calls per second"), ("cpu", "calls per CPU second of the members"))
    ]
    return report.markdown(["", "page open", "page closed", "open / closed"], rows)


def main() -> None:
    parser = report.parser(__doc__, rounds=8)
    parser.add_argument("--serve", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        asyncio.run(serve(options.serve))
    elif CHROMIUM is None:
        sys.exit("this benchmark needs a browser: apt-get install chromium")
    else:
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder:
            table = asyncio.run(measure(options.rounds, Path(folder)))
        report.publish("dashboard", table, options)


if __name__ == "__main__":
    main()
