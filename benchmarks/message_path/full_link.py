"""The delay of a small call on a link that bulk traffic fills: ``python -m benchmarks.message_path link``.

Two processes are connected through a relay with a limited rate. One makes small calls while it also casts 50 kB at a
time, or while it serves eight concurrent downloads of 200 kB.
"""

import asyncio
import subprocess
import sys
import time
from contextlib import AsyncExitStack
from functools import partial
from statistics import median

from benchmarks import report, servers
from benchmarks.message_path.erlang import ONE_SCHEDULER, erlang
from benchmarks.narrow_link import narrow_link
from benchmarks.side_by_side import Comparison, compare
from clusterkit import GenServer, Mailbox, Node, Ref, call, cast

MBIT = 100
LOADS = {"idle": "on an idle link", "casts": "alongside bulk casts", "downloads": "alongside downloads"}
SMALL_BUFFERS = ("+zdbbl", "64", "-kernel", "inet_dist_connect_options", "[{sndbuf,65536}]")
RIVALS = {"Erlang/OTP": ONE_SCHEDULER, "Erlang/OTP with small buffers": (*ONE_SCHEDULER, *SMALL_BUFFERS)}
PROGRAM = r"""
-module(rival).
-behaviour(gen_server).
-export([init/1, handle_call/3, handle_cast/2, server/0, client/0, casts/1, downloads/1]).
init(_) -> {ok, none}.
handle_call(Size, _, State) -> {reply, <<0:Size/unit:8>>, State}.
handle_cast(_, State) -> {noreply, State}.
server() -> gen_server:start({local, files}, ?MODULE, [], []), io:format("ready~n"), io:get_line(""), halt(0).
client() ->
    {ok, Local} = gen_server:start(?MODULE, [], []),
    drive(rpc:call('server@127.0.0.1', erlang, whereis, [files]), Local).
drive(Remote, Local) ->
    {ok, [Load, Ms]} = io:fread("", "~a ~d"),
    Loops = case Load of
        idle -> [];
        casts -> [spawn(?MODULE, casts, [Remote])];
        downloads -> [spawn(node(Remote), ?MODULE, downloads, [Local]) || _ <- lists:seq(1, 8)] end,
    timer:sleep(300),
    Delays = lists:sort(calls(Remote, erlang:monotonic_time(millisecond) + Ms)),
    [exit(Loop, kill) || Loop <- Loops],
    [gen_server:call(Remote, 1) || _ <- [1, 2]],
    io:format("~p~n", [lists:nth(length(Delays) div 2 + 1, Delays) / 1000]),
    drive(Remote, Local).
calls(Server, End) ->
    {Delay, _} = timer:tc(gen_server, call, [Server, 1]),
    timer:sleep(10),
    case erlang:monotonic_time(millisecond) < End of true -> [Delay | calls(Server, End)]; false -> [Delay] end.
casts(Server) -> gen_server:cast(Server, <<0:50000/unit:8>>), casts(Server).
downloads(Server) -> gen_server:call(Server, 200000), downloads(Server).
"""


class Files(GenServer):
    """Each node has one."""

    mailbox = Mailbox(overflow="block")

    @call
    async def read(self, size: int) -> bytes:
        """Return so many bytes."""
        return bytes(size)

    @cast
    async def add(self, part: bytes) -> None:
        """Take a part of an upload."""

    @call(concurrent=True)
    async def download(self, seconds: float) -> None:
        """Download from the calling node for a while."""
        end = time.perf_counter() + seconds
        while time.perf_counter() < end:
            await self.node.ref(Files, "files", on="caller").call(Files.read, 200_000)


async def send_bulk(files: Ref[Files], load: str, seconds: float) -> None:
    end = time.perf_counter() + seconds
    if load == "downloads":
        await asyncio.gather(*(files.with_(timeout=seconds + 10).call(Files.download, seconds) for _ in range(8)))
    while load == "casts" and time.perf_counter() < end:
        await files.cast(Files.add, bytes(50_000))


async def median_delay(files: Ref[Files], load: str, seconds: float) -> float:
    """Return the median milliseconds of a small call. The load begins before the first, and ends after the last."""
    bulk = asyncio.create_task(send_bulk(files, load, seconds + 0.6))
    await asyncio.sleep(0.3)
    delays, end = [], time.perf_counter() + seconds
    while (began := time.perf_counter()) < end:
        await files.call(Files.read, 1)
        delays.append((time.perf_counter() - began) * 1e3)
        await asyncio.sleep(0.01)
    await bulk
    return median(delays)


async def run_node(address: str, listen: str, *seeds: str) -> None:
    """Run one node, and take a turn for each line of input."""
    async with Node(address, listen=listen, cookie=servers.COOKIE) as node:
        await node.start(Files(), name="files")
        await node.ring.join("link", seeds)
        print("ready", flush=True)
        while line := await asyncio.to_thread(sys.stdin.readline):
            load, milliseconds = line.split()
            print(await median_delay(node.ref(Files, "files", on="server"), load, int(milliseconds) / 1e3), flush=True)


async def start_nodes(stack: AsyncExitStack) -> asyncio.subprocess.Process:
    """Start both nodes, each behind a relay, and return the calling one."""
    seeds: list[str] = []
    for name in ("server", "caller"):
        port = servers.free_port()
        address = f"127.0.0.1:{await stack.enter_async_context(narrow_link(port, MBIT))}"
        command = (sys.executable, "-m", __name__, f"{name}@{address}", f"127.0.0.1:{port}", *seeds)
        node = await stack.enter_async_context(servers.process(*command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        await servers.read_line(node)
        seeds.append(address)
    return node


async def measure(rounds: int, seconds: float) -> str:
    """Return the table."""

    async def turn(caller: asyncio.subprocess.Process, load: str) -> float:
        assert caller.stdin is not None
        caller.stdin.write(f"{load} {seconds * 1e3:.0f}\n".encode())
        return float(await servers.read_line(caller))

    async with AsyncExitStack() as stack:
        ours = await start_nodes(stack)
        rivals = {
            name: await stack.enter_async_context(erlang(*flags, program=PROGRAM, mbit=MBIT))
            for name, flags in RIVALS.items()
        }
        comparisons = []
        for load, label in LOADS.items():
            theirs = {name: partial(turn, rival, load) for name, rival in rivals.items()}
            comparisons.append(Comparison(label, partial(turn, ours, load), theirs, "ms"))
        return await compare(f"a small call at {MBIT} Mbit/s", comparisons, rounds)


def main(arguments: list[str]) -> None:
    options = report.parser(__doc__, rounds=5, seconds=1.0).parse_args(arguments)
    rivals = servers.require("erl")
    report.publish("full-link", asyncio.run(measure(options.rounds, options.seconds)), options, rivals)


if __name__ == "__main__":
    asyncio.run(run_node(*sys.argv[1:]))
