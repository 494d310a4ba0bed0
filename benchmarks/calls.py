"""Calls and casts between two processes on 127.0.0.1.

    python benchmarks/calls.py                 # the whole table, about two minutes
    python benchmarks/calls.py --quick         # 64 B only
    python benchmarks/calls.py --rival erlang  # the same against Erlang/OTP, if `erl` is installed

Each figure is the best of ``--runs`` runs, in turns with the rivals: calls a second, the 50th and 99th percentile of
one call in microseconds, and the processor time of one call, of both processes together,
which a busy machine disturbs least. Needs the [uvloop] extra for its rows.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.util
import json
import os
import platform
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import asynccontextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

from clusterkit import GenServer, Mailbox, Node, Ref, call, cast

if TYPE_CHECKING:
    from collections.abc import AsyncIterator, Awaitable

COOKIE = "a benchmark's cookie, not a secret"
KEYS = "rate", "p50", "p99", "cpu"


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


async def with_processor_time(echo: Ref[Echo], measuring: Awaitable[dict[str, float]]) -> dict[str, float]:
    """Add the processor time of one operation, in microseconds."""
    before = await echo.call(Echo.used) + time.process_time()
    took = time.perf_counter()
    row = await measuring
    took = time.perf_counter() - took
    used = await echo.call(Echo.used) + time.process_time() - before
    return row | {"cpu": used * 1e6 / (row["rate"] * took)}


async def one_run(loop_kind: str, sizes: list[int], seconds: float) -> dict[str, dict[str, float]]:
    """One pass over all rows."""
    rows: dict[str, dict[str, float]] = {}
    async with cluster(loop_kind) as echo:
        await measure_calls(echo, 64, 64, 0.3)
        for size in sizes:
            for callers in (1, 64, 256):
                measuring = measure_calls(echo, callers, size, seconds)
                rows[f"{size} B, {callers} callers"] = await with_processor_time(echo, measuring)
            rows[f"{size} B, casts"] = await with_processor_time(echo, measure_casts(echo, size, seconds))
    return rows


def run(loop_kind: str, main: Any) -> Any:
    """Run a coroutine on the loop of that kind."""
    if loop_kind == "uvloop":
        import uvloop  # noqa: PLC0415 - optional

        return uvloop.run(main)
    return asyncio.run(main)


Rows = dict[str, dict[str, float]]


def measure(kind: str, sizes: list[int], seconds: float) -> Rows:
    """One run of clusterkit on a kind of loop, or of Erlang."""
    return erlang(sizes, seconds) if kind == "erlang" else run(kind, one_run(kind, sizes, seconds))


def best(results: list[Rows]) -> Rows:
    """The best of several runs, figure by figure: what the code does when nothing disturbs it."""
    return {
        row: {key: (max if key == "rate" else min)(result[row][key] for result in results) for key in KEYS}
        for row in results[0]
    }


# -- Erlang/OTP, the rival: a gen_server on one node, callers on another

ERLANG = r"""
-module(rival).
-behaviour(gen_server).
-export([init/1, handle_call/3, handle_cast/2, server/0, client/4]).
init(_) -> {ok, 0}.
handle_call(counted, _, N) -> {reply, N, N};
handle_call(used, _, N) -> {reply, used(), N};
handle_call(Data, _, N) -> {reply, Data, N}.
handle_cast(_, N) -> {noreply, N + 1}.
server() -> {ok, _} = gen_server:start({local, echo}, ?MODULE, [], []), receive stop -> ok end.
now_us() -> erlang:monotonic_time(microsecond).
used() -> {Ms, _} = erlang:statistics(runtime), Ms * 1000.
used(Server) -> used() + gen_server:call({echo, Server}, used, 60000).
client(Server, Callers, Size, Ms) ->
    pong = net_adm:ping(Server), Data = crypto:strong_rand_bytes(Size), Me = self(),
    Used = used(Server), T0 = now_us(), End = T0 + Ms * 1000,
    case Callers of
        0 -> {ok, N} = casts(Server, Data, End, 0), wait(Server, N),
             io:format("~p 0 0 ~p~n", [N * 1000000 / (now_us() - T0), (used(Server) - Used) / N]);
        _ -> [spawn_link(fun() -> Me ! {done, loop(Server, Data, End, [])} end) || _ <- lists:seq(1, Callers)],
             Took = lists:sort(lists:append([receive {done, L} -> L end || _ <- lists:seq(1, Callers)])),
             N = length(Took), Rate = N * 1000000 / (now_us() - T0),
             io:format("~p ~p ~p ~p~n", [Rate, lists:nth(N div 2 + 1, Took), lists:nth(N * 99 div 100 + 1, Took),
                                         (used(Server) - Used) / N])
    end, halt(0).
loop(Server, Data, End, Took) ->
    T = now_us(),
    if T >= End -> Took;
       true -> Data = gen_server:call({echo, Server}, Data, 60000), loop(Server, Data, End, [now_us() - T | Took]) end.
casts(Server, Data, End, N) ->
    case now_us() >= End of
        true -> {ok, N};
        false -> [gen_server:cast({echo, Server}, Data) || _ <- lists:seq(1, 200)], casts(Server, Data, End, N + 200) end.
wait(Server, N) -> case gen_server:call({echo, Server}, counted, 60000) of N -> ok; _ -> timer:sleep(1), wait(Server, N) end.
"""


def erlang(sizes: list[int], seconds: float) -> Rows:
    """The same rows, with two Erlang nodes."""
    if shutil.which("erl") is None:
        sys.exit("no `erl` on this machine: apt-get install erlang-base erlang-crypto")
    rows: Rows = {}
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "rival.erl").write_text(ERLANG)
        subprocess.run(["erlc", "rival.erl"], cwd=folder, check=True)
        common = [
            "erl",
            "-noshell",
            *("+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none"),  # else waiting counts as processor time
            "-setcookie",
            "bench",
            "-pa",
            folder,
            "-kernel",
            "inet_dist_use_interface",
            "{127,0,0,1}",
        ]
        server = subprocess.Popen(
            [*common, "-name", "server@127.0.0.1", "-run", "rival", "server"], stdin=subprocess.DEVNULL, cwd=folder
        )
        time.sleep(1.5)
        try:
            for size in sizes:
                for callers in (1, 64, 256, 0):
                    row = f"{size} B, {callers} callers" if callers else f"{size} B, casts"
                    expression = f"rival:client('server@127.0.0.1', {callers}, {size}, {int(seconds * 1000)})."
                    said = subprocess.run(
                        [*common, "-name", "client@127.0.0.1", "-eval", expression],
                        cwd=folder,
                        check=True,
                        capture_output=True,
                        text=True,
                        timeout=120,
                    )
                    rows[row] = dict(zip(KEYS, map(float, said.stdout.split()), strict=True))
        finally:
            server.kill()
            server.wait()
    return rows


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
    parser.add_argument("--loop", choices=("asyncio", "uvloop"), action="append")
    parser.add_argument("--rival", choices=("erlang",))
    parser.add_argument("--quick", action="store_true", help="64 B only")
    parser.add_argument("--seconds", type=float, default=1.5, help="of each row")
    parser.add_argument("--runs", type=int, default=3)
    parser.add_argument("--json", action="store_true", help="one JSON object on stdout")
    options = parser.parse_args()
    if options.serve:
        run(options.loop[0], serve())
        return
    sizes = [64] if options.quick else [64, 1024, 65536]
    has_uvloop = importlib.util.find_spec("uvloop") is not None
    kinds = options.loop or (["asyncio", "uvloop"] if has_uvloop else ["asyncio"])
    if options.rival:
        kinds.append(options.rival)
    runs = [{kind: measure(kind, sizes, options.seconds) for kind in kinds} for _ in range(options.runs)]  # in turns
    results = {kind: best([each[kind] for each in runs]) for kind in kinds}
    if options.json:
        print(json.dumps(results))
        return
    print(
        f"Python {platform.python_version()}, {os.cpu_count()} cores, {time.strftime('%Y-%m-%d')}, best of {options.runs}"
    )
    table(results)


if __name__ == "__main__":
    main()
