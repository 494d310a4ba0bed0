"""Fixtures that give each test a separate group, and close the nodes and clients that its backends opened."""

from uuid import uuid4

import pytest

from clusterkit.contrib import django_process
from clusterkit.contrib.access import Access
from clusterkit.contrib.broadcast import Listener
from clusterkit.sync import loop
from clusterkit.sync.groups import groups
from tests.integration.support.web_servers import isolate_group


def instances_of(kind, monkeypatch):
    """Return a list that gets each new instance of a class."""
    instances, init = [], kind.__init__

    def remember(self, *arguments, **settings):
        init(self, *arguments, **settings)
        instances.append(self)

    monkeypatch.setattr(kind, "__init__", remember)
    return instances


@pytest.fixture
async def group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    for name in ("CLUSTERKIT_DATABASE", "CLUSTERKIT_ROLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(django_process._serving, "has_begun", False)
    accesses, listeners = instances_of(Access, monkeypatch), instances_of(Listener, monkeypatch)
    yield (name := f"g{uuid4().hex[:8]}")

    async def close():
        for listener in listeners:  # first, because each would open a new node a moment later
            listener.close()
        for access in accesses:
            await access.aclose()
        if (left := groups.by_name.pop(name, None)) is not None:  # by a `sync.Node` that nobody has closed
            await left.aclose()

    if accesses or name in groups.by_name:
        await loop.arun(close())


@pytest.fixture
def database(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"
