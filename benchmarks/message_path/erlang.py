"""The rival for calls and casts: a gen_server on one Erlang node, and its callers on another."""

import asyncio
import os
import subprocess
import tempfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, nullcontext
from pathlib import Path

from benchmarks.narrow_link import narrow_link
from benchmarks.servers import free_port, process, read_line

# For nodes that share few cores: one scheduler that does not spin, a large buffer, and writes that are collected.
ONE_SCHEDULER = ("+S", "1", "+sbwt", "none", "+sbwtdcpu", "none", "+sbwtdio", "none")
TUNED = (
    *(*ONE_SCHEDULER, "+zdbbl", "32768"),
    *("-kernel", "inet_default_connect_options", "[{delay_send,true}]"),
    *("-kernel", "inet_default_listen_options", "[{delay_send,true}]"),
)
PROGRAM = r"""
-module(rival).
-behaviour(gen_server).
-export([init/1, handle_call/3, handle_cast/2, server/0, client/0]).
init(_) -> {ok, 0}.
handle_call(counted, _, N) -> {reply, N, N};
handle_call(Data, _, N) -> {reply, Data, N}.
handle_cast(_, N) -> {noreply, N + 1}.
server() -> {ok, _} = gen_server:start({local, echo}, ?MODULE, [], []), io:format("ready~n"), io:get_line(""), halt(0).
now_us() -> erlang:monotonic_time(microsecond).
client() ->
    Remote = rpc:call('server@127.0.0.1', erlang, whereis, [echo]), {ok, Local} = gen_server:start(?MODULE, [], []),
    drive(Remote, Local).
drive(Remote, Local) ->
    case io:fread("", "~d ~d ~d") of
        {ok, [Size, -1, Ms]} -> turn(Local, 1, Size, Ms), drive(Remote, Local);
        {ok, [Size, Callers, Ms]} -> turn(Remote, Callers, Size, Ms), drive(Remote, Local);
        _ -> halt(0) end.
turn(Server, Callers, Size, Ms) ->
    garbage_collect(), Before = gen_server:call(Server, counted), Data = rand:bytes(Size), Me = self(),
    Start = now_us(), End = Start + Ms * 1000,
    N = case Callers of
        0 -> Sent = casts(Server, Data, End, 0), wait(Server, Before + Sent), Sent;
        _ -> [spawn_link(fun() -> Me ! {done, calls(Server, Data, End, 0)} end) || _ <- lists:seq(1, Callers)],
             lists:sum([receive {done, Done} -> Done end || _ <- lists:seq(1, Callers)])
    end,
    io:format("~p~n", [N * 1000000 / (now_us() - Start)]).
calls(Server, Data, End, N) ->
    case now_us() >= End of
        true -> N;
        false -> gen_server:call(Server, Data, 60000), calls(Server, Data, End, N + 1) end.
casts(Server, Data, End, N) ->
    case now_us() >= End of
        true -> N;
        false -> [gen_server:cast(Server, Data) || _ <- lists:seq(1, 200)], casts(Server, Data, End, N + 200) end.
wait(Server, N) -> case gen_server:call(Server, counted, 60000) of N -> ok; _ -> timer:sleep(1), wait(Server, N) end.
"""


@asynccontextmanager
async def erlang(*flags: str, program: str = PROGRAM, mbit: float = 0) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run both nodes, and yield the calling one. With ``mbit``, a relay limits the rate between them.

    By default, the calling node does what `benchmarks.message_path.calls.drive` does.
    """
    port = free_port()
    with tempfile.TemporaryDirectory() as folder:
        (Path(folder) / "rival.erl").write_text(program)
        await asyncio.to_thread(subprocess.run, ["erlc", "rival.erl"], cwd=folder, check=True)
        common = [
            *("erl", *flags, "-noshell", "-pa", folder, "-setcookie", os.urandom(16).hex()),
            *("-start_epmd", "false"),  # no daemon stays behind
            *("-kernel", "inet_dist_use_interface", "{127,0,0,1}"),
        ]
        serving = [*common, "-erl_epmd_port", str(port), "-name", "server@127.0.0.1", "-run", "rival", "server"]
        calling = [*common, "-name", "client@127.0.0.1", "-dist_listen", "false", "-run", "rival", "client"]
        async with (
            process(*serving, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as server,
            narrow_link(port, mbit) if mbit else nullcontext(port) as dialled,
        ):
            await read_line(server)
            calling += ["-erl_epmd_port", str(dialled)]
            async with process(*calling, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as caller:
                yield caller
