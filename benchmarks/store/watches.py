"""Watches of the ring's store beside etcd's: opening one, and the time from a put until all its watchers have it.

    python -m benchmarks.store.watches

Each system runs three members as processes on this machine, with 2,000 keys. etcd keeps them on disk, and clusterkit runs
both in memory and on disk. The writer and all watchers are in this process. A watch is open when it has delivered the
current values and will miss no change: `Synced` in clusterkit, and a range read followed by a watch from its revision in
etcd. That time includes closing it again. Values are small dictionaries (JSON in etcd), and each watcher gets its own copy.
"""

import asyncio
import json
import tempfile
from collections.abc import AsyncGenerator, Callable
from contextlib import AsyncExitStack, aclosing
from functools import partial
from itertools import cycle, repeat
from pathlib import Path
from typing import Any

from benchmarks import report, servers
from benchmarks.side_by_side import Turn, rate, take_turns
from benchmarks.store.ring import cluster
from clusterkit import KeyPut, Store, Synced

KEYS = [f"key-{number:04}" for number in range(2_000)]
VALUE = {"owner": "ada", "pears": 2, "tags": ["ripe", "green"]}
PREFIXES = [key[:-1] for key in KEYS[::10]]
WATCHERS = (1, 10, 100)


class Ours:
    """A store of the ring."""

    def __init__(self, store: Store) -> None:
        self._store = store

    async def put(self, key: str) -> None:
        """Write a key."""
        await self._store.put(key, VALUE)

    async def watch(
        self, prefix: str, on_value: Callable[[Any], object], *, is_key: bool = False
    ) -> AsyncGenerator[None]:
        """Yield once the watch is open, and then pass on each new value."""
        async with self._store.watch(key=prefix) if is_key else self._store.watch(prefix) as changes:
            while not isinstance(await anext(changes), Synced):
                pass
            yield
            async for change in changes:
                assert isinstance(change, KeyPut)
                on_value(change.value)


class Etcd:
    """The same with a client of etcd."""

    def __init__(self, client: Any) -> None:
        self._client = client

    async def put(self, key: str) -> None:
        """Write a key."""
        await self._client.put(key.encode(), json.dumps(VALUE).encode())

    async def watch(
        self, prefix: str, on_value: Callable[[Any], object], *, is_key: bool = False
    ) -> AsyncGenerator[None]:
        """Yield once the watch is open, and then pass on each new value."""
        client, first = self._client, prefix.encode()
        state = await (client.get_range(first, first + b"\0") if is_key else client.get_prefix(first))
        for item in state:
            json.loads(item.value)
        watch = client.watch if is_key else client.watch_prefix
        changes = await watch(first, start_revision=state.header.revision + 1)
        try:
            yield
            async for change in changes:
                on_value(json.loads(change.kv.value))
        finally:
            await changes.cancel()


async def opening(system: Ours | Etcd, prefixes: list[str], seconds: float, *, is_key: bool = False) -> float:
    """Return the milliseconds that it takes to open and close the only watch of a node."""

    async def open_and_close(prefix: str) -> None:
        async with aclosing(system.watch(prefix, id, is_key=is_key)) as watch:
            await anext(watch)

    return 1000 / await rate(open_and_close, cycle(prefixes), seconds)


async def fan_out(system: Ours | Etcd, watchers: int, seconds: float) -> float:
    """Return the milliseconds from the start of a put until it has returned and all watchers have its value."""
    waiting, delivered = 0, asyncio.Event()

    def on_value(_: Any) -> None:
        nonlocal waiting
        waiting -= 1
        if not waiting:
            delivered.set()

    async def put(key: str) -> None:
        nonlocal waiting
        waiting = watchers
        delivered.clear()
        await system.put(key)
        await delivered.wait()

    watches = [system.watch(KEYS[0], on_value) for _ in range(watchers)]
    for watch in watches:
        await anext(watch)
    readers = [asyncio.ensure_future(anext(watch)) for watch in watches]
    try:
        await put(KEYS[0])
        return 1000 / await rate(put, repeat(KEYS[0]), seconds)
    finally:
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)


async def measure(folder: Path, rounds: int, seconds: float, *, has_etcd: bool) -> str:
    """Let the systems take turns, and return the table."""
    cases: dict[str, Callable[..., Any]] = {
        "open a watch of one key": partial(opening, prefixes=KEYS, is_key=True),
        "open a watch of a prefix with 10 keys": partial(opening, prefixes=PREFIXES),
        **{f"a put, watchers of its key: {number}": partial(fan_out, watchers=number) for number in WATCHERS},
    }
    async with AsyncExitStack() as stack:
        systems: dict[str, Ours | Etcd] = {}
        for name, place in (("memory", None), ("disk", folder)):
            node, _ = await stack.enter_async_context(cluster(place))
            stack.push_async_callback(node.aclose, leave=False)
            systems[name] = Ours(node.store("benchmark"))
        if has_etcd:
            systems["etcd"] = Etcd((await stack.enter_async_context(servers.etcd_client(folder)))[0])
        for system in systems.values():
            await rate(system.put, KEYS, 60.0, callers=64)
        contestants: dict[tuple[str, str], Turn] = {
            (row, name): partial(case, system, seconds=seconds)
            for row, case in cases.items()
            for name, system in systems.items()
        }
        turns = await take_turns(contestants, rounds)
    rows = [
        [
            row,
            report.figure(turns.median((row, "memory")), "ms"),
            *turns.cells((row, "disk"), (row, "etcd"), "ms", is_time=True),
        ]
        for row in cases
    ]
    *_, ten, hundred = cases
    growth = [report.ratio(turns.ratio((hundred, name), (ten, name))) for name in ("memory", "disk", "etcd")]
    head = ["time", "clusterkit in memory", "clusterkit on disk", "etcd", "ratio on disk"]
    return report.markdown(head, [*rows, ["100 watchers against 10", *growth, ""]])


if __name__ == "__main__":
    options = report.parser(__doc__, rounds=31, seconds=0.05).parse_args()
    rivals = servers.installed("etcd", "aetcd")
    with tempfile.TemporaryDirectory() as made:
        table = asyncio.run(measure(Path(made), options.rounds, options.seconds, has_etcd=bool(rivals)))
    report.publish("watches", table, options, rivals)
