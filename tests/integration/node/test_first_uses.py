"""The imports at a feature's first use: beside a fork, without descriptors, and in the master of a web server."""

import errno
import os
import subprocess
import sys

import pytest

from clusterkit import Node
from tests.integration.support.web_servers import isolate_group
from tests.support.nodes import QUICK

pytestmark = pytest.mark.slow

FIRST_USES = """
import asyncio, sys
from clusterkit import Config, Node, job
from clusterkit.services.locks.places import _open_etcd
from clusterkit.services.store.sql.opening import _import_postgres
from clusterkit.base.system.forks import no_fork

@job(name="mail")
def mail(): ...

delays_forks = {}

class Watcher:
    def find_spec(self, name, *_):
        delays_forks.setdefault(name.removeprefix("clusterkit."), no_fork._working > 0)

async def main():
    async with Node("first-uses", database=sys.argv[1]) as node:
        await node.jobs.enqueue(mail)
        await node.database.tidy()

sys.meta_path.insert(0, Watcher())
_import_postgres()
_open_etcd(Config(etcd="http://127.0.0.1:1"))  # does not connect
asyncio.run(main())
for name in "node.client.gateway", "jobs.member", "services.locks.etcd", "services.store.sql.postgres.dialect":
    assert delays_forks[name], name
"""

PRELOADED = """
import asyncio, sys, types
import clusterkit.web

lifespan = clusterkit.web.lifespan("preloaded")
in_master = set(sys.modules)

async def work():
    async with lifespan(types.SimpleNamespace()):
        assert not [name for name in sys.modules.keys() - in_master if name.startswith("clusterkit")]

asyncio.run(work())
"""


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)


def run(program, *arguments):
    done = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


def test_a_fork_waits_for_the_first_import_of_a_feature(tmp_path):
    run(FIRST_USES, f"sqlite:///{tmp_path}/shop.db")


def test_the_master_of_a_web_server_imports_the_code_of_its_workers_nodes():
    run(PRELOADED)


async def test_upkeep_reports_a_shortage_of_descriptors_and_goes_on(tmp_path, caplog):
    async def import_index(_will_trim):
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    async with Node("shop", database=f"sqlite:///{tmp_path}/shop.db", config=QUICK) as node:
        await node.database.tidy()
        node.database.before_trim = import_index
        assert not await node.database.tidy()
    assert os.strerror(errno.EMFILE) in caplog.text
