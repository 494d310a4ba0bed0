"""Lets the programs run as they do for a reader."""

import pytest

from clusterkit.services.store.named_storage import IMPLIED


@pytest.fixture(autouse=True)
def _without_implied_storage(monkeypatch):
    monkeypatch.delenv(IMPLIED, raising=False)
