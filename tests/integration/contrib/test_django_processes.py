"""Whole Django processes: their role depends on what they do, and not on what they import or use first."""

import asyncio
import json
import sys
from pathlib import Path
from subprocess import PIPE

import pytest

from clusterkit import Node
from clusterkit.testing.ports import hold_port
from tests.support import forked
from tests.support.nodes import COOKIE, QUICK, eventually

pytestmark = pytest.mark.usefixtures("group")

SITE = Path(__file__).with_name("django_site.py")


@pytest.fixture
async def django(monkeypatch):
    """Start a process of the project, and return a function that evaluates an expression in it."""
    monkeypatch.setenv("PYTHONPATH", str(SITE.parents[3]))
    processes = []

    async def start(*apps, **options):
        process = await forked.start(sys.executable, SITE, json.dumps(options), *apps, stdin=PIPE, stdout=PIPE)
        processes.append(process)

        async def ask(expression):
            process.stdin.write(f"{expression}\n".encode())
            return (await asyncio.wait_for(process.stdout.readline(), 120)).decode().strip()

        return ask

    yield start
    for process in processes:
        process.kill()
        await process.communicate()


@pytest.mark.parametrize("first", ["hit()", "__import__('clusterkit.sync').sync.Node('shop').open().id.port > 0"])
async def test_the_settings_in_caches_apply_to_whatever_is_used_first(django, database, first):
    ask = await django(database=database)
    assert await ask(first) in ("1", "True")
    assert await ask("cache().set('price', 3)") == "None"
    async with Node("shop", config=QUICK, database=database) as node:
        assert await node.store("django.cache").get(":1:price") == 3


@pytest.mark.parametrize("role", ["auto", "client"])
async def test_a_request_makes_a_member_even_if_it_uses_no_back_end(django, role):
    async with Node("shop", config=QUICK) as node:
        ask = await django("clusterkit.contrib.django", role=role)
        await ask("settings.CHANNEL_LAYERS.clear()")
        assert [await ask(line) for line in ("cache().get('price')", "is_member()")] == ["None", "False"]
        assert await ask("get('/about')") == "about"
        if role == "auto":
            await eventually(lambda: len(node.ring.alive) == 2)
        assert await ask("get('/price')") == f"None {role == 'auto'}"


async def test_a_back_end_that_is_loaded_during_the_first_request_is_a_member(django):
    async with Node("shop", config=QUICK):
        assert await (await django())("get('/price')") == "None True"


async def test_a_command_with_unreachable_seeds_is_refused_whatever_it_has_imported(django):
    with hold_port() as closed:
        ask = await django(seeds=[f"127.0.0.1:{closed.getsockname()[1]}"], cookie=COOKIE)
        modules = ["django.test", "django.core.asgi", "uvicorn", "clusterkit.contrib.limits"]
        assert await ask(f"all(map(__import__, {modules}))") == "True"
        assert await ask("callable(__import__('django.core.wsgi').core.wsgi.get_wsgi_application())") == "True"
        reset = "__import__('limits').storage.storage_from_string('clusterkit://shop').reset()"
        assert [await ask(line) for line in ("cache().clear()", "group_send()", reset)] == ["NodeDown"] * 3
        assert await ask("is_member()") == "False"


async def test_a_task_uses_another_back_end_after_the_site_has_stopped(django, database):
    ask = await django(database=database)
    async with Node("shop", config=QUICK, database=database):
        assert [await ask(line) for line in ("cache().set('price', 3)", "is_member()")] == ["None", "False"]
    assert [await ask(line) for line in ("group_send()", "cache().get('price')")] == ["None", "3"]
    assert await ask("is_member()") == "True"


async def test_a_request_that_uses_no_back_end_succeeds_although_the_worker_cannot_join(django, database):
    async with Node("shop", config=QUICK):
        ask = await django("clusterkit.contrib.django", database=database)
        assert [await ask(f"get('{url}')") for url in ("/about", "/price")] == ["about", "WrongDatabase"]
