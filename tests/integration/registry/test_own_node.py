"""The calls and the health checks of a node's own services."""

import asyncio
from collections import Counter

import pytest

from clusterkit import GenServer, NoReply, call
from clusterkit.testing import SimCluster

pytestmark = pytest.mark.simulation(seed=1)


class Renderer(GenServer):
    @call(concurrent=True)
    async def concurrent(self) -> None:
        await asyncio.sleep(4)

    @call
    async def deferred(self) -> None:
        return self.defer(self.caller, asyncio.sleep(4))

    @call
    async def unanswered(self) -> None:
        raise NoReply


async def offer_renderer(node):
    await node.start(Renderer(), name="renderer")
    await node.services.register("renderer", "render")


@pytest.mark.parametrize("method", ["concurrent", "deferred", "unanswered"])
async def test_least_counts_the_outstanding_calls_of_its_own_node_and_no_others(method):
    async with SimCluster(3, app=offer_renderer) as sim:

        def begin(caller, peer):
            return asyncio.ensure_future(getattr(sim[caller].ref(Renderer, "renderer", on=peer).proxy, method)())

        calls = [begin("b", sim["a"].id) for _ in range(10)]
        abandoned = [begin("a", sim["a"].id) for _ in range(10)]
        await asyncio.sleep(0.1)
        for one in abandoned:
            one.cancel()
        chosen = Counter()
        for _ in range(30):
            await asyncio.sleep(0.03)
            peer = sim["a"].services.resolve("render", pick="least").peer
            chosen[peer.name] += 1
            calls.append(begin("a", peer))
        await asyncio.gather(*calls, return_exceptions=True)
        assert chosen == {"a": 10, "b": 10, "c": 10}


async def test_a_check_that_raises_cancelled_error_has_failed_and_only_a_deregistration_ends_it():
    answers = []

    def check():
        answers.append(asyncio.get_running_loop().create_future())
        if len(answers) == 1:
            asyncio.get_running_loop().call_soon(answers[0].cancel)
        elif len(answers) == 2:
            answers[1].set_result(True)
        return answers[-1]

    async with SimCluster(1) as sim:
        service = await sim["a"].services.register("renderer", "render", health=check)
        assert not service.healthy
        await asyncio.sleep(2.5)
        assert service.healthy
        await service.deregister()  # during the third check
        await asyncio.sleep(5)
        assert len(answers) == 3
