"""An idle actor is small, whatever it has handled before."""

import gc
import tracemalloc

from clusterkit import GenServer, call
from tests.conftest import NodeFactory

COUNT = 1_000
LIMIT = (3 << 10) + 256  # bytes


class Page(GenServer):
    @call(timeout=60.0)
    async def read(self) -> bytes:
        return bytes(10_000)


async def test_an_idle_actor_takes_at_most_3_kib(start_node: NodeFactory) -> None:
    node = await start_node("a")
    node.kernel.loop.set_debug(False)  # else each task keeps a traceback
    await (await node.start(Page())).call(Page.read)
    tracemalloc.start()
    try:
        for _ in range(COUNT):
            await (await node.start(Page())).call(Page.read)
        gc.collect()
        lines = tracemalloc.take_snapshot().statistics("lineno")
    finally:
        tracemalloc.stop()
    # Tables, such as the weak set of all tasks, grow in steps that depend on the tests before: they count as a fixed sum.
    tables = 400
    assert (
        sum(line.size for line in lines if line.count >= COUNT // 2 and "weakref" not in str(line)) / COUNT + tables
        <= LIMIT
    )


async def test_handlers_are_bound_per_instance_when_the_actor_starts(start_node: NodeFactory) -> None:
    async def replacement() -> bytes:
        return b"replaced"

    node, usual, special = await start_node("a"), Page(), Page()
    vars(special)["read"] = replacement
    refs = [await node.start(each) for each in (usual, special, Page())]
    vars(usual)["read"] = "a field that hides the method"
    assert [await ref.call(Page.read) for ref in refs] == [bytes(10_000), b"replaced", bytes(10_000)]
