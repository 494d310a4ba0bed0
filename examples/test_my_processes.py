"""How to test your own cluster on real processes: kill -9, and a proxy that resets connections."""

import asyncio
import secrets

import pytest

from clusterkit import CallError, GenServer, Node, call
from clusterkit.testing import ChaosProxy, Plan, ProcessCluster

APP = "examples.test_my_processes:app"  # each process imports it


class Greeter(GenServer):
    @call
    async def greet(self, name: str) -> str:
        return f"hello, {name}"


async def app(node: Node) -> None:
    await node.start(Greeter(), name="greeter")


async def test_a_process_is_killed_and_comes_back() -> None:
    async with ProcessCluster(2, app=APP) as cluster, cluster.observer(ready=False) as node:
        greeter = node.ref(Greeter, "greeter", on="b")
        cluster["b"].kill()  # SIGKILL; stop() and resume() are SIGSTOP and SIGCONT
        with pytest.raises(CallError):
            await greeter.call(Greeter.greet, "world")
        await cluster.restart("b")  # on its port, another incarnation
        assert await greeter_answers(node) == "hello, world"


async def greeter_answers(node: Node) -> str:
    while True:  # until the new process has introduced itself
        try:
            return await node.ref(Greeter, "greeter", on="b").call(Greeter.greet, "world")
        except CallError:
            await asyncio.sleep(0.01)


async def test_a_node_behind_a_bad_network() -> None:
    plan, cookie = Plan(single_bytes=(100, 200), delay=(0.0, 0.01)), secrets.token_hex(32)
    async with (
        Node("a@127.0.0.1:0", cookie=cookie) as seed,
        ChaosProxy("127.0.0.1", seed.id.port, seed=7, plan=plan) as proxy,
        Node("outside@127.0.0.1:0", cookie=cookie) as node,
    ):
        await app(seed)
        await seed.ring.join("local")
        await node.ring.join("local", [f"127.0.0.1:{proxy.port}"], timeout=60)
        assert await node.ref(Greeter, "greeter", on="a").call(Greeter.greet, "world") == "hello, world"
