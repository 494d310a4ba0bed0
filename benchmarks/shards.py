"""Shards compared with the store, and with Redis, a Lua script and ``WAIT``: ``python -m benchmarks.shards``.

Three members keep three copies in memory. Redis has one primary and two replicas, and a write waits for one of them.
"""

import asyncio
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack
from functools import partial
from itertools import cycle
from typing import Any

from benchmarks import report, servers
from benchmarks.side_by_side import Comparison, compare, rate
from clusterkit import Node, Shard, Shards, Store, call, connect

CALLERS = 64
ROWS = 100_000
KEYS = [f"key-{number}" for number in range(2_000)]
ADD = "local sum = (redis.call('GET', KEYS[1]) or 0) + 1; redis.call('SET', KEYS[1], sum); return sum"
TOTAL = """
local total, cursor = 0, '0'
repeat
    local found = redis.call('SCAN', cursor, 'MATCH', 'row-*', 'COUNT', 1000)
    cursor = found[1]
    if #found[2] > 0 then
        for _, value in ipairs(redis.call('MGET', unpack(found[2]))) do total = total + value end
    end
until cursor == '0'
return total"""

Operation = Callable[[str], Awaitable[object]]


class Counters(Shard[int]):
    """A number for each key."""

    @call
    async def add(self, key: str) -> int:
        """Add 1."""
        self.rows[key] = total = self.rows.get(key, 0) + 1
        return total

    @call
    async def read(self, key: str) -> int:
        """Return a number."""
        return self.rows.get(key, 0)

    @call
    async def total(self) -> int:
        """Add up the rows."""
        return sum(self.rows.values())


async def open_member(stack: AsyncExitStack, name: str, *seeds: str) -> Node:
    node = await stack.enter_async_context(Node(f"{name}@127.0.0.1:0", cookie=servers.COOKIE))
    node.shards(Counters, "counters")
    node.shards(Counters, "rows")
    await node.ring.join("benchmark", seeds)
    return node


async def serve(name: str, seed: str) -> None:
    async with AsyncExitStack() as stack:
        node = await open_member(stack, name, seed)
        print("ready", flush=True)
        await node.run_until_signal()


async def start_ring(stack: AsyncExitStack) -> Node:
    """Start three members, of which this process is one, and fill the table to scan."""
    node = await open_member(stack, "m0")
    for name in ("m1", "m2"):
        code = f"import asyncio, benchmarks.shards as it; asyncio.run(it.serve({name!r}, {node.id.address!r}))"
        member = await stack.enter_async_context(servers.process(sys.executable, "-c", code, stdout=subprocess.PIPE))
        await servers.read_line(member)
    stack.push_async_callback(node.aclose, drain=False)  # its replicas need not be handed over

    await node.ring.converged()
    await node.store("rows").put_many({f"row-{number}": 1 for number in range(ROWS)})
    while (status := await node.store.status()).moving or status.under_replicated:
        await asyncio.sleep(0.1)
    return node


async def start_redis(stack: AsyncExitStack) -> Any:
    """Start a primary with two replicas, fill it with the rows to scan, and return its client."""
    primary, *replicas = [await stack.enter_async_context(servers.redis_client()) for _ in range(3)]
    await primary.config_set("repl-diskless-sync-delay", 0)
    await primary.mset({f"row-{number}": 1 for number in range(ROWS)})
    for replica in replicas:
        await replica.replicaof("127.0.0.1", primary.get_connection_kwargs()["port"])
    while await primary.wait(2, 1_000) < 2:
        pass
    return primary


async def add_in_redis(redis: Any, script: str, key: str) -> None:
    _, confirmed = await redis.pipeline(transaction=False).evalsha(script, 1, key).wait(1, 5_000).execute()
    assert confirmed >= 1


async def scan_table(table: Shards[Counters]) -> int:
    return sum(await table.call_all(Counters.total))


async def scan_store(store: Store) -> int:
    return sum([value async for _, value in store.items()])


async def rows_per_second(scan: Callable[[], Awaitable[int]]) -> float:
    began = time.perf_counter()
    assert await scan() == ROWS
    return ROWS / (time.perf_counter() - began)


def turns(add: Operation, read: Operation, scan: Callable[[], Awaitable[int]], seconds: float) -> dict[str, Any]:
    """Return one contestant's turns, by the row of the table."""
    keys = cycle(KEYS)
    return {
        "write, one caller": partial(rate, add, keys, seconds),
        f"write, {CALLERS} callers": partial(rate, add, keys, seconds, callers=CALLERS),
        f"write to one key, {CALLERS} callers": partial(rate, add, cycle(["hot"]), seconds, callers=CALLERS),
        "read, one caller": partial(rate, read, keys, seconds),
        f"read, {CALLERS} callers": partial(rate, read, keys, seconds, callers=CALLERS),
        f"rows in a scan of {ROWS:,}": partial(rows_per_second, scan),
    }


def turns_of_shards(cluster: Any, seconds: float) -> dict[str, Any]:
    counters, rows = cluster.shards(Counters, "counters"), cluster.shards(Counters, "rows")
    add, read = partial(counters.call, Counters.add), partial(counters.call, Counters.read)
    return turns(add, read, partial(scan_table, rows), seconds)


async def measure(rounds: int, seconds: float) -> str:
    """Return both tables."""
    async with AsyncExitStack() as stack:
        node, redis = await start_ring(stack), await start_redis(stack)
        client = await stack.enter_async_context(connect(node.id.address, cookie=servers.COOKIE))
        member, in_client = turns_of_shards(node, seconds), turns_of_shards(client, seconds)

        store = node.store("numbers")
        update = partial(store.update, function=lambda number: (number or 0) + 1)
        plain = turns(update, store.get, partial(scan_store, node.store("rows")), seconds)
        add = partial(add_in_redis, redis, await redis.script_load(ADD))
        rival = turns(add, redis.get, partial(redis.eval, TOTAL, 0), seconds)

        with_store = [Comparison(row, turn, {"the store": plain[row]}) for row, turn in member.items()]
        with_redis = [Comparison(row, turn, {"Redis": rival[row]}) for row, turn in member.items()]
        with_redis += [
            Comparison(f"{row}, in a client", turn, {"Redis": rival[row]}) for row, turn in in_client.items()
        ]
        return "\n\n".join([await compare("per second", table, rounds) for table in (with_store, with_redis)])


def main() -> None:
    options = report.parser(__doc__, rounds=15, seconds=0.15).parse_args()
    rivals = servers.require("redis-server", "redis", "hiredis")
    report.publish("shards", asyncio.run(measure(options.rounds, options.seconds)), options, rivals)


if __name__ == "__main__":
    main()
