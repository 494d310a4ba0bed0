"""Which of Django's connections the clean-up closes. These tests need no project, so they imitate the connections."""

import asyncio
import sys
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
from asgiref.sync import ThreadSensitiveContext, sync_to_async

from clusterkit import CacheGroup, Node
from clusterkit.runtime.frameworks import call_and_clean_up
from tests.conftest import eventually

POOLED = {"settings_dict": {"OPTIONS": {"pool": True}}}
DEAD = {"errors_occurred": True, "is_usable": lambda: False}


@pytest.fixture
def connection(monkeypatch):
    connection = Mock(autocommit=True, in_atomic_block=False, errors_occurred=False, settings_dict={"OPTIONS": {}})
    monkeypatch.setitem(sys.modules, "django", SimpleNamespace())
    monkeypatch.setitem(sys.modules, "django.conf", SimpleNamespace(settings=SimpleNamespace(configured=True)))
    monkeypatch.setitem(sys.modules, "django.db", SimpleNamespace(connections=Mock(all=lambda **_: [connection])))
    return connection


@pytest.mark.parametrize(
    ("state", "is_closed"),
    [
        ({}, False),
        ({"errors_occurred": True}, False),
        (DEAD, True),
        (POOLED, True),
        (POOLED | {"in_atomic_block": True}, False),
        (DEAD | {"autocommit": False}, False),
    ],
)
def test_only_dead_and_pooled_connections_outside_of_transactions_are_closed(connection, state, is_closed):
    connection.configure_mock(**state)
    connection.close.side_effect = OSError
    assert call_and_clean_up(lambda: 7) == 7
    assert connection.close.called == is_closed


async def test_async_code_keeps_its_pooled_connection_until_it_is_dead(connection):
    connection.configure_mock(**POOLED)
    async with ThreadSensitiveContext(), Node("game"):
        await sync_to_async(int)()
        await eventually(lambda: connection.health_check_done is False)
        assert not connection.close.called
        await eventually(lambda: connection.configure_mock(**DEAD) or connection.close.called)


async def test_a_pooled_connection_goes_back_only_after_the_last_running_load(connection):
    async def load(key):
        if key == "slow":
            await group.get("quick")
        return await sync_to_async(lambda: connection.close.called)()

    connection.configure_mock(**POOLED)
    async with Node("game") as node, ThreadSensitiveContext():
        group = CacheGroup(node, "scores", load)
        assert await group.get("slow") is False
        await eventually(lambda: connection.close.called)


async def test_a_program_without_django_has_no_task_for_it(monkeypatch):
    monkeypatch.delitem(sys.modules, "django", raising=False)
    async with Node("game"):
        assert not [task for task in asyncio.all_tasks() if task.get_name().endswith("/connections")]
