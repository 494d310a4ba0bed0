"""How a node is opened and closed where ``async with`` does not fit, and in a thread."""

import asyncio
import logging
import threading

import pytest

from clusterkit import GenServer, Node, UsageError, call
from tests.conftest import COOKIE, QUICK, NodeFactory

pytestmark = pytest.mark.quick


class Echo(GenServer):
    @call
    async def say(self, what: str) -> str:
        return what


def make_node(name: str = "a") -> Node:
    return Node(f"{name}@127.0.0.1:0", cookie=COOKIE, config=QUICK)


async def test_a_node_is_opened_by_await_and_ended_by_aclose() -> None:
    node = await make_node().open()
    echo = await node.start(Echo(), name="echo")
    assert await echo.call(Echo.say, "hello") == "hello"
    await node.aclose()
    await node.aclose()
    with pytest.raises(UsageError, match="closed"):
        await echo.call(Echo.say, "hello")


async def test_a_node_that_was_not_opened_can_be_closed() -> None:
    node = make_node()  # as in the finally of a program that fails before it opens the node
    await node.aclose()
    async with asyncio.timeout(20), node:
        assert node.id.name == "a"


async def test_a_node_is_opened_once() -> None:
    node = make_node()
    with pytest.raises(UsageError, match=r"node a is not started.*open\(\)"):
        _ = node.ring
    first, second = await asyncio.gather(node.open(), node.open(), return_exceptions=True)
    assert first is node
    assert "a Node cannot be restarted" in str(second)
    with pytest.raises(UsageError, match="already open"):
        await node.open()
    async with asyncio.timeout(20):
        await node.aclose()
    with pytest.raises(UsageError, match="is closed"):
        async with node:
            pytest.fail("a closed node was entered")


async def test_a_second_close_waits_for_the_first_to_finish() -> None:
    node, slow = await make_node().open(), asyncio.Event()

    class Slow(GenServer):
        async def terminate(self, reason: object) -> None:
            await asyncio.sleep(0.05)
            slow.set()

    await node.start(Slow())
    first = asyncio.create_task(node.aclose())
    await asyncio.sleep(0)
    await node.aclose()
    assert slow.is_set()
    await first


async def test_a_node_that_is_closed_by_another_task_ends_run_until_signal(start_node: NodeFactory) -> None:
    node = await start_node("a")
    running = asyncio.create_task(node.run_until_signal())
    await asyncio.sleep(0)
    async with asyncio.timeout(20):
        await node.aclose()
        assert await running == "closed"


def test_a_node_runs_in_a_thread_until_another_thread_closes_it(caplog: pytest.LogCaptureFixture) -> None:
    """A thread other than the main one gets no signals: `run_until_signal` waits there for the node's end."""
    opened, ended, running = threading.Event(), list[str](), dict[str, asyncio.AbstractEventLoop]()
    node = make_node()

    async def main() -> None:
        async with node:
            running["loop"] = asyncio.get_running_loop()
            opened.set()
            ended.append(await node.run_until_signal())

    thread = threading.Thread(target=asyncio.run, args=(main(),))
    with caplog.at_level(logging.WARNING):
        thread.start()
        assert opened.wait(30)
        asyncio.run_coroutine_threadsafe(node.aclose(), running["loop"]).result(30)
        thread.join(30)
    assert ended == ["closed"]
    assert not caplog.records


async def test_run_until_signal_can_be_cancelled_in_a_thread() -> None:
    async def main() -> str:
        async with make_node() as node:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0.05):
                    await node.run_until_signal()
            return "cancelled"

    assert await asyncio.to_thread(asyncio.run, main()) == "cancelled"
