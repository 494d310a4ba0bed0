"""Each test has a group of its own, and must leave no process behind."""

import pytest

from clusterkit import Node
from tests.integration.node.children.family import started_processes
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK


@pytest.fixture(autouse=True)
def _own_group_and_no_process_left(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    yield
    left = started_processes()
    for process in left:
        process.kill()
    assert not left


@pytest.fixture
async def node():
    """A parent in a group."""
    async with Node("shop", config=QUICK) as parent:
        yield parent
