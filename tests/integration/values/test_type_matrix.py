"""Ordinary types pass through every operation that takes or returns a typed value, on every way in.

The folder ``matrix`` has the types, the operations by capability, and the methods and options that need no operation.
"""

import pytest

from tests.integration.values.matrix import actors, backups, caches, interface, jobs, stores, topics
from tests.integration.values.matrix.cells import WAYS, done
from tests.integration.values.matrix.cluster import open_cluster
from tests.support.postgres import run_postgres

MODULES = stores, topics, caches, actors, jobs
OPERATIONS = [value for module in MODULES for value in vars(module).values() if hasattr(value, "ways")]


def cases():
    for operation in OPERATIONS:
        for way in operation.ways:
            marks = []
            if operation is stores.store_put_version:
                marks = [pytest.mark.quick]
            elif way == "blocking_client":
                marks = [pytest.mark.slow]
            yield pytest.param(operation, way, marks=marks)


@pytest.fixture(scope="module")
def ring():
    with open_cluster("ring") as cluster:
        yield cluster


@pytest.fixture(scope="module")
def sqlite(tmp_path_factory):
    with open_cluster("sqlite", f"sqlite:///{tmp_path_factory.mktemp('matrix')}/matrix.db") as cluster:
        yield cluster


@pytest.mark.parametrize("way", ["member", *(pytest.param(way, marks=pytest.mark.slow) for way in WAYS[1:])])
def test_every_type_survives_a_backup(ring, way, tmp_path):
    archive = tmp_path / "backup"

    async def export(cell):
        await done(cell.via.store.export(archive))

    ring.run(backups.before_the_export, way)
    ring.run(export, way, ["User"])
    with open_cluster("restored", f"sqlite:///{tmp_path}/restored.db") as restored:
        restored.ways["blocking"].run(lambda member: member.store.import_(archive))
        restored.run(backups.after_the_import, way)


@pytest.mark.quick
def test_every_public_method_and_option_is_in_the_matrix_or_exempt(ring, monkeypatch):
    names, used = interface.public_names(), interface.record_uses(monkeypatch)
    for operation in OPERATIONS:
        ring.run(operation, "member", ["Contact", "UserId"])
    assert sorted(names - used - interface.exempt()) == [], "use them in an operation, or exempt them with a reason"
    assert sorted(interface.exempt() - names) == [], "these exemptions name nothing"


@pytest.mark.parametrize(("operation", "way"), list(cases()))
def test_every_type_on_the_ring(ring, operation, way):
    ring.run(operation, way)


@pytest.mark.slow
@pytest.mark.parametrize("operation", [operation for operation in OPERATIONS if operation is not stores.store_siblings])
def test_every_type_in_sqlite(sqlite, operation):
    sqlite.run(operation, "member")


@pytest.mark.slow
def test_every_type_is_enqueued_in_a_transaction():
    with run_postgres() as server, open_cluster("postgres", server.new_database()) as cluster:
        for way in WAYS:
            cluster.run(jobs.job_in_a_transaction, way)
