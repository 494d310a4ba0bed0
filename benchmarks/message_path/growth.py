"""How the costs of one node grow with its peers, its actors and the messages that it has handled.

    python -m benchmarks.message_path.growth [ring] [actors] [messages]

Memory is read from ``/proc``, so it needs Linux. Each curve runs in a new process, which has no freed memory to reuse.
"""

import argparse
import asyncio
import logging
import os
import resource
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from dataclasses import replace

from benchmarks.message_path.calls import COOKIE, Echo, cluster, measure_calls
from benchmarks.side_by_side import machine, markdown
from clusterkit import Config, Node
from clusterkit.config import Timers
from clusterkit.runtime import memory

PEERS, MEMBERS = (1, 4, 16, 64), (8, 32, 128)
CALLERS, PER_PROCESS = 64, 16
# Members that share a few cores answer late. They probe as often as ever, but do not give each other up.
CONFIG = Config(
    watchdog=None,
    call_timeout=60.0,
    drain_timeout=60.0,
    connect_timeout=30.0,
    proof_timeout=30.0,
    handshake_timeout=30.0,
    timers=Timers(probe_timeout=10.0, indirect_timeout=12.0, suspicion_least=30.0, suspicion_most=60.0),
)
PROGRAM = (sys.executable, "-m", "benchmarks.message_path.growth")


# -- peers and members


async def host(seed: str) -> None:
    """Start a member for each name on stdin; exit without a goodbye at its end."""
    async with AsyncExitStack() as nodes:
        while name := (await asyncio.to_thread(sys.stdin.readline)).strip():
            node = await nodes.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=CONFIG))
            await node.start(Echo(), name="echo")
            await node.ring.join("bench", seeds=[seed], timeout=60.0)
            async with asyncio.timeout(60.0):  # one join at a time, or the handshakes pile up
                while sum(link.open for link in node.kernel.links) < len(node.ring.members) - 1:
                    await asyncio.sleep(0.01)
            print(flush=True)
        os._exit(0)


async def add_peer(node: Node, number: int, hosts: list[asyncio.subprocess.Process]) -> None:
    """Let one more member join, in a new process if the last one is full."""
    if number % PER_PROCESS == 0:
        command = (*PROGRAM, "--host", node.id.address)
        hosts.append(await asyncio.create_subprocess_exec(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
    process = hosts[-1]
    assert process.stdin is not None
    assert process.stdout is not None
    process.stdin.write(f"peer{number}\n".encode())
    if not await process.stdout.readline():
        raise RuntimeError(f"peer{number} did not join")


async def calls_to(node: Node, peers: int) -> tuple[str, ...]:
    """Call all peers for a second. The p99 is that of the median peer."""
    refs = [node.ref(Echo, "echo", on=f"peer{number}") for number in range(peers)]
    await asyncio.sleep(1.0)
    before = time.process_time()
    rows = await asyncio.gather(*(measure_calls(ref, CALLERS // peers, 64, 1.0) for ref in refs))
    used, rate = time.process_time() - before, sum(row["rate"] for row in rows)
    p99 = sorted(row["p99"] for row in rows)[peers // 2]
    return str(peers), f"{rate:,.0f}", f"{p99 / 1e3:.1f}", f"{used / rate * 1e6:.0f}"


async def idle(node: Node) -> tuple[str, ...]:
    """Do nothing. The quietest three seconds count, because the news of the joins takes a while to pass."""
    used = []
    for _ in range(2 + len(node.ring.alive) // 40):
        before = time.process_time()
        await asyncio.sleep(3.0)
        used.append((time.process_time() - before) / 3.0)
    return str(len(node.ring.alive)), f"{min(used) * 100:.2f}"


async def ring() -> str:
    """Grow one ring, and measure on the way."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * PER_PROCESS * max(MEMBERS)), hard))
    busy, resting = [], []
    hosts: list[asyncio.subprocess.Process] = []
    async with Node(
        "measured@127.0.0.1:0", cookie=COOKIE, config=replace(CONFIG, watchdog=1.0, drain_timeout=1.0)
    ) as node:
        await node.ring.join("bench")
        try:
            for peers in range(1, max(MEMBERS)):
                await add_peer(node, peers - 1, hosts)
                if peers in PEERS:
                    busy.append(await calls_to(node, peers))
                if peers + 1 in MEMBERS:
                    resting.append(await idle(node))
        finally:
            logging.disable()  # of the peers that vanish
            for process in hosts:
                process.kill()
            await asyncio.gather(*(process.wait() for process in hosts))
    head = ("peers", "calls a second", "p99 of the median peer, ms", "its CPU for a call, us")
    return markdown(head, busy) + "\n\n" + markdown(("members alive", "its idle CPU, %"), resting)


# -- actors and messages


async def actors() -> str:
    """Start more and more actors on one node, and stop them all."""
    rows, running = [], 0
    async with Node("alone@127.0.0.1:0", cookie=COOKIE, config=CONFIG) as node:
        empty, used = memory(), 0.0
        for count in (1_000, 10_000, 100_000):
            before = time.process_time()
            for _ in range(count - running):
                await (await node.start(Echo())).call(Echo.counted)
            running, used = count, used + time.process_time() - before
            rows.append([f"{count:,}", f"{(memory() - empty) / count:,.0f}", f"{used / count * 1e6:.0f}", ""])
        before = time.process_time()
    rows[-1][-1] = f"{(time.process_time() - before) / running * 1e6:.0f}"
    return markdown(("actors", "bytes each", "CPU to start and call one, us", "to stop one, us"), rows)


async def messages() -> str:
    """Send a million messages, half of them calls."""
    rows, payload = [], bytes(64)
    async with cluster("asyncio") as echo:

        async def send() -> None:
            for _ in range(2_500):
                await echo.cast(Echo.note, payload)
                await echo.call(Echo.echo, payload)

        for sent in range(250_000, 1_000_001, 250_000):
            await asyncio.gather(*(send() for _ in range(50)))
            rows.append((f"{sent:,}", f"{memory() / 1e6:.1f}", f"{await echo.call(Echo.resident) / 1e6:.1f}"))
    return markdown(("messages", "sender, MB", "receiver, MB"), rows)


CURVES = {"ring": ring, "actors": actors, "messages": messages}


def measure(curve: str) -> str:
    """Return the table of one curve."""
    return subprocess.check_output([*PROGRAM, "--here", curve], text=True).strip()


def main() -> None:
    """Read the arguments and run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("curves", nargs="*", default=CURVES)
    parser.add_argument("--host", help=argparse.SUPPRESS)
    parser.add_argument("--here", choices=CURVES, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.host:
        asyncio.run(host(options.host))
    elif options.here:
        print(asyncio.run(CURVES[options.here]()))
    else:
        print(machine(), *map(measure, options.curves), sep="\n\n")


if __name__ == "__main__":
    main()
