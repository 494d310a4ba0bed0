"""The context variables that a cache's loader sees."""

from contextvars import ContextVar

import pytest
from asgiref.local import Local
from asgiref.sync import sync_to_async

from clusterkit import CacheGroup, Node

tenant = ContextVar("tenant", default="nobody")
active = Local()  # Django keeps the language and the time zone of a request in such objects


def load(key):
    seen = [tenant.get(), getattr(active, "language", None)]
    tenant.set(key)
    active.language = key
    return seen


@pytest.mark.parametrize("loader", [load, sync_to_async(load)], ids=["plain", "async"])
async def test_a_load_sees_the_variables_of_the_node_and_of_no_request_or_other_load(loader):
    tenant.set("start-up")
    async with Node("game") as node:
        load("request")
        group = CacheGroup(node, "seen", loader, load_limit=1)
        assert [await group.get(key) for key in "ab"] == [["start-up", None]] * 2
