"""Cleaning Django's connections after a piece of work, when one of them raises."""

import sys
from types import SimpleNamespace
from unittest.mock import Mock

from clusterkit.runtime.frameworks import _clean_connections


def test_a_connection_that_cannot_be_closed_is_named_once_and_the_others_are_cleaned(monkeypatch, caplog):
    broken, dead = (
        Mock(alias=alias, in_atomic_block=False, is_usable=lambda: False) for alias in ("broken-alias", "other")
    )
    broken.close.side_effect = RuntimeError("password=s3cret")
    connections = SimpleNamespace(all=lambda **_: [broken, dead])
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=connections))
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=True)))
    for _ in range(2):
        _clean_connections(is_done=False)
    dead.close.assert_called_once()
    assert caplog.text.count("broken-alias") == 1
    assert "s3cret" not in caplog.text
