"""The back ends of `clusterkit.contrib` against each library's Redis back end: ``python -m benchmarks.redis_backends``.

Four worker processes run both contestants, which take turns. The measured operations run in the first worker. Redis keeps
nothing on disk and is reached through hiredis over loopback TCP. ``--memory`` replaces SQLite by the members' memory.
"""

import argparse
import asyncio
import json
import operator
import os
import subprocess
import sys
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import repeat
from typing import Any

from benchmarks import report, servers
from benchmarks.servers import library
from benchmarks.side_by_side import rate, take_turns

WORKERS = 4
CONSUMERS = 1_000
SIDES = ("clusterkit", "redis")
MESSAGE = {"type": "chat.message", "text": "x" * 100}
Step = Callable[[], Awaitable[object]]


class Side:
    """The back ends of one contestant in one worker."""

    def __init__(self, name: str, url: str) -> None:
        library("clusterkit.contrib.limits")
        if name == "redis":
            self.layer = library("channels_redis.core").RedisChannelLayer(
                hosts=[{"address": url, "socket_timeout": None}]
            )
            self.cache = library("django.core.cache.backends.redis").RedisCache(url, {})
            self.manager = library("socketio").AsyncRedisManager(url)
        else:
            url = "clusterkit://bench"
            self.layer = library("clusterkit.contrib.channels").ChannelLayer("bench")
            self.cache = library("clusterkit.contrib.django").Cache("bench", {})
            self.manager = library("clusterkit.contrib.socketio").AsyncManager("bench")
        self.storage = library("limits.storage").storage_from_string(url)
        self.server = library("socketio").AsyncServer(async_mode="asgi", client_manager=self.manager)
        self._tasks: list[asyncio.Task[None]] = []
        self._received = 0
        self._replies: asyncio.Queue[None] = asyncio.Queue()
        self._own = self._peer = ""

    async def start(self, number: int) -> None:
        """Start this worker's consumers, and answer the Socket.IO events of the first worker."""
        self._own = await self.layer.new_channel()
        for _ in range(CONSUMERS // WORKERS):
            channel = await self.layer.new_channel()
            await self.layer.group_add("room", channel)
            self._tasks.append(asyncio.create_task(self._consume(channel)))
        if number == 1:
            self.cache.set("peer", self._own, None)
            self._tasks.append(asyncio.create_task(self._echo()))

        async def on_event(message: dict[str, Any]) -> None:
            if (number, message["event"]) == (1, "ping"):
                await self.manager.emit("pong", MESSAGE)
            elif (number, message["event"]) == (0, "pong"):
                self._replies.put_nowait(None)

        self.manager._handle_emit = on_event  # instead of writing to browsers
        self.manager.initialize()

    async def _consume(self, channel: str) -> None:
        while True:
            message = await self.layer.receive(channel)
            self._received += 1
            if self._received % (CONSUMERS // WORKERS) == 0:
                await self.layer.send(message["reply"], MESSAGE)

    async def _echo(self) -> None:
        while True:
            await self.layer.send((await self.layer.receive(self._own))["reply"], MESSAGE)

    async def _fan_out(self) -> None:
        await self.layer.group_send("room", {**MESSAGE, "reply": self._own})
        for _ in range(WORKERS):
            await self.layer.receive(self._own)

    async def _round_trip(self) -> None:
        await self.layer.send(self._peer, {**MESSAGE, "reply": self._own})
        await self.layer.receive(self._own)

    async def _emit(self) -> None:
        await self.manager.emit("ping", MESSAGE)
        await self._replies.get()

    def steps(self) -> dict[str, Step]:
        """Return what is measured, by its label."""
        self._peer = self.cache.get("peer")
        values = {f"key{number}": {"user": number, "text": "x" * 200} for number in range(100)}
        self.cache.set_many(values | {"count": 0}, None)
        blocking = {
            "Django cache `get`": partial(self.cache.get, "key1"),
            "Django cache `get_many`, 100 keys": partial(self.cache.get_many, values),
            "Django cache `set`": partial(self.cache.set, "key", values["key1"]),
            "Django cache `incr`": partial(self.cache.incr, "count"),
        }
        limit = library("limits").parse("1000000/minute")
        limiter = library("limits.strategies").FixedWindowRateLimiter(self.storage)
        blocking["limits `hit`, fixed window"] = partial(limiter.hit, limit, "user")
        return {
            f"Channels `group_send` until {CONSUMERS:,} consumers have it": self._fan_out,
            "Channels `send` to another worker and back": self._round_trip,
            "Socket.IO `emit` to another worker and back": self._emit,
        } | {label: partial(_call, call) for label, call in blocking.items()}


async def _call(function: Callable[[], object]) -> None:
    function()


async def work(options: argparse.Namespace) -> None:
    """Be one worker. The first measures when it is told to; the others serve until their input ends."""
    library("django.conf").settings.configure()
    sides = {name: Side(name, options.url) for name in SIDES}
    for side in sides.values():
        await side.start(options.worker)
    print("ready", flush=True)
    if not await asyncio.to_thread(sys.stdin.readline):
        return
    steps = {name: side.steps() for name, side in sides.items()}
    labels = [label for label in steps["redis"] if options.only in label]
    contestants = {
        (label, name): partial(rate, operator.call, repeat(steps[name][label]), options.seconds)
        for label in labels
        for name in SIDES
    }
    turns = await take_turns(contestants, options.rounds)
    print(json.dumps([[label, *turns.cells((label, "clusterkit"), (label, "redis"))] for label in labels]), flush=True)


async def compare(is_in_memory: bool) -> str:
    """Start Redis and the workers, and return the table of the first worker."""
    async with AsyncExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        url = f"redis://127.0.0.1:{(await stack.enter_async_context(servers.redis())).port}"
        database = "" if is_in_memory else f"sqlite:///{folder}/bench.db"
        environment = os.environ | {"CLUSTERKIT_LOCAL_DIR": f"{folder}/local", "CLUSTERKIT_DATABASE": database}
        command = [sys.executable, "-m", "benchmarks.redis_backends", *sys.argv[1:], f"--url={url}"]
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "env": environment}
        workers = []
        for number in range(WORKERS):
            workers.append(await stack.enter_async_context(servers.process(*command, f"--worker={number}", **options)))
            await servers.read_line(workers[-1])
        await asyncio.sleep(7 if is_in_memory else 1)  # replicas move to new members after five seconds
        assert workers[0].stdin is not None
        workers[0].stdin.write(b"measure\n")
        rows = json.loads(await servers.read_line(workers[0]))
    return report.markdown(["per second", "clusterkit", "Redis", "ratio"], rows)


def main() -> None:
    parser = report.parser(__doc__, rounds=51, seconds=0.05)
    parser.add_argument("--memory", action="store_true", help="keep the stores in memory instead of SQLite")
    parser.add_argument("--only", default="", help="measure only the rows whose label contains this")
    parser.add_argument("--worker", type=int, help=argparse.SUPPRESS)
    parser.add_argument("--url", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.worker is not None:
        asyncio.run(work(options))
        return
    rivals = servers.require(
        "redis-server", "redis", "hiredis", "channels-redis", "python-socketio", "Django", "limits"
    )
    report.publish("back-ends", asyncio.run(compare(options.memory)), options, rivals)


if __name__ == "__main__":
    main()
