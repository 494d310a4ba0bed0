"""Fixtures that give each test a separate group, and close the nodes and clients that its backends opened."""

from uuid import uuid4

import pytest

from clusterkit.contrib import django_process
from clusterkit.contrib.access import Access
from tests.integration.support.web_servers import isolate_group


@pytest.fixture
async def group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    for name in ("CLUSTERKIT_DATABASE", "CLUSTERKIT_ROLE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(django_process._serving, "has_begun", False)
    accesses, init = [], Access.__init__

    def remember(self, *arguments, **settings):
        init(self, *arguments, **settings)
        accesses.append(self)

    monkeypatch.setattr(Access, "__init__", remember)
    yield f"g{uuid4().hex[:8]}"
    for access in accesses:
        await access.aclose()


@pytest.fixture
def database(tmp_path):
    return f"sqlite:///{tmp_path}/shop.db"
