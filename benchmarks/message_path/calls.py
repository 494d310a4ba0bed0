"""Calls and casts between two processes on 127.0.0.1.

    python -m benchmarks.message_path.calls                 # the whole table, about two minutes
    python -m benchmarks.message_path.calls --quick         # 64 B only
    python -m benchmarks.message_path.calls --rival erlang  # the same against Erlang/OTP, if `erl` is installed

All rivals keep running, and take short turns at each row, so that a machine whose speed drifts slows all alike. Each figure
is the median of ``--runs`` turns: calls a second, the 50th and 99th percentile of one call in microseconds, and the
processor time of one call, of both processes together. Needs the [uvloop] extra for its rows.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import os
import platform
import shutil
import socket
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from statistics import median
from typing import TYPE_CHECKING, Any, NamedTuple

from clusterkit import GenServer, Mailbox, Node, Ref, call, cast
from clusterkit.runtime import memory

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable, Iterator

COOKIE = "a benchmark's cookie, not a secret"
KEYS = "rate", "p50", "p99", "cpu"
CASTS, LOCAL = 0, -1  # in place of a number of callers
INSTALL = {"erlang": "apt-get install erlang-base", "uvloop": "pip install -e '.[uvloop]'"}
Rows = dict[str, dict[str, float]]


class Load(NamedTuple):
    """One row: the bytes of a payload, and how it is sent."""

    size: int
    callers: int

    def __str__(self) -> str:
        ways = {CASTS: "casts", LOCAL: "local call", 1: "1 caller"}
        return f"{self.size} B, {ways.get(self.callers, f'{self.callers} callers')}"


def is_installed(kind: str) -> bool:
    """Return whether a kind of loop, or Erlang, can be measured here."""
    return (shutil.which("erl") if kind == "erlang" else importlib.util.find_spec(kind)) is not None


class Echo(GenServer):
    """Answers with what it gets; counts casts."""

    mailbox = Mailbox(1_000_000)

    def __init__(self) -> None:
        self.count = 0
        self.data = b""

    @call
    async def echo(self, data: bytes) -> bytes:
        """Give it back."""
        return data

    @cast
    async def note(self, data: bytes) -> None:  # noqa: ARG002
        """Count."""
        self.count += 1

    @call
    async def keep(self, data: bytes) -> None:
        """Store it."""
        self.data = data

    @call
    async def kept(self) -> bytes:
        """Return what was stored."""
        return self.data

    @call
    async def used(self) -> float:
        """Processor time of this process, in seconds."""
        return time.process_time()

    @call
    async def resident(self) -> int:
        """Memory of this process, in bytes."""
        return memory()

    @call
    async def counted(self) -> int:
        """How many casts came."""
        return self.count


async def serve() -> None:
    """Be the other process until stdin closes."""
    async with Node("server@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("bench")
        await node.start(Echo(), name="echo")
        print(node.id.address, flush=True)
        await asyncio.get_running_loop().run_in_executor(None, sys.stdin.read)


@asynccontextmanager
async def cluster(loop_kind: str) -> AsyncIterator[Ref[Echo]]:
    """Start the server process and join it."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, __file__, "--serve", "--loop", loop_kind, stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    assert process.stdout is not None
    assert process.stdin is not None
    try:
        address = (await asyncio.wait_for(process.stdout.readline(), 20)).decode().strip()
        async with Node("client@127.0.0.1:0", cookie=COOKIE) as node:
            await node.ring.join("bench", seeds=[address])
            yield node.ref(Echo, "echo", on="server").with_(timeout=60.0)
    finally:
        process.stdin.close()
        await asyncio.wait_for(process.wait(), 20)


async def measure_calls(echo: Ref[Echo], callers: int, size: int, seconds: float) -> dict[str, float]:
    """Let callers call as fast as they are answered."""
    payload = os.urandom(size)
    took: list[float] = []
    end = time.perf_counter() + seconds

    async def caller() -> None:
        while (start := time.perf_counter()) < end:
            await echo.call(Echo.echo, payload)
            took.append(time.perf_counter() - start)

    start = time.perf_counter()
    await asyncio.gather(*(caller() for _ in range(callers)))
    rate = len(took) / (time.perf_counter() - start)
    took.sort()
    return {"rate": rate, "p50": took[len(took) // 2] * 1e6, "p99": took[len(took) * 99 // 100] * 1e6}


async def measure_casts(echo: Ref[Echo], size: int, seconds: float) -> dict[str, float]:
    """Cast for a while, then wait until all have been handled."""
    payload = os.urandom(size)
    before = await echo.call(Echo.counted)
    sent = 0
    start = time.perf_counter()
    end = start + seconds
    while time.perf_counter() < end:
        for _ in range(200):
            await echo.cast(Echo.note, payload)
        sent += 200
        await asyncio.sleep(0)
    while await echo.call(Echo.counted) < before + sent:
        await asyncio.sleep(0.001)
    return {"rate": sent / (time.perf_counter() - start), "p50": 0.0, "p99": 0.0}


async def measure_local(echo: Ref[Echo], size: int, seconds: float) -> dict[str, float]:
    """Call an actor of the caller's own node."""
    before = time.process_time()
    row = await measure_calls(echo, 1, size, seconds)
    return row | {"cpu": (time.process_time() - before) * 1e6 / (row["rate"] * seconds)}


async def with_processor_time(echo: Ref[Echo], measuring: Awaitable[dict[str, float]]) -> dict[str, float]:
    """Add the processor time of one operation, in microseconds."""
    before = await echo.call(Echo.used) + time.process_time()
    took = time.perf_counter()
    row = await measuring
    took = time.perf_counter() - took
    used = await echo.call(Echo.used) + time.process_time() - before
    return row | {"cpu": used * 1e6 / (row["rate"] * took)}


async def drive(loop_kind: str) -> None:
    """Be the calling process: for each line of stdin with size, callers and milliseconds, print a line of figures."""
    async with cluster(loop_kind) as echo, Node("alone@127.0.0.1:0", cookie=COOKIE) as alone:
        local = await alone.start(Echo())
        while line := await asyncio.to_thread(sys.stdin.readline):
            size, callers, milliseconds = map(int, line.split())
            seconds = milliseconds / 1000
            if callers == LOCAL:
                row = await measure_local(local, size, seconds)
            elif callers == CASTS:
                row = await with_processor_time(echo, measure_casts(echo, size, seconds))
            else:
                row = await with_processor_time(echo, measure_calls(echo, callers, size, seconds))
            print(*(row[key] for key in KEYS), flush=True)


def run(loop_kind: str, main: Any) -> Any:
    """Run a coroutine on the loop of that kind."""
    if loop_kind == "uvloop":
        import uvloop  # noqa: PLC0415 - optional

        return uvloop.run(main)
    return asyncio.run(main)


def start(*command: str) -> subprocess.Popen[str]:
    """Start a process that ends with its stdin."""
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def take_turn(caller: subprocess.Popen[str], load: Load, seconds: float) -> dict[str, float]:
    """Let a calling process measure one load."""
    assert caller.stdout is not None
    print(*load, int(seconds * 1000), file=caller.stdin, flush=True)
    return dict(zip(KEYS, map(float, caller.stdout.readline().split()), strict=True))


def measure(kinds: list[str], loads: list[Load], runs: int, seconds: float) -> dict[str, Rows]:
    """Measure clusterkit on kinds of loops, and Erlang. The first turn of each does not count."""
    with ExitStack() as stack:
        ours = partial(start, sys.executable, __file__, "--drive", "--loop")
        callers = {kind: stack.enter_context(erlang() if kind == "erlang" else ours(kind)) for kind in kinds}
        _, *turns = (
            {(kind, load): take_turn(callers[kind], load, seconds) for load in loads for kind in kinds}
            for _ in range(runs + 1)
        )
    return {
        kind: {str(load): {key: median(turn[kind, load][key] for turn in turns) for key in KEYS} for load in loads}
        for kind in kinds
    }


# -- Erlang/OTP, the rival: a gen_server on one node, callers on another

ERLANG = r"""
-module(rival).
-behaviour(gen_server).
-export([init/1, handle_call/3, handle_cast/2, server/0, client/0]).
init(_) -> {ok, 0}.
handle_call(counted, _, N) -> {reply, N, N};
handle_call(used, _, N) -> {reply, used(), N};
handle_call(Data, _, N) -> {reply, Data, N}.
handle_cast(_, N) -> {noreply, N + 1}.
server() -> {ok, _} = gen_server:start({local, echo}, ?MODULE, [], []), io:format("ready~n"), io:get_line(""), halt(0).
now_us() -> erlang:monotonic_time(microsecond).
used() -> {Ms, _} = erlang:statistics(runtime), Ms * 1000.
used(echo) -> used();
used(Server) -> used() + gen_server:call(Server, used, 60000).
client() ->
    pong = net_adm:ping('server@127.0.0.1'), {ok, _} = gen_server:start({local, echo}, ?MODULE, [], []), drive().
drive() ->
    case io:fread("", "~d ~d ~d") of
        {ok, [Size, -1, Ms]} -> row(echo, 1, Size, Ms), drive();
        {ok, [Size, Callers, Ms]} -> row({echo, 'server@127.0.0.1'}, Callers, Size, Ms), drive();
        _ -> halt(0) end.
row(Server, Callers, Size, Ms) ->
    garbage_collect(), Before = gen_server:call(Server, counted), Data = rand:bytes(Size), Me = self(),
    Used = used(Server), T0 = now_us(), End = T0 + Ms * 1000,
    case Callers of
        0 -> {ok, N} = casts(Server, Data, End, 0), wait(Server, Before + N),
             io:format("~p 0 0 ~p~n", [N * 1000000 / (now_us() - T0), (used(Server) - Used) / N]);
        _ -> [spawn_link(fun() -> Me ! {done, loop(Server, Data, End, [])} end) || _ <- lists:seq(1, Callers)],
             All = [receive {done, L} -> L end || _ <- lists:seq(1, Callers)], T1 = now_us(),
             Took = lists:sort(lists:append(All)), N = length(Took), Rate = N * 1000000 / (T1 - T0),
             io:format("~p ~p ~p ~p~n", [Rate, lists:nth(N div 2 + 1, Took), lists:nth(N * 99 div 100 + 1, Took),
                                         (used(Server) - Used) / N])
    end.
loop(Server, Data, End, Took) ->
    T = now_us(),
    if T >= End -> Took;
       true -> Data = gen_server:call(Server, Data, 60000), loop(Server, Data, End, [now_us() - T | Took]) end.
casts(Server, Data, End, N) ->
    case now_us() >= End of
        true -> {ok, N};
        false -> [gen_server:cast(Server, Data) || _ <- lists:seq(1, 200)], casts(Server, Data, End, N + 200) end.
wait(Server, N) -> case gen_server:call(Server, counted, 60000) of N -> ok; _ -> timer:sleep(1), wait(Server, N) end.
"""


@contextmanager
def erlang() -> Iterator[subprocess.Popen[str]]:
    """Run two Erlang nodes, and yield the calling one, which does what `drive` does."""
    if not is_installed("erlang"):
        sys.exit(f"no `erl` on this machine: {INSTALL['erlang']}")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "rival.erl").write_text(ERLANG)
        subprocess.run(["erlc", "rival.erl"], cwd=folder, check=True)
        common = [
            "erl",
            "-noshell",
            *("+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"),  # else waiting counts as processor time
            *("-start_epmd", "false", "-erl_epmd_port", str(port)),  # no daemon stays behind
            *("-setcookie", os.urandom(16).hex()),
            "-pa",
            folder,
            "-kernel",
            "inet_dist_use_interface",
            "{127,0,0,1}",
        ]
        serving = [*common, "-name", "server@127.0.0.1", "-run", "rival", "server"]
        calling = [*common, "-name", "client@127.0.0.1", "-dist_listen", "false", "-run", "rival", "client"]
        with start(*serving) as server:
            assert server.stdout is not None
            server.stdout.readline()
            with start(*calling) as caller:
                yield caller


def table(results: dict[str, dict[str, dict[str, float]]]) -> None:
    """Print all rows side by side."""
    kinds = list(results)
    print(f"{'':22}" + "".join(f"{kind:>42}" for kind in kinds) + ("       ratio   of cpu" if len(kinds) > 1 else ""))
    print(f"{'':22}" + f"{'per second':>14}{'p50 us':>10}{'p99 us':>10}{'cpu us':>8}" * len(kinds))
    for row in results[kinds[0]]:
        line = f"{row:22}"
        for kind in kinds:
            each = results[kind][row]
            line += f"{each['rate']:14,.0f}{each['p50']:10,.0f}{each['p99']:10,.0f}{each['cpu']:8,.1f}"
        if len(kinds) > 1:
            first, theirs = results[kinds[0]][row], results[kinds[-1]][row]
            line += f"{first['rate'] / theirs['rate']:11.2f}x{theirs['cpu'] / first['cpu']:8.2f}x"
        print(line)


def main() -> None:
    """Read the arguments and run."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--serve", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--drive", action="store_true", help=argparse.SUPPRESS)
    parser.add_argument("--loop", choices=("asyncio", "uvloop"), action="append")
    parser.add_argument("--rival", choices=("erlang",))
    parser.add_argument("--quick", action="store_true", help="64 B only")
    parser.add_argument("--seconds", type=float, default=0.1, help="of each turn")
    parser.add_argument("--runs", type=int, default=25)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args()
    if options.serve or options.drive:
        run(options.loop[0], serve() if options.serve else drive(options.loop[0]))
        return
    sizes = [64] if options.quick else [64, 1024, 65536]
    loads = [Load(size, callers) for size in sizes for callers in (1, 64, 256, CASTS)] + [Load(64, LOCAL)]
    kinds = options.loop or (["asyncio", "uvloop"] if is_installed("uvloop") else ["asyncio"])
    if options.rival:
        kinds.append(options.rival)
    results = measure(kinds, loads, options.runs, options.seconds)
    if options.json:
        print(json.dumps(results))
        return
    print(
        f"Python {platform.python_version()}, {os.cpu_count()} cores, {time.strftime('%Y-%m-%d')}, median of {options.runs}"
    )
    table(results)


if __name__ == "__main__":
    main()
