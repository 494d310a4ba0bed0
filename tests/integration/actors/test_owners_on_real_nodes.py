"""``owner=`` from a handler in a thread and from the blocking API, and on a node that closes after an exception."""

import asyncio

import pytest

from clusterkit import GenServer, Node, call, on_loop, sync
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)


class Part(GenServer):
    def __init__(self, log, label):
        self.log, self.label = log, label

    @call(thread=True, timeout=30)
    def add(self, label: str) -> None:
        on_loop(self.node.start(Part(self.log, label), owner=self))

    async def terminate(self, reason):
        self.log.append(self.label)
        if self.label == "hangs":
            await asyncio.Event().wait()


def test_threads_can_start_owned_actors():
    with sync.Node("shop", config=QUICK) as node:
        ref = node.start(owner := Part(log := [], "owner"))
        ref.call(Part.add, "of a handler")
        node.start(Part(log, "of the blocking API"), owner=owner)
        node.stop(ref, timeout=30)
        assert log == ["owner", "of the blocking API", "of a handler"]


async def test_a_close_without_draining_gives_owned_actors_no_extra_time():
    async with Node("shop", config=QUICK) as node:
        await node.start(owner := Part([], "hangs"))
        await node.start(Part(log := [], "owned"), owner=owner)
        await node.aclose(drain=False)
    assert log == []
    assert not [info for info in node.inspect() if info.kind == "Part"]
