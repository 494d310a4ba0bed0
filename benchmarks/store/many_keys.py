"""A million keys in the memory of five members, and a sixth that joins: ``python -m benchmarks.store.many_keys``."""

import asyncio
import time
from collections import Counter
from contextlib import AsyncExitStack
from math import inf
from statistics import mean

from benchmarks import report, servers
from benchmarks.side_by_side import rate
from benchmarks.store.ring import another, cluster
from clusterkit import Node
from clusterkit.services.store.protocol.placement import USUAL_COPIES, parts_of
from clusterkit.services.store.ring import RingBackend

VALUE = bytes(100)
MEMBERS = 5
JOIN_TIMEOUT = 300.0  # seconds


def holders(node: Node) -> dict[int, frozenset[str]]:
    """Return the members that should hold each partition."""
    assert isinstance(node.store.backend, RingBackend)
    member = node.store.backend.service.member
    return {part: frozenset(member.machine.context.wanted(part, ())) for part in parts_of(USUAL_COPIES)}


async def memory_of(member: asyncio.subprocess.Process) -> int:
    assert member.stdin is not None
    member.stdin.write(b"\n")
    return int(await servers.read_line(member))


async def measure(keys: int) -> str:
    """Return the table."""
    names, replicas = [f"key-{number}" for number in range(keys)], USUAL_COPIES * keys
    async with AsyncExitStack() as stack:
        node, others = await stack.enter_async_context(cluster(None, MEMBERS))
        store, before = node.store("benchmark"), mean([await memory_of(member) for member in others])
        await rate(lambda key: store.put(key, VALUE), names[:2_000], inf, callers=16)  # creates the partitions
        await rate(lambda key: store.put(key, VALUE), names, inf, callers=2_000)
        used = mean([await memory_of(member) for member in others]) - before
        former, start = holders(node), time.perf_counter()
        await another(stack, node, None, f"m{MEMBERS}")
        async with asyncio.timeout(JOIN_TIMEOUT):
            while holders(node) == former or (await store.status()).moving:
                await asyncio.sleep(0.25)
        taken, now = time.perf_counter() - start, holders(node)
        counts = Counter(store._place(key)[1] for key in names)
    moved = sum(count * len(now[part] - former[part]) for part, count in counts.items())
    figures = (used * MEMBERS / replicas, "bytes"), (taken, "s"), (100 * moved / replicas, "%")
    head = "keys", "memory per key and replica", "until the sixth member has its replicas", "replicas moved"
    return report.markdown(head, [[f"{keys:,}", *(report.figure(*each) for each in figures)]])


def main() -> None:
    parser = report.parser(__doc__)
    parser.add_argument("--keys", type=report.count, default=1_000_000)
    options = parser.parse_args()
    report.publish("many-keys", asyncio.run(measure(options.keys)), options)


if __name__ == "__main__":
    main()
