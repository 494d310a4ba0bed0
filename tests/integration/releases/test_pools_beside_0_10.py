"""A pool calls the workers of release 0.10.0, which refuses a remote start with a clear error."""

import asyncio

import pytest

from clusterkit import GenServer, Node, NoSuchServer, UsageError, call
from tests.conftest import COOKIE
from tests.integration.releases.test_services_beside_0_5 import python
from tests.integration.support.store_members import release_environment, unpack_release

pytestmark = pytest.mark.slow

OLD = """
import asyncio, sys
from clusterkit import GenServer, Node, call

class Worker(GenServer):
    @call
    async def where(self) -> tuple[str, bool]:
        return self.node.id.name, hasattr(self.node, "start_on")

async def main():
    async with Node("old@127.0.0.1:0", cookie=sys.argv[2]) as node:
        await node.ring.join("mixed", [sys.argv[1]])
        await node.start(Worker(), name="worker")
        await node.services.register("worker", "work")
        await asyncio.to_thread(sys.stdin.read)

asyncio.run(main())
"""


class Worker(GenServer):
    @call
    async def where(self) -> tuple[str, bool]:
        return self.node.id.name, True


async def test_a_pool_works_and_a_start_names_the_remedy(tmp_path):
    released = release_environment(unpack_release("91c748a6", tmp_path))
    async with Node("new@127.0.0.1:0", cookie=COOKIE) as node:
        await node.ring.join("mixed")
        async with python(released, "-c", OLD, node.id.address, COOKIE):
            await node.services.wait_for("work", timeout=120)
            await node.start(Worker(), name="worker")
            await node.services.register("worker", "work")
            pool = node.services.pool(Worker, "work").with_(timeout=60)
            answers = await asyncio.gather(*(pool.call(Worker.where) for _ in range(60)))
            assert set(answers) == {("old", False), ("new", True)}

            with pytest.raises(NoSuchServer, match=r"allow_start.*release 0\.10") as refused:
                await node.start_on("old", Worker)
            assert refused.value.executed == "no"
            with pytest.raises(UsageError, match="only its own node"):
                await node.stop(node.ref(Worker, "worker", on="old"))
