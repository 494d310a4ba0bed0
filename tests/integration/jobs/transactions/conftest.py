"""A PostgreSQL server for the tests of jobs in transactions."""

import pytest

from tests.integration.support.web_servers import isolate_group
from tests.support.postgres import run_pgbouncer, run_postgres


@pytest.fixture(scope="session")
def postgres():
    with run_postgres() as server:
        yield server


@pytest.fixture(scope="session")
def pgbouncer(postgres):
    with run_pgbouncer(postgres) as port:
        yield port


@pytest.fixture
def url(postgres):
    return postgres.new_database(options="?sslmode=disable")


@pytest.fixture(autouse=True)
def _own_group(tmp_path, monkeypatch):
    isolate_group(tmp_path, monkeypatch)
    monkeypatch.delenv("CLUSTERKIT_DATABASE", raising=False)
