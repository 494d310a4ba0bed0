"""How the costs of one node grow with its peers (``ring``) and with its actors (``actors``).

    python -m benchmarks.message_path ring
    python -m benchmarks.message_path actors

For ``ring``, the measured node has its own process and 64 peers, 16 per process. In each turn, 64 callers are spread evenly
over some of those peers. Memory is read from ``/proc``, so ``actors`` needs Linux.
"""

import asyncio
import logging
import os
import resource
import sys
import time
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

from benchmarks import report, servers
from benchmarks.message_path.calls import Echo, measure_calls
from benchmarks.servers import COOKIE
from benchmarks.side_by_side import take_turns
from clusterkit import Config, Node, Ref
from clusterkit.config import Timers
from clusterkit.runtime import memory

PEERS = (1, 64, 16, 4)  # in the order of their turns
CALLERS, PER_PROCESS = 64, 16
ACTORS = 100_000
# Members that share a few cores answer late, so they get long timeouts. They probe as often as usual.
CONFIG = Config(
    watchdog=None,
    call_timeout=60.0,
    drain_timeout=60.0,
    connect_timeout=30.0,
    proof_timeout=30.0,
    handshake_timeout=30.0,
    timers=Timers(probe_timeout=10.0, indirect_timeout=12.0, suspicion_least=30.0, suspicion_most=60.0),
)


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


async def add_peers(stack: AsyncExitStack, node: Node, peers: int) -> list[Ref[Echo]]:
    """Let members join one after another, and return their actors."""
    command = sys.executable, "-m", "benchmarks.message_path.growth", node.id.address
    for number in range(peers):
        if number % PER_PROCESS == 0:
            pipe = asyncio.subprocess.PIPE
            process = await stack.enter_async_context(servers.process(*command, stdin=pipe, stdout=pipe))
        assert process.stdin is not None
        process.stdin.write(f"peer{number}\n".encode())
        await servers.read_line(process)
    return [node.ref(Echo, "echo", on=f"peer{number}") for number in range(peers)]


async def call_peers(peers: list[Ref[Echo]], seconds: float) -> float:
    """Return this process's CPU time per call."""
    used = time.process_time()
    calls = await measure_calls(peers * (CALLERS // len(peers)), 64, seconds)
    return (time.process_time() - used) / calls


async def ring(rounds: int, seconds: float) -> str:
    """Return the table of calls by the number of peers."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 2 * PER_PROCESS * max(PEERS)), hard))
    config = replace(CONFIG, watchdog=1.0, drain_timeout=1.0)
    async with Node("measured@127.0.0.1:0", cookie=COOKIE, config=config) as node, AsyncExitStack() as stack:
        await node.ring.join("bench")
        peers = await add_peers(stack, node, max(PEERS))
        await asyncio.sleep(2.0)  # until the news of the joins has spread
        turns = await take_turns({count: partial(call_peers, peers[:count], seconds) for count in PEERS}, rounds)
        logging.disable()  # the peers are about to be killed
    rows = [[str(count), report.ratio(turns.ratio(count, 1))] for count in sorted(PEERS)]
    return report.markdown(("peers", "the node's CPU per call, compared with one peer"), rows)


async def actors() -> str:
    """Start many actors on one node, call each once, and stop them all."""
    async with Node("alone@127.0.0.1:0", cookie=COOKIE, config=CONFIG) as node:
        empty, start = memory(), time.process_time()
        for _ in range(ACTORS):
            await (await node.start(Echo())).call(Echo.counted)
        held, started = memory() - empty, time.process_time()
    totals = (held, "bytes"), ((started - start) * 1e6, "us"), ((time.process_time() - started) * 1e6, "us")
    row = [f"{ACTORS:,}", *(report.figure(total / ACTORS, unit) for total, unit in totals)]
    return report.markdown(("actors", "memory of each", "CPU to start and call one", "CPU to stop one"), [row])


def main_ring(arguments: list[str]) -> None:
    options = report.parser(__doc__, rounds=31, seconds=0.15).parse_args(arguments)
    report.publish("growth", asyncio.run(ring(options.rounds, options.seconds)), options)


def main_actors(arguments: list[str]) -> None:
    options = report.parser(__doc__).parse_args(arguments)
    report.publish("actor-memory", asyncio.run(actors()), options)


if __name__ == "__main__":
    asyncio.run(host(*sys.argv[1:]))
