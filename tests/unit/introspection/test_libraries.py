"""The private parts of Sentry's SDK, Django and asyncpg are where `libraries` expects them."""

import asyncio
import dataclasses
import inspect
import socket
import subprocess
import sys
from traceback import walk_tb

import asyncpg
import sentry_sdk
from sentry_sdk.scope import ScopeType

from clusterkit.base.introspection import libraries


def test_an_init_var_is_recognized():
    kind = dataclasses.make_dataclass("Order", [("plain", int), ("given", dataclasses.InitVar[int])])
    assert [libraries.is_init_var(field) for field in kind.__dataclass_fields__.values()] == [False, True]


def test_the_result_of_a_task_keeps_its_value_where_it_is_put():
    from django.tasks import TaskResult, TaskResultStatus  # noqa: PLC0415

    result = object.__new__(TaskResult)
    object.__setattr__(result, "status", TaskResultStatus.SUCCESSFUL)
    libraries.set_return_value(result, 7)
    assert (result.return_value, libraries.return_value_of(result)) == (7, 7)


def test_the_scope_of_a_request_is_recognized():
    plain, with_user = sentry_sdk.Scope(), sentry_sdk.Scope()
    with_user.set_user({"id": 1})
    assert (libraries.is_request_scope(plain), libraries.is_request_scope(with_user)) == (False, True)
    assert plain._name is None  # the integrations set it


def test_the_contents_and_the_kind_of_a_scope_are_found():
    scope = sentry_sdk.Scope(ScopeType.ISOLATION)
    parts = {"user": {"id": 1}, "tags": {"a": "b"}, "contexts": {"c": {}}, "extras": {"d": 1}}
    scope.update_from_kwargs(**parts)
    scope._breadcrumbs.append({"message": "e"})
    assert libraries.contents_of_scope(scope) == parts | {"breadcrumbs": [{"message": "e"}]}
    empty = libraries.empty_scope_like(scope)
    assert (empty._type, any(libraries.contents_of_scope(empty).values())) == (ScopeType.ISOLATION, False)


DJANGO = """
import django, unittest
from django.conf import settings
settings.configure(
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}},
    INSTALLED_APPS=["django.contrib.contenttypes"],
)
django.setup()
from django.contrib.contenttypes.models import ContentType
from django.db import connections, models, transaction
from django.db.backends.postgresql.base import DatabaseWrapper
from django.test import TestCase
from clusterkit.base.introspection import libraries

with connections["default"].schema_editor() as editor:
    editor.create_model(ContentType)

class Test(TestCase):
    def test_blocks(self):
        with transaction.atomic():
            assert [*map(libraries.is_added_by_test_case, connections["default"].atomic_blocks)] == [True, True, False]

    def test_deleting(self):
        ContentType.objects.create(app_label="a", model="b")
        models.signals.post_delete.connect(self.fail)
        libraries.delete_without_signals(ContentType.objects.all(), "default")
        assert not ContentType.objects.exists()

assert unittest.main(exit=False).result.wasSuccessful()
before, DatabaseWrapper._connection_pools["default"] = connections["default"], object()
libraries.forget_django_connections()
assert connections["default"] is not before and not DatabaseWrapper._connection_pools
"""


def test_djangos_blocks_deletes_connections_and_pools_are_found():
    result = subprocess.run([sys.executable, "-c", DJANGO], capture_output=True, text=True, check=False, timeout=200)
    assert result.returncode == 0, result.stderr


def test_a_connection_of_asyncpg_has_its_transport():
    assert "_transport" in inspect.getattr_static(asyncpg.Connection, "__slots__")


async def test_the_negotiation_of_a_connection_that_is_cancelled_at_any_moment_is_found():
    were_cancelled = []

    async def connect(port):
        try:
            await asyncpg.connect(host="127.0.0.1", port=port, user="nobody", ssl="prefer", timeout=None)
        except asyncio.CancelledError as error:
            libraries.cancel_tls_negotiation(error)
            protocols = [frame.f_locals.get("protocol") for frame, _ in walk_tb(error.__traceback__)]
            were_cancelled.extend(protocol.on_data.cancelled() for protocol in protocols if protocol is not None)

    with socket.create_server(("127.0.0.1", 0)) as server:
        for turns in range(1, 12):
            task = asyncio.create_task(connect(server.getsockname()[1]))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await task
    await asyncio.sleep(0)  # for the last transport to close
    assert were_cancelled
    assert all(were_cancelled)
